//! Sets up, retries and cleans up attack rounds.

mod execute;

use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use self::execute::AttackRound;
use super::descendants::{self, DescendantReaper};
use super::test_network::TestNetwork;
use super::{Attack, Cgroup, ExtraCondition, Fault, WORD};
use crate::limits::{
    ATTACK_FIRST_DEADLINE, ATTACK_FIRST_DEADLINE_MAX, ATTACK_MISSES_MAX, ATTACK_SERVERS_MAX, ATTACK_STEP_TIMEOUT,
};

/// What an attack did to one server.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Trial {
    /// The number of processes that survived. For a fenced address, the number of paths that still pass packets.
    pub survivors: usize,
    /// By how many milliseconds its last instruction, or its last packet, missed the deadline.
    pub epsilon_ms: f64,
    /// Whether its shim had the real-time class.
    pub real_time: bool,
}

/// Runs attack rounds, one at a time.
#[derive(Debug)]
pub struct Arena {
    exe: PathBuf,
    dir: PathBuf,
    user: Option<u32>,
    shim_arguments: Vec<String>,
    rounds: AtomicU32,
    /// The first deadline, in milliseconds. It grows if the machine was too busy to meet it.
    first_deadline_ms: AtomicU32,
}

impl Arena {
    /// Returns an arena whose processes run `exe` as `user`, or else as the caller, and keep their files below `dir`.
    /// Makes this process a subreaper.
    ///
    /// # Errors
    /// The kernel refuses to make it one.
    pub fn new(exe: PathBuf, dir: PathBuf, user: Option<u32>) -> io::Result<Self> {
        descendants::adopt()?;
        let first_deadline_ms = AtomicU32::new(ATTACK_FIRST_DEADLINE.as_millis() as u32);
        Ok(Self { exe, dir, user, shim_arguments: Vec::new(), rounds: AtomicU32::new(0), first_deadline_ms })
    }

    /// Passes an extra argument to the shims, to show that a broken shim is detected.
    #[must_use]
    pub fn with_shim_argument(mut self, argument: &str) -> Self {
        self.shim_arguments.push(argument.to_owned());
        self
    }

    /// Runs an attack on `trials` servers, a few at a time. Blocks, and returns soon after `abandon` is set. No process
    /// is left behind. The calling thread must stay alive throughout.
    ///
    /// # Errors
    /// Why there is no result; see [`Fault`].
    pub fn cell(&self, attack: &Attack, trials: usize, abandon: &AtomicBool) -> Result<Vec<Trial>, Fault> {
        let mut done = Vec::new();
        while done.len() < trials {
            done.extend(self.some(attack, trials - done.len(), abandon)?);
        }
        Ok(done)
    }

    /// As [`Self::cell`], on a few servers at the same time, `trials` at most.
    ///
    /// # Errors
    /// As for [`Self::cell`].
    pub fn some(&self, attack: &Attack, trials: usize, abandon: &AtomicBool) -> Result<Vec<Trial>, Fault> {
        let mut missed = 0;
        loop {
            match self.round(attack, ATTACK_SERVERS_MAX.min(trials), abandon) {
                Err(fault) if fault.is_retryable() && missed < ATTACK_MISSES_MAX => {
                    missed += 1;
                    let longer = self.first_deadline_ms.load(Ordering::Relaxed) * 2;
                    let longer = longer.min(ATTACK_FIRST_DEADLINE_MAX.as_millis() as u32);
                    self.first_deadline_ms.store(longer, Ordering::Relaxed);
                }
                done => return done,
            }
        }
    }

    fn round(&self, attack: &Attack, servers: usize, abandon: &AtomicBool) -> Result<Vec<Trial>, Fault> {
        let cgroup = match attack.beside {
            ExtraCondition::Freeze => Some(Cgroup::make().map_err(Fault::LeftOut)?),
            _ => None,
        };
        let test_network = match attack.beside {
            ExtraCondition::Packets | ExtraCondition::PacketsUnfenced => Some(TestNetwork::make()?),
            _ => None,
        };

        let dir = self.dir.join(format!("round-{}", self.rounds.fetch_add(1, Ordering::Relaxed)));
        std::fs::create_dir(&dir).map_err(|e| Fault::Broken(format!("create {}: {e}", dir.display())))?;
        if let Some(user) = self.user {
            std::os::unix::fs::chown(&dir, Some(user), Some(user))
                .map_err(|e| Fault::Broken(format!("change the owner of {}: {e}", dir.display())))?;
        }

        let reaper = DescendantReaper::from_now();
        let attack_round = AttackRound {
            attack,
            servers,
            abandon,
            dir: &dir,
            cgroup: cgroup.as_ref(),
            test_network: test_network.as_ref(),
        };
        let outcome = match &test_network {
            // The agent under attack dies with the thread that started it, so the whole round runs on one thread.
            Some(test_network) => test_network.on_host(|| attack_round.run(self)),
            None => attack_round.run(self),
        };

        // Clean up whatever the outcome. The processes go first, because only an empty cgroup can be removed.
        let ended = reaper.end(ATTACK_STEP_TIMEOUT);
        drop(cgroup);
        let _ = std::fs::remove_dir_all(&dir);
        ended.map_err(|left| Fault::Broken(format!("processes {left:?} did not exit after SIGKILL")))?;
        outcome
    }

    /// Returns the program whose processes are attacked.
    pub(super) fn exe(&self) -> &Path {
        &self.exe
    }

    pub(super) fn start_agent(
        &self,
        dir: &Path,
        servers: usize,
        kind: &str,
        lease: Duration,
        first: u32,
    ) -> io::Result<Child> {
        let first = Duration::from_millis(self.first_deadline_ms.load(Ordering::Relaxed).into()) * first;
        let mut command = Command::new(&self.exe);
        command.args([WORD, "agent"]).arg(dir).arg(servers.to_string());
        command.args([lease, first].map(|time| time.as_millis().to_string()));
        command.arg(kind).args(&self.shim_arguments).stdin(Stdio::null()).stdout(Stdio::piped());
        if let Some(user) = self.user {
            command.uid(user).gid(user);
        }
        command.spawn()
    }
}
