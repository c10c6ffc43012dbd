//! Runs the program in a scratch directory, with a one-node cluster and optionally with system calls refused.

use std::ffi::{OsStr, c_int, c_ulong};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::{fs, io};

use leaseward_test_support::left_out;
use leaseward_test_support::ports::free_address;
use rustix::io::Errno;

use crate::{text, wait_for};

pub(crate) const UNSHARE: u32 = if cfg!(target_arch = "x86_64") { 272 } else { 97 };
pub(crate) const RENAMEAT2: u32 = if cfg!(target_arch = "x86_64") { 316 } else { 276 };
pub(crate) const PIDFD_OPEN: u32 = 434;
pub(crate) const CLOSE_RANGE: u32 = 436;
pub(crate) const OPENAT2: u32 = 437;

pub(crate) struct Sandbox {
    dir: tempfile::TempDir,
    api: String,
    agent: Option<Child>,
    /// A system call that fails in every process started from now on, and its error.
    pub(crate) refused: Option<(u32, Errno)>,
    /// A command line that the program runs under.
    wrapper: Vec<&'static str>,
}

impl Sandbox {
    /// Writes the settings `node.toml`, with `machine` as its `[machine]` section. The TTL survives a busy machine.
    pub(crate) fn new(machine: &str) -> Self {
        let dir = tempfile::Builder::new().prefix("lw").tempdir().expect("a directory");
        let (api, peer) = (free_address().to_string(), free_address());
        let settings = format!(
            "[node]\nname = 'm1'\nlisten = '{api}'\npeer_listen = '{peer}'\ndata = '@/data'\n\
             [timing]\nlease_ttl = '10s'\n[machine]\n{machine}"
        );
        let sandbox = Self { dir, api, agent: None, refused: None, wrapper: Vec::new() };
        sandbox.write("node.toml", &settings);
        sandbox
    }

    /// Runs the program under `wrapper` from now on. Returns false if the wrapper does not work here.
    pub(crate) fn wrap(&mut self, wrapper: &[&'static str]) -> bool {
        self.wrapper = wrapper.to_vec();
        let works = self.command("version").output().is_ok_and(|output| output.status.success());
        if !works {
            left_out!("needs `{}`", wrapper.join(" "));
        }
        works
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a file, in which `@` stands for the scratch directory. A script is made executable.
    pub(crate) fn write(&self, name: &str, content: &str) {
        fs::write(self.path(name), content.replace('@', &self.dir.path().to_string_lossy())).expect("written");
        let mode = if content.starts_with("#!") { 0o755 } else { 0o644 };
        fs::set_permissions(self.path(name), fs::Permissions::from_mode(mode)).expect("mode set");
    }

    pub(crate) fn command(&self, line: &str) -> Command {
        let binary = crate::binary::path();
        let mut words = self.wrapper.iter().map(OsStr::new).chain([binary.as_os_str()]);
        let mut command = Command::new(words.next().expect("a program"));
        command.args(words).args(line.split(' ')).current_dir(self.dir.path()).stdin(Stdio::null()).env_clear();
        command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("HOME", self.dir.path());
        command.env("LEASEWARD_ADDR", &self.api).env("LEASEWARD_CONFIG", self.path("node.toml"));
        if let Some((call, errno)) = self.refused {
            refuse(&mut command, call, errno);
        }
        command
    }

    pub(crate) fn run(&self, line: &str) -> Output {
        self.command(line).output().expect("it starts")
    }

    /// Runs a command that must exit with `code`, and returns all that it printed.
    pub(crate) fn expect(&self, code: i32, line: &str) -> String {
        let output = self.run(line);
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{line}: {printed}");
        printed
    }

    pub(crate) fn wait_for_output(&self, line: &str, part: &str) {
        wait_for(&format!("`{line}` to print {part}"), || text(&self.run(line).stdout).contains(part));
    }

    pub(crate) fn agent_log(&self) -> String {
        fs::read_to_string(self.path("agent.log")).unwrap_or_default()
    }

    pub(crate) fn start_agent(&mut self) {
        let log = fs::File::create(self.path("agent.log")).expect("a log");
        self.agent = Some(self.command("agent").stdout(Stdio::null()).stderr(log).spawn().expect("it starts"));
        wait_for("the agent", || self.agent_log().contains("agent started"));
        self.wait_for_output("machine get m1 -o field=.connected", "true");
    }

    pub(crate) fn kill_agent(&mut self) {
        if let Some(mut agent) = self.agent.take() {
            let _ = (agent.kill(), agent.wait());
        }
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        self.kill_agent();
        if std::thread::panicking() {
            println!("{}", self.agent_log());
        }
    }
}

/// Installs a seccomp filter in the child, as a container runtime does.
#[expect(unsafe_code, reason = "seccomp has no safe wrapper")]
fn refuse(command: &mut Command, call: u32, errno: Errno) {
    #[repr(C)]
    struct Instruction(u16, u8, u8, u32);
    #[repr(C)]
    struct Filter(u16, *const Instruction);
    unsafe extern "C" {
        fn prctl(option: c_int, ...) -> c_int;
    }
    const PR_SET_SECCOMP: c_int = 22;
    const SECCOMP_MODE_FILTER: c_ulong = 2;
    let instructions = [
        // Load the call's number. If it matches, return the error; otherwise allow the call.
        Instruction(0x20, 0, 0, 0),
        Instruction(0x15, 0, 1, call),
        Instruction(0x06, 0, 0, 0x0005_0000 | errno.raw_os_error().cast_unsigned()),
        Instruction(0x06, 0, 0, 0x7fff_0000),
    ];
    let install = move || {
        rustix::thread::set_no_new_privs(true)?;
        let filter = Filter(4, instructions.as_ptr());
        // SAFETY: the kernel only reads the filter, which outlives the call.
        match unsafe { prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &raw const filter) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    };
    // SAFETY: the closure only makes system calls.
    unsafe { command.pre_exec(install) };
}
