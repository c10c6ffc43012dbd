//! Checks that a program could be executed, without running it: its path, permissions and script interpreter.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use leaseward_state::server::Mount;
use nix::unistd::{Gid, User};
use rustix::fs::{Access, access};

use super::finding::{Finding, State, bad, ok};
use crate::shim::DEFAULT_PATH;

/// Checks a program that the agent runs itself, in `/` and with the default `PATH`.
#[must_use]
pub fn check(name: &'static str, argv: &[String]) -> Finding {
    Lookup::DEFAULT.check(name, argv)
}

/// The environment in which a program is started.
#[derive(Clone, Copy)]
pub(super) struct Lookup<'a> {
    pub(super) path: &'a str,
    pub(super) directory: &'a str,
    /// File systems that will be mounted by then.
    pub(super) mounts: &'a [Mount],
    /// The user, if not the agent's.
    pub(super) user: Option<&'a User>,
}

impl Lookup<'_> {
    pub(super) const DEFAULT: Self = Self { path: DEFAULT_PATH, directory: "/", mounts: &[], user: None };

    pub(super) fn check(&self, name: &'static str, argv: &[String]) -> Finding {
        let program = argv.first().map_or("", String::as_str);
        let Some(path) = self.find(program) else {
            let candidates = self.candidates(program);
            if candidates.iter().any(|path| self.is_on_mount(path)) {
                return ok(name, format!("{program} not checked: it is on the server's own mount"));
            }
            if let Some(path) = candidates.iter().find(|path| path.is_file()) {
                let advice = "run `chmod +x` on it, and keep it off file systems mounted with noexec";
                return bad(name, State::Failed, format!("{} is not executable", path.display()), advice);
            }
            let searched = if program.contains('/') { String::new() } else { format!(" in {}", self.path) };
            let advice = "install it on this machine, or correct its path";
            return bad(name, State::Failed, format!("{program} not found{searched}"), advice);
        };

        // An executable script still fails to start if its interpreter is missing.
        let is_missing = |program: &String| {
            self.find(program).is_none() && !self.candidates(program).iter().any(|path| self.is_on_mount(path))
        };
        if let Some(missing) = interpreters(&path).into_iter().find(is_missing) {
            let advice = match missing.ends_with('\r') {
                true => "convert the script to Unix line endings",
                false => "install the interpreter, or correct the script's first line",
            };
            return bad(name, State::Failed, format!("{}: interpreter {missing:?} not found", path.display()), advice);
        }
        self.check_access(name, &path)
    }

    /// Checks that the user may execute or enter `path`. A problem is only a warning, because an ACL may allow it.
    pub(super) fn check_access(&self, name: &'static str, path: &Path) -> Finding {
        if let Some(user) = self.user.filter(|user| !user.uid.is_root()) {
            let login = std::ffi::CString::new(user.name.as_str()).unwrap_or_default();
            let groups = nix::unistd::getgrouplist(&login, user.gid).unwrap_or_default();
            let denies = |file: std::fs::Metadata| match file.uid() == user.uid.as_raw() {
                true => file.mode() & 0o100 == 0,
                false if groups.contains(&Gid::from_raw(file.gid())) => file.mode() & 0o010 == 0,
                false => file.mode() & 0o001 == 0,
            };
            if let Some(closed) = path.ancestors().find(|part| part.metadata().is_ok_and(denies)) {
                let fact = format!("the mode of {} denies access to user {}", closed.display(), user.name);
                return bad(name, State::Warning, fact, "change its mode or owner, unless an ACL grants access");
            }
        }
        ok(name, path.display().to_string())
    }

    pub(super) fn is_on_mount(&self, path: &Path) -> bool {
        self.mounts.iter().any(|mount| path.starts_with(&mount.at))
    }

    pub(super) fn find(&self, program: &str) -> Option<PathBuf> {
        self.candidates(program).into_iter().find(|path| path.is_file() && access(path, Access::EXEC_OK).is_ok())
    }

    fn candidates(&self, program: &str) -> Vec<PathBuf> {
        let search = if program.contains('/') { "" } else { self.path };
        search.split(':').map(|dir| Path::new(self.directory).join(dir).join(program)).collect()
    }
}

/// Returns the interpreter on a script's `#!` line, followed by the program that it runs if it is `env`.
fn interpreters(script: &Path) -> Vec<String> {
    let mut head = Vec::new();
    // The kernel reads no more than this.
    let _ = File::open(script).and_then(|file| file.take(256).read_to_end(&mut head));
    parse_shebang(&String::from_utf8_lossy(&head))
}

pub(crate) fn parse_shebang(head: &str) -> Vec<String> {
    let line = head.strip_prefix("#!").and_then(|rest| rest.split('\n').next()).unwrap_or_default();
    let mut words = line.split([' ', '\t']).filter(|word| !word.is_empty());
    let Some(first) = words.next() else { return Vec::new() };
    let second = words.next().filter(|word| first.ends_with("/env") && !word.starts_with('-'));
    std::iter::once(first).chain(second).map(str::to_owned).collect()
}
