//! Runs one round: starts the servers, attacks, waits past the deadline and counts survivors.

use std::io::{
    BufRead, BufReader, Read, Write, {self},
};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, ChildStdout};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leaseward_os::SocketPath;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Arena, Trial};
use crate::doctor::attack::namespace::Namespace;
use crate::doctor::attack::test_network::{TestNetwork, Traffic};
use crate::doctor::attack::{Attack, Cgroup, ExtraCondition, Fault, ProcessAction, agent, suspend, victim};
use crate::files::Files;
use crate::limits::{
    ATTACK_LEASE, ATTACK_PACKETS_WATCH, ATTACK_POLL_MS, ATTACK_QUIET_TIME, ATTACK_SLEEP_LEASE, ATTACK_STEP_TIMEOUT,
};
use crate::os::clock::BootInstant;
use crate::os::process::Pidfd;
use crate::shim::protocol::{Reply, Request, Status};

/// A server under attack.
struct Target {
    status: Status,
    init: Pidfd,
    namespace: Namespace,
}

/// An attack round in progress.
pub(super) struct AttackRound<'a> {
    pub(super) attack: &'a Attack,
    pub(super) servers: usize,
    pub(super) abandon: &'a AtomicBool,
    pub(super) dir: &'a Path,
    pub(super) cgroup: Option<&'a Cgroup>,
    pub(super) test_network: Option<&'a TestNetwork>,
}

