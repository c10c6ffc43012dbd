//! Kills and reaps the descendants of this process.
//!
//! Invariant: this process is a subreaper, so orphans become its children. Killing children until none remain therefore
//! ends every descendant, including those that left their session.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use leaseward_os::proc::ProcessStat;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

use crate::os::clock::BootInstant;
use crate::os::process::processes;

/// Kills and reaps the children started after its creation.
#[derive(Debug)]
pub(super) struct DescendantReaper {
    before: BTreeSet<u32>,
}

/// Makes this process a subreaper, so that it inherits orphaned descendants.
pub(super) fn adopt() -> io::Result<()> {
    Ok(nix::sys::prctl::set_child_subreaper(true)?)
}

impl DescendantReaper {
    pub(super) fn from_now() -> Self {
        Self { before: children().collect() }
    }

    /// Kills and reaps every child that was started since, until none is left.
    ///
    /// # Errors
    /// The processes that remain after `timeout`, which are blocked in the kernel.
    pub(super) fn end(&self, timeout: Duration) -> Result<(), Vec<u32>> {
        let until = BootInstant::now() + timeout;
        loop {
            let remaining: Vec<u32> = children().filter(|pid| !self.before.contains(pid)).collect();
            if remaining.is_empty() {
                return Ok(());
            }
            if BootInstant::now() >= until {
                return Err(remaining);
            }
            for pid in remaining.into_iter().filter_map(|pid| i32::try_from(pid).ok()).map(Pid::from_raw) {
                let _ = kill(pid, Signal::SIGKILL);
                let _ = waitpid(pid, Some(WaitPidFlag::WNOHANG));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

fn children() -> impl Iterator<Item = u32> {
    let own_pid = std::process::id();
    processes().into_iter().flatten().filter(move |pid| ProcessStat::read(pid).is_ok_and(|stat| stat.parent == own_pid))
}
