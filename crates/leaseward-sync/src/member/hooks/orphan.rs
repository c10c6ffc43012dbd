//! Records the running hook's process, so that the next agent can kill it after a crash.
//!
//! Invariants:
//! - Only the recorded process and its group are killed, never a process that reused the PID.
//! - The caller holds the set's lock, so no running agent is waiting for the hook.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use leaseward_os::proc::ProcessStat;
use rustix::process::{Pid, Signal, kill_process_group};

const NAME: &str = "program";

/// The environment variable that identifies a hook if the agent crashes before it records the PID.
const RUN: &str = "LEASEWARD_RUN";

/// The file that identifies a running hook. Removed on drop.
#[derive(Debug)]
pub(super) struct ProcessRecord {
    path: PathBuf,
    run: String,
}

impl ProcessRecord {
    /// Records in the state directory that a hook is about to start. The record need not be durable, because no process
    /// survives a power loss.
    pub(super) fn write(state_dir: &Path, command: &mut Command) -> Self {
        let mut random = [0; 16];
        // The ID must be unique, not secret, so this flag avoids the wait for randomness early in boot.
        rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::INSECURE).ok();
        let record = Self { path: state_dir.join(NAME), run: format!("{:032x}", u128::from_be_bytes(random)) };
        record.save(&record.run);
        command.env(RUN, &record.run);
        record
    }

    /// Adds the identity of the started process to the record.
    pub(super) fn set_pid(&self, leader: Pid) {
        if let Some(identity) = identity(leader) {
            self.save(&format!("{} {identity}", self.run));
        }
    }

    fn save(&self, text: &str) {
        if let Err(error) = fs::write(&self.path, text) {
            // A full disk must not stop the check of a version that may free space.
            tracing::warn!(path = %self.path.display(), %error,
                "cannot record the hook's process; an agent crash would leave it running");
        }
    }
}

impl Drop for ProcessRecord {
    fn drop(&mut self) {
        // A leftover record is harmless, because its process has exited.
        let _ = fs::remove_file(&self.path);
    }
}

/// Kills the hook that an earlier agent left running for a set.
pub(crate) fn kill_orphaned_hook(state_dir: &Path) {
    let path = state_dir.join(NAME);
    let Ok(recorded) = fs::read_to_string(&path) else { return };
    let orphan = match recorded.split_once(' ') {
        Some((_, recorded)) => {
            parse_pid(recorded).filter(|leader| identity(*leader).is_some_and(|actual| actual == recorded))
        }
        None => find_group_leader(&recorded),
    };
    if let Some(leader) = orphan {
        tracing::info!(pid = leader.as_raw_nonzero(), "killing a hook left running by a previous agent");
        // The hook may have just exited.
        let _ = kill_process_group(leader, Signal::KILL);
    }
    let _ = fs::remove_file(&path);
}

/// Parses the first word as a PID.
pub(crate) fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.split(' ').next()?.parse::<i32>().ok().filter(|pid| *pid > 0)?)
}

/// Returns the leader of the process group that was started for this run.
fn find_group_leader(run: &str) -> Option<Pid> {
    let variable = format!("{RUN}={run}");
    let has_variable = |pid: &Pid| {
        let environment = fs::read(format!("/proc/{}/environ", pid.as_raw_nonzero())).unwrap_or_default();
        environment.split(|byte| *byte == 0).any(|assignment| assignment == variable.as_bytes())
    };
    // Call this second: kernel threads have no process group.
    let leads = |pid: &Pid| rustix::process::getpgid(Some(*pid)).is_ok_and(|group| group == *pid);
    let names = fs::read_dir("/proc").ok()?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    names.filter_map(|name| parse_pid(&name)).find(|pid| has_variable(pid) && leads(pid))
}

/// Returns an identity that no other process ever has: the PID, the start time and the boot ID. Returns `None` if the
/// process has exited.
fn identity(process: Pid) -> Option<String> {
    let pid = process.as_raw_nonzero();
    let start_time = ProcessStat::read(pid).ok()?.started;
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{pid} {start_time} {}", boot.trim()))
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Stdio};
    use std::time::Duration;

    use super::*;

    /// Starts a process with a child, and returns the process and its record once the child runs.
    fn spawn_with_child(dir: &Path) -> (Child, Pid, ProcessRecord) {
        use std::os::unix::process::CommandExt as _;
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 300 & echo $! >child.new; mv child.new child; wait"]).current_dir(dir);
        let record = ProcessRecord::write(dir, &mut command);
        let leader = command.process_group(0).stdin(Stdio::null()).spawn().unwrap();
        let pid = Pid::from_raw(leader.id() as i32).unwrap();
        assert!(eventually(|| dir.join("child").exists()), "it did not start");
        (leader, pid, record)
    }

    fn eventually(condition: impl Fn() -> bool) -> bool {
        (0..2_000).any(|_| {
            std::thread::sleep(Duration::from_millis(5));
            condition()
        })
    }

    #[test]
    fn only_a_positive_number_is_a_pid() {
        assert_eq!(["7 1 boot", "-7 1 boot", "0", ""].map(parse_pid), [Pid::from_raw(7), None, None, None]);
    }

    #[test]
    fn only_the_orphaned_hook_and_its_children_are_killed() {
        let temp = tempfile::tempdir().unwrap();
        let recorded = || fs::read_to_string(temp.path().join(NAME)).unwrap();
        let (mut leader, pid, record) = spawn_with_child(temp.path());
        record.set_pid(pid);

        // Another process has reused the PID.
        let identity = recorded();
        let start_time = identity.split(' ').nth(2).unwrap();
        fs::write(temp.path().join(NAME), identity.replace(start_time, "1")).unwrap();
        kill_orphaned_hook(temp.path());
        assert!(leader.try_wait().unwrap().is_none(), "another process was ended");
        assert!(!temp.path().join(NAME).exists());

        // A hook that the agent waited for leaves no record.
        record.set_pid(pid);
        assert_eq!(recorded(), identity);
        drop(record);
        kill_orphaned_hook(temp.path());
        assert!(leader.try_wait().unwrap().is_none());
        kill_process_group(pid, Signal::KILL).unwrap();
        leader.wait().unwrap();

        // The agent crashes before or after it records the PID.
        for is_known in [false, true] {
            let temp = tempfile::tempdir().unwrap();
            let (mut leader, pid, record) = spawn_with_child(temp.path());
            if is_known {
                record.set_pid(pid);
            }
            std::mem::forget(record);
            let child: i32 = fs::read_to_string(temp.path().join("child")).unwrap().trim().parse().unwrap();
            kill_orphaned_hook(temp.path());
            let ended = eventually(|| is_dead(pid.as_raw_nonzero().get()));
            assert!(ended, "it was left running, known: {is_known}");
            leader.wait().unwrap();
            assert!(eventually(|| is_dead(child)), "its child was left running, known: {is_known}");
            assert!(!temp.path().join(NAME).exists());
        }
    }

    /// Returns whether the process is gone or a zombie.
    fn is_dead(pid: i32) -> bool {
        fs::read_to_string(format!("/proc/{pid}/stat")).map_or(true, |stat| stat.contains(") Z "))
    }
}
