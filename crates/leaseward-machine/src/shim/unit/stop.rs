//! Stops a unit and its dependents gracefully, with their own commands and timeouts.

use std::time::Duration;

use leaseward_state::server::Exit;

use super::{CHANGE_POLL, Unit};
use crate::os::clock::BootInstant;
use crate::shim::reaper::{Event, Killed};
use crate::unit::dependents::{self, Dependent};
use crate::unit::systemd;

/// How long the dependents of a failed unit may delay its restart. The fence then kills them.
const DEPENDENTS_TIMEOUT: Duration = Duration::from_secs(5);

impl Unit<'_, '_> {
    pub(super) fn stop(&mut self) -> Result<Exit, Killed> {
        let dependents = self.run.dependents_to_stop();
        let names = |stops_last| {
            dependents
                .iter()
                .filter(move |dependent| dependent.stops_last == stops_last)
                .map(|dependent| &*dependent.unit)
        };
        self.stop_units(names(false), systemd::STOP_IN_ORDER)?;

        // The guard orders the unit's stop after the hand-over, which is waiting for this very stop.
        let is_queued =
            systemd::is_handing_over() || systemd::show(&self.run.unit).is_ok_and(|properties| properties.has_job());
        let mode = if is_queued { systemd::STOP_AT_ONCE } else { systemd::STOP_IN_ORDER };
        let exit = self.stop_units([&*self.run.unit], mode)?;

        self.stop_units(names(true), systemd::STOP_AT_ONCE)?;
        Ok(exit)
    }

    /// Gives the dependents of a unit that has failed a moment to stop.
    pub(super) fn stop_dependents(&mut self) -> Result<(), Killed> {
        let dependents = self.run.dependents_to_stop();
        let until = BootInstant::now() + DEPENDENTS_TIMEOUT;
        dependents::systemctl_all(&["stop", "--no-block", systemd::STOP_AT_ONCE], &dependents);
        let is_running = |dependent: &Dependent| dependent.cgroup.as_ref().is_some_and(|cgroup| !cgroup.is_empty());
        while dependents.iter().any(is_running) && BootInstant::now() < until {
            self.next(Some(CHANGE_POLL / 5))?;
        }
        Ok(())
    }

    fn stop_units<'a>(&mut self, units: impl IntoIterator<Item = &'a str>, mode: &str) -> Result<Exit, Killed> {
        let units: Vec<_> = units.into_iter().collect();
        if units.is_empty() {
            return Ok(Exit::Code(0));
        }
        let Ok(stop) = self.spawn("systemctl", &[&["stop", mode, "--"], &units[..]].concat()) else {
            return Ok(Exit::Code(1));
        };
        loop {
            if let Event::Exited(pid, exit) = self.next(None)?
                && pid == stop
            {
                return Ok(exit);
            }
        }
    }
}
