//! Records which host has a machine's name, and keeps other hosts out while its servers may still run.

use crate::command::{OpenMachine, Outcome, Reply};
use crate::feature::ENDURANCE;
use crate::limits::{CLAIMS_KEPT_MAX, TEXT_BYTES_MAX};
use crate::machine::Machine;
use crate::machine::host::{Claim, HostRecord};
use crate::name::MachineName;
use crate::record::stored::DocRow;
use crate::refusal::{Refusal, not_found};
use crate::rules::SafetyRule;
use crate::session::Incarnation;
use crate::state::State;
use crate::token::Revision;

impl DocRow for HostRecord {
    const TABLE: &str = "machine_hosts";
    type Key = MachineName;
}

fn record_of(state: &State, name: &MachineName) -> HostRecord {
    state.machines.hosts.get(name).map(|record| HostRecord::clone(record)).unwrap_or_default()
}

fn store(state: &mut State, name: &MachineName, record: HostRecord) {
    if record != record_of(state, name) {
        state.machines.hosts.set(name, record);
    }
}

pub(super) fn identify(state: &mut State, name: &MachineName, incarnation: &Incarnation, host: &str) -> Outcome {
    if host.len() + incarnation.boot_id.stored_len() > TEXT_BYTES_MAX {
        return Err(Refusal::Invalid(format!("a host ID and a boot ID must total at most {TEXT_BYTES_MAX} bytes")));
    }
    let current = &state.machine(name).ok_or_else(|| not_found("machine", name))?.incarnation;
    let mut record = record_of(state, name);

    if incarnation == current {
        host.clone_into(&mut record.host);
    } else if !incarnation.follows(current) {
        // The facts about a boot outlast the restarts of its agent.
        let is_same = |claim: &mut Claim| claim.incarnation.boot_id == incarnation.boot_id && claim.host == host;
        let earlier = record.claims.extract_if(.., is_same).next();
        let (first, ran_beside) = earlier.map_or((state.revision(), false), |claim| (claim.first, claim.ran_beside));
        if record.claims.len() >= CLAIMS_KEPT_MAX {
            record.claims.remove(0);
        }
        let (incarnation, latest) = (incarnation.clone(), (state.now(), state.revision()));
        record.claims.push(Claim { incarnation, host: host.to_owned(), first, latest, ran_beside });
    }

    store(state, name, record);
    Ok(Reply::Done)
}

pub(super) fn confirm_rivals(state: &mut State, name: &MachineName, upto: Revision) -> Reply {
    let mut record = record_of(state, name);
    record.claims.iter_mut().filter(|claim| claim.first <= upto).for_each(|claim| claim.ran_beside = true);
    store(state, name, record);
    Reply::Done
}

/// Refuses another host while a server may still run on the host that had the name. Until then the name must stay with
/// that host, because its address is what a fence hook powers off.
pub(super) fn check_host(state: &State, machine: &Machine, open: &OpenMachine) -> Result<(), Refusal> {
    if state.feature_level() < ENDURANCE || SafetyRule::OtherHost.is_disabled() {
        return Ok(());
    }

    // A new boot ID alone may be a reboot. Together with another address, it counts as another host.
    let record = record_of(state, &open.machine);
    let claim = record.claims.iter().find(|claim| claim.incarnation == open.incarnation);
    let is_new_boot = machine.incarnation.boot_id != open.incarnation.boot_id
        && machine.incarnation.boot_id.is_known()
        && open.incarnation.boot_id.is_known();
    let is_other_host = claim.is_some_and(|claim| record.is_other_host(claim))
        || is_new_boot && machine.profile.address != open.profile.address;

    match super::unfenced_server(state, &open.machine).filter(|_| is_other_host) {
        None => Ok(()),
        Some(server) => Err(Refusal::InUse {
            kind: "machine".into(),
            name: open.machine.to_string(),
            why: format!(
                "this is not the host that had the name, and server/{server} may still run there; wait until it is \
                 fenced, or power that host off and run `leaseward machine confirm-dead {}`",
                open.machine
            ),
        }),
    }
}

/// Records the host of an agent that has just opened a session.
pub(super) fn admit(state: &mut State, open: &OpenMachine, is_successor: bool) {
    if is_successor {
        return;
    }
    let mut record = record_of(state, &open.machine);
    let claim = record.claims.extract_if(.., |claim| claim.incarnation == open.incarnation).next();
    record.taken_over = claim.as_ref().filter(|claim| claim.ran_beside).map(|_| (state.now(), state.revision()));
    record.host = claim.map(|claim| claim.host).unwrap_or_default();
    store(state, &open.machine, record);
}
