//! Decides whether the reports on a server's disks are fresh enough for its start.
//!
//! An operator may have mounted a disk or begun to repair it since the agents' last periodic search. So the leader opens
//! a *check* once it has chosen a machine, and assigns the server when the candidates have searched again.
//!
//! Invariants:
//! - A check waits for no machine that is lost, suspected or too old, and only for a limited time for any other.
//! - A machine that does not answer does not get the server.

use super::users::devices;
use super::{agent_candidates, status};
use crate::feature::PROOFS;
use crate::name::{MachineName, ServerName};
use crate::rules::SafetyRule;
use crate::state::State;
use crate::token::{ClusterMillis, Revision};
use crate::unit::mounts::DiskCheck;

/// The time for an agent to fetch its orders, search all processes, read a disk and report.
const CHECK_TIMEOUT_MS: u64 = 10_000;

/// How long a completed check allows a start. The time that it took is added, so that a slow cluster makes progress.
const CHECK_VALID_MS: u64 = 1_000;

impl DiskCheck {
    pub(in crate::unit) fn due(&self) -> ClusterMillis {
        ClusterMillis(self.opened.0.saturating_add(CHECK_TIMEOUT_MS))
    }
}

/// Returns a device of a server on which a machine could have reported since the check of this revision, but has not.
pub(in crate::unit) fn unchecked_device<'a>(
    state: &'a State,
    name: &ServerName,
    machine: &MachineName,
    check: Revision,
) -> Option<&'a str> {
    let is_behind =
        |device: &&str| status(state, machine, device).and_then(|it| it.checked).is_some_and(|it| it < check);
    devices(state, name).map(String::as_str).find(is_behind)
}

/// Returns the machines whose answers a server's check is waiting for, or has waited for in vain.
pub(in crate::unit) fn silent_machines<'a>(state: &'a State, name: &ServerName) -> Vec<&'a MachineName> {
    let Some((check, server)) = state.units.disk_checks.get(name).zip(state.server(name)) else { return Vec::new() };
    let is_awaited = |machine: &&MachineName| {
        state.machine(machine).is_some_and(|machine| machine.suspected.is_none())
            && !check.overdue.contains(*machine)
            && (check.targets.contains(*machine) || !SafetyRule::DiskRepair.is_disabled())
            && unchecked_device(state, name, machine, check.revision).is_some()
    };
    agent_candidates(state, server).filter(is_awaited).collect()
}

/// Returns the device on which a machine has failed to report in time.
pub(super) fn overdue_device<'a>(state: &'a State, name: &ServerName, machine: &MachineName) -> Option<&'a str> {
    let check = state.units.disk_checks.get(name)?;
    let is_late = check.overdue.contains(machine) || check.due() <= state.elapsed();
    unchecked_device(state, name, machine, check.revision).filter(|_| is_late)
}

impl State {
    /// Returns whether a start on a machine must wait for a new check. `now` is the present in cluster time.
    #[must_use]
    pub fn needs_disk_check(&self, name: &ServerName, to: &MachineName, now: ClusterMillis) -> bool {
        let is_on = self.feature_level() >= PROOFS && !self.units.assumes_checks;
        let Some(server) = self.server(name).filter(|_| is_on && self.has_disks(name)) else {
            return false;
        };
        let Some(check) = self.units.disk_checks.get(name).filter(|check| check.targets.contains(to)) else {
            let can_answer = |machine| unchecked_device(self, name, machine, self.revision().next()).is_some();
            return agent_candidates(self, server).any(can_answer);
        };
        let ended = if silent_machines(self, name).is_empty() { check.answered } else { check.due() };
        let took = ended.0.saturating_sub(check.opened.0);
        ended.0.saturating_add(CHECK_VALID_MS).saturating_add(took) < now.0
    }

    /// Returns the machines for whose fresh reports the start of a server is waiting.
    #[must_use]
    pub fn awaited_disk_reports(&self, name: &ServerName) -> Vec<&MachineName> {
        let check = self.units.disk_checks.get(name).filter(|_| !self.units.assumes_checks);
        if check.is_some_and(|check| self.elapsed() < check.due()) { silent_machines(self, name) } else { Vec::new() }
    }

    /// Lets a prediction start servers without fresh reports on their disks. Call it only on a copy of the state.
    pub fn assume_disks_checked(&mut self) {
        self.units.assumes_checks = true;
    }
}
