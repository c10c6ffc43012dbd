//! The stop rule of servers, timers and `leaseward run`: which process gets the stop signal, and when.
//!
//! A master process stops its workers in its own order, and a wrapper script does not stop its program at all. So the
//! main process gets the signal first, and any other only when its parent cannot pass it on:
//! - The parent has exited. A daemon that had no parent before the stop waits for the main process to exit.
//! - The parent ignores the signal, or is a shell that postpones its trap until this command has exited.
//! - Three quarters of the grace period have passed.
//!
//! A process that [reads another's output](super::readers) also waits for that process.
//!
//! Invariants:
//! - A stop signals each process at most once.
//! - A process that starts during the stop may be cleaning up. It is signalled only after all the others have exited.
//! - While a stop command is stopping the main process, no process is signalled.
//!
//! Nothing here is needed for safety. The shim ends the grace period, and its timer ends the lease.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leaseward_os::Backoff;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpgid};

use super::readers::Readers;
use crate::limits::{BACKGROUND_TIMEOUT, STOP_SCAN_MAX, STOP_SCAN_MIN};
use crate::os::clock::BootInstant;
use crate::os::family::Descendant;
use crate::os::signals::{
    Wait, {self},
};

/// How the main process learns of a stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::shim) enum Notice {
    /// Init sends it the stop signal.
    Signal,
    /// The server's stop command is running.
    Command,
    /// The terminal has sent SIGINT or SIGQUIT to init's whole process group.
    Keyboard,
}

/// A stop in progress.
pub(super) struct Stop {
    signal: Signal,
    notice: Notice,
    main: Vec<Pid>,
    /// The processes that ran when the stop began, and whether each was a child of init then.
    original: BTreeMap<Pid, bool>,
    signalled: BTreeSet<Pid>,
    readers: Readers,
    /// The readers whose turn has come.
    postponed: BTreeSet<Pid>,
    /// The signalled shells, with where each slept before the signal, and its foreground command at that time.
    shells: Vec<(Descendant, Wait, Vec<Descendant>)>,
    /// When every original process gets the signal.
    all_at: BootInstant,
    /// When the processes that started during the stop get the signal. It is set once no other is left.
    newcomers_at: Option<BootInstant>,
    /// The kernel does not report that a process has become an orphan, so init must look.
    scans: Backoff,
}

impl Stop {
    /// Begins to stop `processes`, which will be killed at `kill_at`.
    pub(super) fn begin(
        processes: &[Descendant],
        main: Vec<Pid>,
        signal: Signal,
        notice: Notice,
        kill_at: BootInstant,
    ) -> Self {
        let mut stop = Self {
            signal,
            notice,
            main,
            original: processes.iter().map(|process| (process.pid, process.is_child)).collect(),
            signalled: BTreeSet::new(),
            readers: Readers::find(processes),
            postponed: BTreeSet::new(),
            shells: Vec::new(),
            all_at: last_quarter(kill_at),
            newcomers_at: None,
            scans: Backoff::new(STOP_SCAN_MIN, STOP_SCAN_MAX),
        };

        if notice == Notice::Keyboard {
            let reached = processes.iter().filter(|process| getpgid(Some(process.pid)) == getpgid(None));
            let noticed = reached.filter(|process| stop.is_main(process) || !signals::ignores_keyboard(process.listed));
            stop.signalled = noticed.map(|process| process.pid).collect();
        }
        for process in processes {
            match notice {
                _ if !stop.is_main(process) => {}
                Notice::Command => drop(kill(process.pid, Signal::SIGCONT)),
                Notice::Signal | Notice::Keyboard => stop.send(process, processes),
            }
        }
        stop
    }

    /// Notes that the processes will be killed at `kill_at`.
    pub(super) fn shorten(&mut self, kill_at: BootInstant) {
        self.all_at = self.all_at.min(last_quarter(kill_at));
    }

