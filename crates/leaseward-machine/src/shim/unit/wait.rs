//! Keeps a run alive while its unit is stopped for a package's upgrade, or while its server is paused.
//!
//! A restart by Leaseward would run a half-unpacked package, and make the package's own start do nothing.
//!
//! Invariants:
//! - The fence stays armed, so the unit still starts only under the lease.
//! - Every process of the last start attempt is gone before the supervisor learns that it has ended.

use std::time::Duration;

use leaseward_state::server::Exit;
use nix::sys::signal::{Signal, kill};

use super::{CHANGE_POLL, End, IDLE_POLL, Unit};
use crate::os::clock::BootInstant;
use crate::shim::reaper::{Event, in_child};
use crate::unit::downtime::{Downtime, Wait, is_package_manager_running, is_paused};
use crate::unit::systemd::{self, Properties};

/// How long a package manager may keep a unit stopped. It may be waiting for an answer that never comes.
const PACKAGE_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// A unit that is down.
pub(super) struct DownUnit {
    pub(super) properties: Properties,
    /// Whether systemd was seen to have a job for it.
    pub(super) had_job: bool,
}

impl DownUnit {
    /// Returns whether the unit was asked to stop. Some daemons, such as the JVM, report SIGTERM as a failure.
    fn is_requested(&self) -> bool {
        self.had_job
            || matches!(self.properties.get("Result"), "success" | "timeout")
            || [Exit::Signal(libc::SIGTERM), Exit::Code(128 + libc::SIGTERM)].contains(&self.properties.exit())
    }
}

impl Unit<'_, '_> {
    /// Returns once the unit runs again, or fails if there is no reason to wait for that.
    pub(super) fn wait_for_start(&mut self, mut down: DownUnit) -> Result<(), End> {
        let (lease, is_requested) = (self.run.lease(), down.is_requested());
        let mut package_until = BootInstant::now() + PACKAGE_TIMEOUT;
        let mut reason = || {
            if is_paused(&lease) {
                // The pause may end in the middle of an upgrade.
                package_until = BootInstant::now() + PACKAGE_TIMEOUT;
                return Some(Wait::Pause);
            }
            let may_wait = is_requested && BootInstant::now() < package_until;
            (may_wait && in_child(is_package_manager_running)).then_some(Wait::Package)
        };
        if reason().is_none() {
            return Err(End::Down(down));
        }
        self.end_attempt()?;

        let mut due = BootInstant::now();
        while let Some(wait) = reason() {
            self.publish(Some(wait))?;
            if let Event::Stop = self.next(Some(CHANGE_POLL * 2))? {
                return Err(End::Stop);
            }

            // A pause can last for hours, so systemd is polled rarely unless the unit has a process. It may also be
            // restarting for an upgrade of its own.
            if self.run.cgroup.is_empty() && BootInstant::now() < due {
                continue;
            }
            due = BootInstant::now() + IDLE_POLL;
            let Some(properties) = systemd::show(&self.run.unit).ok().filter(|properties| !properties.is_down()) else {
                continue;
            };
            self.publish(None)?;
            match self.track(properties) {
                // The operator may correct the cause, and try again.
                Err(End::Down(again)) => down = again,
                tracked => return tracked.map(|()| self.reaper.is_started = true),
            }
        }

        // A package does not start a unit that is disabled. A crash during a pause counts only now.
        if !is_requested && systemd::show(&self.run.unit)?.is_down() {
            return Err(End::Down(down));
        }
        self.publish(None)?;
        self.start_unit()
    }

    /// Ends what is left of the unit and of the commands in its context, as the end of the run would.
    fn end_attempt(&mut self) -> Result<(), End> {
        self.reaper.is_started = false;
        let until = BootInstant::now() + IDLE_POLL;
        loop {
            let commands: Vec<_> =
                self.reaper.processes().filter(|process| Some(process.pid) != self.journal).collect();
            commands.iter().for_each(|command| _ = kill(command.pid, Signal::SIGKILL));

            // The processes may also be those of a start that has already begun.
            let has_leftovers = !self.run.cgroup.is_empty() && systemd::show(&self.run.unit)?.is_down();
            if has_leftovers {
                self.run.cgroup.kill();
            } else if commands.is_empty() {
                self.downtime.stops += 1;
                return Ok(());
            }
            if until < BootInstant::now() {
                return Err(format!("{} has stopped, but its processes have not exited", self.run.unit).into());
            }
            std::thread::sleep(CHANGE_POLL / 10);
        }
    }

    fn publish(&mut self, wait: Option<Wait>) -> Result<(), String> {
        let (lease, new) = (self.run.lease(), Downtime { wait, ..self.downtime });
        self.downtime = new;
        if Downtime::read(&lease) == Some(new) { Ok(()) } else { new.write(&lease) }
    }
}
