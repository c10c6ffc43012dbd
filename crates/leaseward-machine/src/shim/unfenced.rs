//! Runs a server without a PID namespace: at fence level F0, or because its OCF agent needs the host.
//!
//! The shim and init are both subreapers, so every process of the server stays their descendant. When one of the two
//! dies, the other kills its children until the kernel reports that it has none. That report is a proof of death. It
//! has no time bound, and it never comes if both are killed. An OCF resource on the host then relies on its `stop` action.
//!
//! Invariants:
//! - `<server>.unfenced` exists from before the server's first instruction until that proof. While it exists, init's
//!   exit alone proves nothing.
//! - The agent never sends SIGKILL to init, which may be the last process that can give the proof.

use std::io;
use std::time::Duration;

use leaseward_os::Backoff;
use leaseward_os::proc::ProcessStat;
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill, killpg};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::files::{
    Files, {self},
};
use crate::limits::UNFENCED_POLL;
use crate::os::process::{
    Pidfd, ProcessId, {self},
};

/// The shim's option that selects this mode. Without it, a shim that cannot create a namespace starts nothing.
pub(super) const OPTION: &str = "--unfenced";

/// The content of `<server>.unfenced`.
#[derive(Serialize, Deserialize)]
pub(super) struct Marker {
    #[serde(flatten)]
    pub(super) init: ProcessId,
    /// Whether the teardown finds the run's processes and stops its resource, so that init need give no proof.
    #[serde(default)]
    pub(super) has_cleanup: bool,
}

/// Kills every descendant of this subreaper, and records the proof. Blocks for as long as one of them lives.
pub(super) fn kill_descendants(files: Option<&Files>) {
    let mut backoff = Backoff::new(Duration::from_millis(1), UNFENCED_POLL);
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG | WaitPidFlag::__WALL)) {
            Err(Errno::ECHILD) => break,
            Ok(WaitStatus::StillAlive) | Err(_) => {
                // The ID of an unreaped child cannot be reused, for a process or for a group.
                for child in children() {
                    let _ = (killpg(child, Signal::SIGKILL), kill(child, Signal::SIGKILL));
                }
                std::thread::sleep(backoff.fail());
            }
            Ok(_) => backoff.reset(),
        }
    }
    if let Some(Err(error)) = files.map(clear) {
        eprintln!("cannot record that the server has exited: {error}");
    }
}

/// Lists this process's children. One that is missed is found in the next round.
fn children() -> impl Iterator<Item = Pid> {
    let parent = |pid: u32| Some(ProcessStat::read(pid).ok()?.parent);
    let pids = process::processes().unwrap_or_default().into_iter();
    pids.filter(move |pid| parent(*pid) == Some(std::process::id())).map(|pid| Pid::from_raw(pid.cast_signed()))
}

/// Removes the marker, if there is one. The caller holds the server's lock.
pub(super) fn clear(files: &Files) -> io::Result<()> {
    match std::fs::remove_file(files.unfenced()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Returns whether the server's last run was unfenced and is not proven dead.
pub(crate) fn may_run(files: &Files) -> bool {
    match files::read::<Marker>(&files.unfenced()) {
        // A restarted container keeps its boot ID, but the kernel killed all its processes with the old PID 1.
        Ok(Marker { init, has_cleanup }) => {
            let restarted = ProcessId::from_pid(1).is_ok_and(|first| first.started > init.started);
            !((restarted || has_cleanup) && files.prove_unlocked().is_ok())
        }
        // Checked again without a file descriptor, whose lack must not make a fenced run look unfenced.
        Err(_) => !matches!(files.unfenced().try_exists(), Ok(false)),
    }
}

/// Waits until [`may_run`] is false, which for a fenced run is at once. Cancel safe.
pub(crate) async fn proven_dead(files: &Files) {
    while may_run(files) {
        tokio::time::sleep(UNFENCED_POLL).await;
    }
}

/// Opens a run's init, so that [`Pidfd::kill`] kills the whole server in either mode.
pub(crate) fn open_init(init: ProcessId, unfenced: bool) -> io::Result<Option<Pidfd>> {
    Ok(init.open()?.map(|init| if unfenced { init.into_subreaper() } else { init }))
}

/// Tells an operator why there is no proof, and how to give one.
pub(crate) fn advice(files: &Files) -> String {
    format!(
        "cannot prove that the server's processes have exited (fence level F0); kill any that remain, then delete {}",
        files.unfenced().display()
    )
}