    /// Signals the processes whose turn has come. Returns how soon to call this again.
    pub(super) fn advance(&mut self, processes: &[Descendant]) -> Duration {
        let has_main = processes.iter().any(|process| self.is_main(process));
        if has_main && self.notice == Notice::Command {
            return self.scans.fail();
        }

        // A newcomer or a detached daemon waits for the main process, which may wait for the reader. So neither counts.
        let is_stopping = |process: &&Descendant| {
            self.original.get(&process.pid).is_some_and(|was_child| !(*was_child && has_main) || self.is_main(process))
        };
        let stopping: Vec<_> = processes.iter().filter(is_stopping).copied().collect();
        let now = BootInstant::now();
        let next_reader = self.readers.advance(&stopping, now);

        // A shell that sleeps where it slept before the signal has postponed its trap.
        for (shell, before, command) in std::mem::take(&mut self.shells) {
            match Wait::of(shell.listed) {
                Some(now) if now == before => command.iter().for_each(|process| self.send(process, processes)),
                None if is_among(&shell, processes) => self.shells.push((shell, before, command)),
                _ => {}
            }
        }

        if !processes.iter().any(|process| self.original.contains_key(&process.pid)) {
            self.newcomers_at.get_or_insert(now + BACKGROUND_TIMEOUT);
        }
        for process in processes {
            let is_due = match self.original.get(&process.pid) {
                Some(_) if self.all_at <= now || self.postponed.contains(&process.pid) => true,
                Some(was_child) => process.is_child && !(*was_child && has_main),
                None => process.is_child && self.newcomers_at.is_some_and(|at| at <= now),
            };
            if is_due {
                self.send(process, processes);
            }
        }

        let planned = [Some(self.all_at), self.newcomers_at, next_reader].into_iter().flatten().filter(|at| *at > now);
        planned.map(|at| at.saturating_since(now)).fold(self.scans.fail(), Duration::min)
    }

    fn is_main(&self, process: &Descendant) -> bool {
        self.main.contains(&process.pid)
    }

    /// Returns whether the process must go on reading. Near the end, one that would handle the signal gets its chance.
    fn must_read(&self, process: &Descendant) -> bool {
        let is_last_chance = || self.all_at <= BootInstant::now() && signals::handles(process.listed, self.signal);
        self.readers.is_waiting(process) && !self.is_main(process) && !is_last_chance()
    }

    /// Signals a process, unless it has had its signal, has exited, or must go on reading.
    fn send(&mut self, process: &Descendant, processes: &[Descendant]) {
        if self.must_read(process) {
            if self.postponed.insert(process.pid) && is_among(process, processes) {
                let _ = kill(process.pid, Signal::SIGCONT);
            }
            return;
        }
        if !is_among(process, processes) || !self.signalled.insert(process.pid) {
            return;
        }
        self.scans.reset();
        // A spec's own signal is meant for one program. A helper would ignore it, or dump core.
        let is_meant = self.is_main(process) || signals::handles(process.listed, self.signal);
        let signal = if is_meant { self.signal } else { Signal::SIGTERM };

        // Look at the process before the signal changes it.
        let children: Vec<_> = processes.iter().filter(|child| child.parent == process.listed).copied().collect();
        let is_ignored = signals::ignores(process.listed, signal);
        if !is_ignored
            && !children.is_empty()
            && let Some(wait) = Wait::of_shell(process.listed)
        {
            self.shells.push((*process, wait, signals::foreground_command(process.listed, children.clone())));
        }

        // A stopped process would not act on the signal.
        let _ = (kill(process.pid, signal), kill(process.pid, Signal::SIGCONT));
        if is_ignored {
            children.iter().for_each(|child| self.send(child, processes));
        }
    }
}

fn last_quarter(kill_at: BootInstant) -> BootInstant {
    kill_at - kill_at.saturating_since(BootInstant::now()) / 4
}

fn is_among(process: &Descendant, processes: &[Descendant]) -> bool {
    processes.iter().any(|live| live.pid == process.pid)
}
