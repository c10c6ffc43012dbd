//! Records unprompted agent exits and checks whether a fault explains them.
//!
//! Only the exits listed in [`reason`] are expected. Any other, especially a panic or an unexplained signal, makes the
//! run `NOT WELL`, even if the agent restarts and the cluster recovers. Each new entry must state why an operator would
//! want that exit.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::Instant;

use super::nemesis::Nemesis;
use crate::hosts::Hosts;

/// An exit this soon after a fault was healed may still be due to it: exits are polled, and writes are flushed first.
const FAULT_GRACE: Duration = Duration::from_secs(2);

/// Returns why an exit with this code and message is expected under this fault.
fn reason(code: &str, message: &str, fault: Nemesis) -> Option<&'static str> {
    match (code, fault) {
        // A new node cannot start on a full disk, and reports that at once. Existing nodes keep running.
        ("LW0605", Nemesis::DiskFull) => Some("it could not start on a full disk"),
        // The harness wipes the run directory at each boot, like a tmpfs, but keeps it on the disk that it fills. Without
        // that directory, an agent could not account for its servers.
        ("LW0600", Nemesis::DiskFull) if message.contains("/run") && message.contains("No space left") => {
            Some("it could not create its run directory on a full disk")
        }
        _ => None,
    }
}

/// Returns the log line that gives the reason for an agent's exit, if any.
fn exit_line(log: &str) -> Option<&str> {
    let is_error = |line: &&str| line.starts_with("error ") || line.contains(" ERROR ") || line.contains("panicked at");
    log.lines().rfind(is_error)
}

/// Returns the code with which an error ends an agent.
fn code(line: &str) -> Option<&str> {
    line.strip_prefix("error ")?.split_once(':').map(|(code, _)| code)
}

/// A fault that affects a whole host.
#[derive(Debug)]
struct HostFault {
    host: usize,
    nemesis: Nemesis,
    /// `None` while the fault is active.
    healed_at: Option<Instant>,
}

/// The agent exits of a run.
#[derive(Debug, Default)]
pub(super) struct AgentExits {
    faults: Vec<HostFault>,
    /// How much of each log was read at the end before.
    read: BTreeMap<PathBuf, u64>,
    expected: BTreeMap<String, usize>,
    unexpected: Vec<String>,
}

impl AgentExits {
    /// Records that a fault was injected on a host.
    pub(super) fn fault_injected(&mut self, host: usize, nemesis: Nemesis) {
        self.faults.push(HostFault { host, nemesis, healed_at: None });
    }

    /// Records that the fault is healed.
    pub(super) fn fault_healed(&mut self, host: usize, nemesis: Nemesis) {
        let is_match =
            |fault: &&mut HostFault| fault.host == host && fault.nemesis == nemesis && fault.healed_at.is_none();
        if let Some(fault) = self.faults.iter_mut().find(is_match) {
            fault.healed_at = Some(Instant::now());
        }
    }

    /// Restarts a host's agent if it has exited, as a service manager would, and records its last output.
    pub(super) fn restart_exited(&mut self, hosts: &mut Hosts, host: usize) {
        let Some(status) = hosts.agent_exit_status(host) else { return };
        let name = hosts.names()[host];
        let log_text = self.read_new_log(&hosts.dir().join("log").join(format!("{name}.log")));
        self.classify_exit(name, host, status, exit_line(&log_text));
        hosts.kill_agent(host);
        hosts.start_agent(host);
    }

    /// Checks the exit of an agent that was signalled to stop. One that was still starting dies of the signal itself.
    pub(super) fn check_exit(&mut self, hosts: &mut Hosts, host: usize) {
        // 7 is a stop that timed out, as it may on a stalled disk.
        let is_unexpected = |status: &ExitStatus| {
            !matches!(status.code(), Some(0 | 7)) && status.signal() != Some(Signal::TERM.as_raw())
        };
        if let Some(status) = hosts.agent_exit_status(host).filter(is_unexpected) {
            let name = hosts.names()[host];
            let log_text = self.read_new_log(&hosts.dir().join("log").join(format!("{name}.log")));
            self.classify_exit(name, host, status, exit_line(&log_text));
        }
    }

    /// Records a problem, which makes the run `NOT WELL`.
    pub(super) fn record_problem(&mut self, message: String) {
        println!("{message}");
        self.unexpected.push(message);
    }