impl AttackRound<'_> {
    /// A failure can leave processes alive, which the caller must kill.
    pub(super) fn run(&self, arena: &Arena) -> Result<Vec<Trial>, Fault> {
        let (agent, targets) = self.start(arena)?;
        let traffic = self.test_network.map(|test_network| test_network.traffic(self.servers)).transpose()?;
        if let Some(traffic) = &traffic {
            self.wait("packets of every address", || traffic.all_pass())?;
            traffic.probe_addresses(true)?;
            self.wait_for_extension()?;
        }

        self.prepare(&targets)?;
        let mut deadlines = self.perform_attack(&agent, &targets)?;
        if self.attack.beside == ExtraCondition::Suspend {
            deadlines = suspend_past(&deadlines)?;
        }
        if let Some(traffic) = &traffic {
            traffic.keep_addresses()?;
        }

        self.wait_for_exits(&targets, &deadlines)?;
        let trials = self.trials(&targets, &deadlines);
        match traffic {
            Some(traffic) => self.packet_trials(&traffic, &trials, &deadlines),
            None => Ok(trials),
        }
    }

    /// Starts the agent and its servers, and waits until all their processes run.
    fn start(&self, arena: &Arena) -> Result<(Child, Vec<Target>), Fault> {
        // Addresses are probed before they are claimed, which takes a while.
        let (kind, first) = match self.attack.beside {
            ExtraCondition::Nothing | ExtraCondition::Terminate | ExtraCondition::Suspend => (victim::FULL, 1),
            ExtraCondition::Swarm => (victim::SWARM, 1),
            ExtraCondition::Freeze => (victim::STEADY, 1),
            ExtraCondition::Packets => (victim::FENCED, 2),
            ExtraCondition::PacketsUnfenced => (victim::FLOATING, 2),
        };
        let lease = if self.attack.beside == ExtraCondition::Suspend { ATTACK_SLEEP_LEASE } else { ATTACK_LEASE };
        let agent = arena.start_agent(self.dir, self.servers, kind, lease, first);
        let mut agent = agent.map_err(|e| Fault::Broken(format!("run {}: {e}", arena.exe().display())))?;
        let agent_output =
            agent.stdout.take().ok_or_else(|| Fault::Broken("cannot capture the test agent's output".into()))?;

        self.wait_until_ready(agent_output)?;
        for n in 0..self.servers {
            self.wait("all processes of the test server", || {
                let stamps = self.stamps(n);
                stamps.len() == victim::slots(kind) && stamps.iter().all(|at| *at > 0)
            })?;
        }
        let targets = (0..self.servers).map(|n| self.target(n)).collect::<Result<_, _>>()?;
        Ok((agent, targets))
    }

    /// Waits until an extension has replaced each server's first deadline, which is later. The fence already follows
    /// the extension, and would appear to close early against the first deadline.
    fn wait_for_extension(&self) -> Result<(), Fault> {
        for n in 0..self.servers {
            while self.shim_status(n)?.deadline > BootInstant::now() + ATTACK_LEASE {
                self.check_abandoned()?;
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        Ok(())
    }

    /// Performs the attack, and returns the deadline of each server.
    fn perform_attack(&self, agent: &Child, targets: &[Target]) -> Result<Vec<BootInstant>, Fault> {
        apply_action(self.attack.agent, agent.id());
        let mut deadlines = Vec::new();
        for (n, target) in targets.iter().enumerate() {
            let deadline = self.shim_status(n)?.deadline;
            apply_action(self.attack.init, target.status.init.pid);
            let killed_at = BootInstant::now();
            apply_action(self.attack.shim, target.status.shim.pid);
            // The server must die with its shim.
            deadlines.push(if self.attack.shim == ProcessAction::Kill { killed_at.min(deadline) } else { deadline });
        }
        Ok(deadlines)
    }

    fn wait_for_exits(&self, targets: &[Target], deadlines: &[BootInstant]) -> Result<(), Fault> {
        for (n, (target, deadline)) in targets.iter().zip(deadlines).enumerate() {
            let until = BootInstant::now().max(*deadline) + ATTACK_STEP_TIMEOUT;
            while !target.init.has_exited() && BootInstant::now() < until {
                self.check_abandoned()?;
                let mut poll_fds = [PollFd::new(target.init.as_fd(), PollFlags::POLLIN)];
                let _ = poll(&mut poll_fds, PollTimeout::from(ATTACK_POLL_MS));
            }
            if target.init.has_exited() && BootInstant::now() < *deadline {
                return Err(Fault::Broken(format!("server {n} ended before its deadline")));
            }
        }
        Ok(())
    }

    /// Counts survivors: processes that still write timestamps, or remain in the namespace.
    fn trials(&self, targets: &[Target], deadlines: &[BootInstant]) -> Vec<Trial> {
        let before: Vec<_> = (0..self.servers).map(|n| self.stamps(n)).collect();
        std::thread::sleep(ATTACK_QUIET_TIME);
        let trials = targets.iter().zip(deadlines).zip(before).enumerate().map(|(n, ((target, deadline), before))| {
            let after = self.stamps(n);
            let stamping = before.iter().zip(&after).filter(|(before, after)| before != after).count();
            let last = after.into_iter().max().unwrap_or(0);
            Trial {
                survivors: target.namespace.processes().len().max(stamping),
                epsilon_ms: (last as f64 - deadline.0 as f64) / 1e6,
                real_time: target.status.real_time,
            }
        });
        trials.collect()
    }

    /// Returns how late each server's last packet was, and how many packet paths are still open.
    fn packet_trials(
        &self,
        traffic: &Traffic,
        trials: &[Trial],
        deadlines: &[BootInstant],
    ) -> Result<Vec<Trial>, Fault> {
        let last_deadline = deadlines.iter().max().copied().unwrap_or(BootInstant(0));
        while BootInstant::now() < last_deadline + ATTACK_PACKETS_WATCH {
            self.check_abandoned()?;
            std::thread::sleep(Duration::from_millis(1));
        }
        let responding = traffic.probe_addresses(false)?;
        let packet_trials = trials.iter().zip(deadlines).enumerate().map(|(n, (trial, deadline))| {
            let (last, open) = traffic.status(n);
            Trial {
                survivors: trial.survivors + open + responding.iter().filter(|server| **server == n).count(),
                epsilon_ms: (last.0 as f64 - deadline.0 as f64) / 1e6,
                real_time: trial.real_time,
            }
        });
        Ok(packet_trials.collect())
    }

    /// Applies the attack's extra condition, while the agent still extends deadlines.
    fn prepare(&self, targets: &[Target]) -> Result<(), Fault> {
        if self.attack.beside == ExtraCondition::Terminate {
            for pid in targets.iter().flat_map(|target| target.namespace.processes()) {
                signal(pid, Signal::SIGTERM);
            }
        }
        if let Some(cgroup) = self.cgroup {
            let refused = |e: io::Error| Fault::LeftOut(format!("freeze a server: {e}"));
            for target in targets {
                cgroup.add_processes(&target.namespace.processes()).map_err(refused)?;
            }
            cgroup.freeze().map_err(refused)?;
            self.wait("the cgroup to freeze", || cgroup.is_frozen())?;
        }
        Ok(())
    }

    fn target(&self, n: usize) -> Result<Target, Fault> {
        let status = self.shim_status(n)?;
        let exited = |detail: String| Fault::Missed(format!("server {n} exited before the attack: {detail}"));
        let init = status
            .init
            .open()
            .map_err(|e| exited(e.to_string()))?
            .ok_or_else(|| exited("init process not found".into()))?;
        let namespace = Namespace::from_pid(status.init.pid).map_err(|e| exited(e.to_string()))?;
        Ok(Target { status, init, namespace })
    }

    /// Requests the status of a server's shim.
    fn shim_status(&self, n: usize) -> Result<Status, Fault> {
        let name = agent::server(n).map_err(Fault::Broken)?;
        let socket = Files::new(&self.dir.join("run"), name.as_str()).socket();
        let request = || -> io::Result<Reply> {
            let mut stream = SocketPath::new(&socket).and_then(|path| UnixStream::connect(path.address()))?;
            stream.set_read_timeout(Some(ATTACK_STEP_TIMEOUT))?;
            let mut line = serde_json::to_vec(&Request::Status)?;
            line.push(b'\n');
            stream.write_all(&line)?;
            let mut line = String::new();
            BufReader::new(stream).read_line(&mut line)?;
            Ok(serde_json::from_str(&line)?)
        };
        match request() {
            Ok(Reply::Status(status)) => Ok(status),
            Ok(other) => Err(Fault::Broken(format!("unexpected response from the shim of server {n}: {other:?}"))),
            Err(error) => Err(Fault::Missed(format!("cannot reach the shim of server {n} before the attack: {error}"))),
        }
    }

    fn wait_until_ready(&self, mut agent_output: ChildStdout) -> Result<(), Fault> {
        let mut text = Vec::new();
        let mut buffer = [0; 1024];
        let until = BootInstant::now() + ATTACK_STEP_TIMEOUT;
        loop {
            self.check_abandoned()?;
            let mut poll_fds = [PollFd::new(agent_output.as_fd(), PollFlags::POLLIN)];
            if poll(&mut poll_fds, PollTimeout::from(ATTACK_POLL_MS)).is_ok_and(|ready| ready > 0) {
                let length = agent_output
                    .read(&mut buffer)
                    .map_err(|e| Fault::Broken(format!("read the test agent's output: {e}")))?;
                text.extend_from_slice(&buffer[..length]);
                if text.ends_with(b"ready\n") {
                    return Ok(());
                }
                if length == 0 {
                    let output = String::from_utf8_lossy(&text).trim().to_owned();
                    return Err(Fault::Missed(format!("the test servers failed to start: {output}")));
                }
            }
            if BootInstant::now() >= until {
                return Err(Fault::Missed("timed out waiting for the test servers to start".into()));
            }
        }
    }

    fn wait(&self, description: &str, condition: impl Fn() -> bool) -> Result<(), Fault> {
        let until = BootInstant::now() + ATTACK_STEP_TIMEOUT;
        while !condition() {
            self.check_abandoned()?;
            if BootInstant::now() >= until {
                return Err(Fault::Missed(format!("timed out waiting for {description}")));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    fn check_abandoned(&self) -> Result<(), Fault> {
        if self.abandon.load(Ordering::Relaxed) { Err(Fault::Abandoned) } else { Ok(()) }
    }

    fn stamps(&self, n: usize) -> Vec<u64> {
        let bytes = std::fs::read(self.dir.join(format!("stamps-{n}"))).unwrap_or_default();
        bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()
    }
}

/// Suspends the machine past every deadline. Returns the moment of the resume, after which no server may run.
fn suspend_past(deadlines: &[BootInstant]) -> Result<Vec<BootInstant>, Fault> {
    let suspend = suspend::inspect().map_err(Fault::LeftOut)?;
    let last = deadlines.iter().max().copied().unwrap_or(BootInstant(0));
    let slept = suspend.sleep_past(last).map_err(|e| Fault::LeftOut(format!("cannot suspend this machine: {e}")))?;
    match deadlines.iter().all(|at| slept.covers(*at)) {
        true => Ok(vec![slept.to; deadlines.len()]),
        // A retry would suspend the machine again.
        false => Err(Fault::LeftOut("the machine was not suspended when the deadlines passed".into())),
    }
}

fn apply_action(action: ProcessAction, pid: u32) {
    match action {
        ProcessAction::Spare => {}
        ProcessAction::Stop => signal(pid, Signal::SIGSTOP),
        ProcessAction::Kill => signal(pid, Signal::SIGKILL),
    }
}

fn signal(pid: u32, signal: Signal) {
    // PID 0 would signal this whole process group.
    if let Some(pid) = i32::try_from(pid).ok().filter(|pid| *pid > 0) {
        let _ = kill(Pid::from_raw(pid), signal);
    }
}
