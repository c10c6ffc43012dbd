//! Temporary files and directories that are deleted unless renamed into place.
//!
//! Invariants:
//! - Output appears under its final name only when complete.
//! - The temporary path is deleted whichever signal kills this process, because it may be large or hold secrets. Power
//!   loss and machines without a shell are deliberately not covered.

use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use leaseward_state::Code;

use crate::output::diagnostic::Diagnostic;

/// Removes `$0` once its standard input has ended. A tar file may have directories that their owner must not write to.
const SWEEP: &str =
    r#"trap '' HUP INT TERM; read -r _; find "$0" -type d ! -perm -700 -exec chmod u+rwx {} \; ; rm -rf "$0""#;

/// Returns a random part for a temporary name. A process ID would repeat, in a container on every start, and so find
/// what a killed process left behind.
pub(crate) fn random_suffix() -> String {
    format!("{:08x}", leaseward_raft::runtime::random::unique() as u32)
}

/// A file or directory that is deleted on drop or process exit, unless it has been renamed.
#[derive(Debug)]
pub(crate) struct TempPath {
    path: PathBuf,
    /// A process that outlives this one. A signal handler would race with tasks that still write, and miss SIGKILL.
    sweeper: Option<Child>,
}

impl TempPath {
    /// Returns a temporary path for output that will be renamed to this one.
    pub(crate) fn sibling_of(destination: &Path) -> Result<Self, Diagnostic> {
        let name = destination.file_name().ok_or_else(|| {
            Diagnostic::new(Code::BadValue, format!("{} is not a valid file or directory name", destination.display()))
        })?;
        Ok(Self::at(destination.with_file_name(format!(".{}.{}.tmp", name.to_string_lossy(), random_suffix()))))
    }

    /// Returns a temporary path for output that will go into this directory.
    pub(crate) fn within(dir: &Path) -> Self {
        Self::at(dir.join(format!(".{}.tmp", random_suffix())))
    }

    /// Creates an owner-only directory that is never renamed.
    pub(crate) fn temporary() -> Result<Self, Diagnostic> {
        private_dir().map(Self::at)
    }

    fn at(path: PathBuf) -> Self {
        let sweep = |absolute: PathBuf| {
            let mut command = Command::new("sh");
            // Out of reach of the terminal's signals.
            command.args(["-c", SWEEP]).arg(absolute).process_group(0);
            command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
        };
        Self { sweeper: std::path::absolute(&path).and_then(sweep).ok(), path }
    }

    /// Returns the temporary path.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for TempPath {
    fn drop(&mut self) {
        // After a rename the path no longer exists. A leftover that cannot be removed is recognizable by its name.
        let removed = fs::remove_file(&self.path).or_else(|_| fs::remove_dir_all(&self.path));
        if let Some(sweeper) = &mut self.sweeper {
            if removed.err().is_none_or(|error| error.kind() == ErrorKind::NotFound) {
                sweeper.kill().ok();
            }
            sweeper.wait().ok();
        }
    }
}

/// Makes a new directory among the system's temporary ones, for its owner alone.
pub(crate) fn private_dir() -> Result<PathBuf, Diagnostic> {
    let path = std::env::temp_dir().join(format!("leaseward-{}", random_suffix()));
    DirBuilder::new()
        .mode(0o700)
        .create(&path)
        .map_err(|error| Diagnostic::new(Code::BadValue, format!("{}: {error}", path.display())))?;
    Ok(path)
}
