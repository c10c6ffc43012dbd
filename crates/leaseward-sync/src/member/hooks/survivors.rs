//! Warns about processes that outlive their hook. They are not killed: a reload may start a daemon on purpose.
//!
//! A daemon leaves its process group, closes its streams and may overwrite its environment, as nginx does. It keeps its
//! resource limits, so each hook is marked with its own value of `RLIMIT_LOCKS`, which Linux does not enforce.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::process::Command;

use leaseward_os::proc::ProcessStat;

use crate::fs::kernel;
use crate::limits::SURVIVORS_AFTER;

/// Identifies the descendants of one hook.
pub(super) struct Mark(u32);

impl Mark {
    pub(super) fn new(command: &mut Command) -> Self {
        let mark = (RandomState::new().hash_one(()) as u32 >> 2) | (1 << 30);
        kernel::limit_locks(command, mark);
        Self(mark)
    }

    /// Searches in the background, so that the rollout does not wait.
    pub(super) fn warn_about_survivors(self, set: String, hook: String) {
        std::thread::spawn(move || {
            std::thread::sleep(SURVIVORS_AFTER);
            let processes = self.survivors().join(", ");
            if !processes.is_empty() {
                tracing::warn!(%set, hook, processes,
                    "a config hook left processes running outside any fence; to reload a server, set `reload.server`");
            }
        });
    }

    /// Returns the ID and name of each live process with this mark.
    fn survivors(&self) -> Vec<String> {
        let describe = |entry: fs::DirEntry| {
            let limits = fs::read_to_string(entry.path().join("limits")).ok()?;
            let soft = limits.split_once("Max file locks")?.1.split_whitespace().next()?;
            let pid = entry.file_name().into_string().ok().filter(|_| soft.parse() == Ok(self.0))?;
            let stat = ProcessStat::read(&pid).ok()?;
            stat.is_alive.then(|| format!("{pid} ({})", stat.name))
        };
        fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(describe).collect()
    }
}
