//! Applies the results of standby checks to placement, and tells whether a failover could use a standby.
//!
//! Invariant: a machine that has not passed is not even a last resort. Only a server that has never run, or was sent
//! to a machine, waits for a first result. A failover takes any machine that has passed.

use leaseward_state::network::Severity;
use leaseward_state::server::Placement;
use leaseward_state::standby::{CheckKind, Standby};
use leaseward_state::unit::{UnitObstacle, unit_obstacle};
use leaseward_state::{MachineName, State};

use super::fitness::{Rejection, Request};
use super::{
    Choice, Load, Member, Unfit, members, missing_device, missing_sets, preference, preferred, will_receive_set,
};

/// Returns why a server should not start yet, if a first result decides where it starts.
pub(crate) fn awaited<'a>(state: &'a State, (name, server): Member<'a>, choice: &'a Choice) -> Option<String> {
    let is_pending = |machine: &&MachineName| choice.unfit.get(*machine) == Some(&Unfit::Pending);
    let machine = match &server.placement {
        Placement::Unplaced { next: Some(next) } => Some(&next.machine).filter(is_pending),
        _ if server.last_token.is_some() => None,
        _ => match preferred(state, &members(state, name, server)) {
            Some(listed) => listed.iter().take_while(|machine| !choice.fit.contains(machine)).find(is_pending),
            None => choice.unfit.keys().find(is_pending),
        },
    };
    let group = members(state, name, server);
    let Some(machine) = machine else {
        // Otherwise a new server would start at once, and move a moment later.
        let mut fit = choice.fit.iter().filter(|_| server.last_token.is_none());
        let machine = fit.find(|machine| preference::is_pending(state, &group, machine))?;
        return Some(format!("{machine}: {}", Standby::Pending.describe(CheckKind::Preference)));
    };
    let pending_unit =
        group.iter().find_map(|(member, _)| unit_obstacle(state, member, machine).filter(UnitObstacle::is_pending));
    Some(pending_unit.map_or_else(|| format!("{machine}: {}", Standby::Pending), |reason| reason.to_string()))
}

/// Checks whether a failover could take a server with its group to a machine, if only as a last resort. A start slot,
/// a first result and an earlier failure there only delay it.
pub(crate) fn check_failover(
    state: &State,
    load: &Load,
    subject: Member<'_>,
    members: &[Member<'_>],
    machine: &MachineName,
) -> Result<(), Rejection> {
    // A busy mount pins nothing once its machine is lost. The caller decides what `auto_migrate = false` means.
    let request = Request { state, load, subject, members, by_operator: true };
    let only_delays = |why: &Unfit| why.is_awaited() || matches!(why, Unfit::FailedThere(_) | Unfit::Pinned(_));
    if let Err(rejection) = request.check(machine, |cordon| cordon.quarantine, Severity::Impaired)
        && !only_delays(&rejection.why)
    {
        return Err(rejection);
    }

    let mut sets = members.iter().flat_map(|(_, server)| missing_sets(state, &server.spec, machine));
    if let Some(set) = sets.find(|set| !will_receive_set(state, set, machine)) {
        return Err(Unfit::Set(set).into());
    }
    missing_device(state, subject.0, machine).map_or(Ok(()), |reason| Err(Rejection::because(reason)))
}