    fn classify_exit(&mut self, name: &str, host: usize, status: ExitStatus, exit_message: Option<&str>) {
        let is_active = |fault: &&HostFault| {
            fault.host == host && fault.healed_at.is_none_or(|healed_at| healed_at.elapsed() < FAULT_GRACE)
        };
        let code = exit_message.and_then(code).filter(|_| status.code().is_some());
        let on = self.faults.iter().filter(is_active).map(|fault| fault.nemesis);
        let expected =
            code.and_then(|code| on.clone().find_map(|nemesis| Some((code, reason(code, exit_message?, nemesis)?))));
        match expected {
            Some((code, cause)) => *self.expected.entry(format!("{code}, {cause}")).or_default() += 1,
            None => {
                let on: Vec<_> = on.map(Nemesis::name).collect();
                let exit_message = exit_message.unwrap_or("no exit message");
                self.record_problem(format!(
                    "{name} ended by itself ({status}; broken there: {}): {exit_message}",
                    on.join(", ")
                ));
            }
        }
    }

    /// Returns the text appended to a log since the last call.
    fn read_new_log(&mut self, log: &Path) -> String {
        let from = self.read.entry(log.to_owned()).or_default();
        let mut bytes = Vec::new();
        let read = File::open(log).and_then(|mut file| {
            file.seek(SeekFrom::Start(*from))?;
            file.read_to_end(&mut bytes)
        });
        *from += read.unwrap_or(0) as u64;
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Returns how many ended for which reason, and those that ended for none.
    pub(super) fn all(self) -> (BTreeMap<String, usize>, Vec<String>) {
        (self.expected, self.unexpected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: &str = "error LW0605: no space left for /data/blobs: 0 bytes free, 0 must stay free";

    #[tokio::test(start_paused = true)]
    async fn exit_is_expected_only_during_a_matching_fault() {
        let exit = |code: i32| ExitStatus::from_raw(code << 8);
        let mut exits = AgentExits::default();
        let unexpected = |exits: &AgentExits| exits.unexpected.len();
        exits.classify_exit("h1", 0, exit(1), Some(FULL));
        assert_eq!(unexpected(&exits), 1, "nothing is broken");
        exits.fault_injected(0, Nemesis::DiskFull);
        exits.fault_injected(1, Nemesis::DiskStall);
        exits.classify_exit("h1", 0, exit(1), Some(FULL));
        assert_eq!(unexpected(&exits), 1, "its disk is full");
        exits.classify_exit("h2", 1, exit(1), Some(FULL));
        assert_eq!(unexpected(&exits), 2, "another disk is full");
        for (status, exit_message) in [
            (exit(1), Some("error LW0604: entry 7 is damaged")),
            (exit(101), Some("thread 'main' panicked at src/main.rs:7:1:")),
            (exit(70), Some("2026-11-23T13:58:35Z ERROR this node cannot go on why=\"the core is gone\"")),
            (exit(0), None),
            (ExitStatus::from_raw(9), Some(FULL)),
        ] {
            let before = unexpected(&exits);
            exits.classify_exit("h1", 0, status, exit_message);
            assert_eq!(unexpected(&exits), before + 1, "{status}: {exit_message:?}");
        }
        exits.fault_healed(0, Nemesis::DiskFull);
        let before = unexpected(&exits);
        exits.classify_exit("h1", 0, exit(1), Some(FULL));
        assert_eq!(unexpected(&exits), before, "it was full a moment ago");
        tokio::time::advance(FAULT_GRACE).await;
        exits.classify_exit("h1", 0, exit(1), Some(FULL));
        assert_eq!(unexpected(&exits), before + 1, "it was full long ago");
        let (expected, unexpected) = exits.all();
        assert_eq!(expected.values().collect::<Vec<_>>(), [&2]);
        assert!(unexpected[0].contains("h1 ended by itself") && unexpected[0].contains(FULL), "{}", unexpected[0]);
    }

    #[test]
    fn io_error_is_expected_only_for_a_run_directory_without_space() {
        let is_expected = |message, fault| reason("LW0600", message, fault).is_some();
        let no_space = "cannot create /host/run: No space left on device (os error 28)";
        assert!(is_expected(no_space, Nemesis::DiskFull) && !is_expected(no_space, Nemesis::DiskStall));
        assert!(!is_expected("cannot create /host/run: Permission denied (os error 13)", Nemesis::DiskFull));
        assert!(!is_expected("cannot write /host/data/wal: No space left on device (os error 28)", Nemesis::DiskFull));
    }

    #[test]
    fn exit_reason_is_found_in_the_new_part_of_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("h1.log");
        let mut exits = AgentExits::default();
        assert_eq!(exits.read_new_log(&log), "");
        std::fs::write(&log, format!("INFO up\n{FULL}\n  more  leaseward explain LW0605\n")).unwrap();
        let log_text = exits.read_new_log(&log);
        assert_eq!(exit_line(&log_text), Some(FULL));
        assert_eq!(code(FULL), Some("LW0605"));
        assert_eq!(exit_line(&exits.read_new_log(&log)), None, "that was the end before");
    }
}
