//! Explains a config set's rollout and the status of its members.

use leaseward_state::Failure;
use leaseward_state::state::ConfigSet;
use leaseward_state::{Code, MachineName, SetName, State};
use leaseward_sync::rollout::waits_for;

use super::model::{MemberSync, SyncPhase};
use super::view;
use crate::model::{Explanation, Time};
use crate::view::explain::begin;

/// Explains a config set: which members have its newest version, and why the others do not.
pub(crate) fn explain(name: &SetName, state: &State) -> Option<Explanation> {
    let set = state.set(name)?;
    let members = view::members(state, name, set, state.members_of(name, set));
    let is_live = |member: &&MemberSync| matches!(member.phase, SyncPhase::Applied | SyncPhase::Disabled);
    let applied = members.iter().filter(is_live).filter(|member| member.applied == set.head).count();
    let sentence = match (applied, members.len()) {
        _ if set.head == 0 => format!("{name} has no version yet."),
        (_, 0) => format!("{name} v{} has no members: no machine has the required labels.", set.head),
        (applied, total) if applied == total => format!("{name} v{} is live on all {total} members.", set.head),
        (applied, total) => format!("{name} v{} is live on {applied} of {total} members.", set.head),
    };
    let mut explanation = begin(state, "config", name.as_str(), sentence);

    if let Some(newest) = set.newest() {
        let message = if newest.message.is_empty() { String::new() } else { format!(" (\"{}\")", newest.message) };
        explanation.because(format!(
            "{} published v{} at {}{message}",
            newest.author,
            newest.number,
            Time::from(newest.at)
        ));
    }

    if let Some(rollout) = &set.rollout {
        let is_member = |machine: &&MachineName| members.iter().any(|member| member.machine == machine.as_str());
        let (released, total) = (rollout.released.iter().filter(is_member).count(), members.len());
        explanation
            .because(format!("v{} is rolling out: released to {released} of {total} members so far", rollout.version));
        let abort = |explanation: &mut Explanation| {
            if rollout.base != 0 {
                explanation.hint(format!("leaseward config rollout {name} abort"), "roll back all members");
            }
        };
        if members.is_empty() {
            explanation.hint(
                format!("leaseward config rollout {name} finish"),
                "release the version to programs, if the set needs no members",
            );
        }

        if let Some(reason) = &rollout.halted {
            explanation.because(format!("the rollout is halted: {reason}"));
            explanation
                .hint(format!("leaseward config rollout {name} resume"), "continue, skipping the members that failed");
            abort(&mut explanation);
        } else {
            for machine in waits_for(state, name, set, rollout) {
                if state.machine(&machine).is_some_and(|machine| machine.session.is_some()) {
                    explanation.because(format!("the rollout is waiting for {machine}"));
                } else {
                    explanation.because(format!(
                        "the rollout is blocked: {machine} was among the first to get the version and was then lost"
                    ));
                    let pin_command = format!("leaseward config pin {name} --machine {machine} --as-is -m \"lost\"");
                    explanation.hint(pin_command, "continue the stepwise rollout without that member");
                    abort(&mut explanation);
                }
            }
        }
    }

    for (machine, pin) in &set.pins {
        let target = machine.as_ref().map_or("every member".to_owned(), ToString::to_string);
        let place = pin.version.map_or("its current files".to_owned(), |version| format!("v{version}"));
        let reason = if pin.why.is_empty() { String::new() } else { format!(": {}", pin.why) };
        explanation.because(format!("{} pinned {target} to {place}{reason}", pin.by));
    }

    for member in members.iter().filter(|member| member.phase != SyncPhase::Applied || member.why.is_some()) {
        explanation.fact(&member.machine, member_text(member));
    }
    for (session, sync) in state.programs_of(name) {
        let program = view::program(state, set, session, sync);
        if let (Some(version), Some(reason)) = (program.version, &program.why) {
            explanation
                .fact(&program.name, format!("program using v{}; rejected v{version}: {reason}", program.applied));
        }
    }

    let rejecting = members.iter().filter(|member| member.phase == SyncPhase::Rejected && member.connected);
    let (unmanaged, others): (Vec<_>, Vec<_>) = rejecting.partition(|member| needs_takeover(member));
    if let Some(MemberSync { machine, .. }) = unmanaged.first() {
        let command = format!("leaseward config takeover {name} DIR --machine {machine}");
        explanation.hint(command, "run on that member, to replace its own files and keep a copy");
    }
    if !others.is_empty() {
        explanation
            .hint(format!("leaseward config sync {name}"), "retry after fixing the cause; discards edits made by hand");
    }
    if let Some(good) = accepted_before(set, &members) {
        explanation
            .hint(format!("leaseward config rollback {name} --to {good}"), "roll back to the last accepted version");
    }
    explanation.hint(format!("leaseward config monitor {name}"), "show every member");
    Some(explanation)
}

/// Returns whether a member has no version, because its directory holds other files. A retry does not help then.
#[must_use]
pub(crate) fn needs_takeover(member: &MemberSync) -> bool {
    let rejection = member.why.as_deref().filter(|_| member.phase == SyncPhase::Rejected && member.applied == 0);
    rejection.is_some_and(|why| Failure::from(why).has_code(Code::ForeignTarget))
}

/// Returns the newest version that is live on the rejecting members, if it can be restored. They accepted no later one.
fn accepted_before(set: &ConfigSet, members: &[MemberSync]) -> Option<u64> {
    let refusing = members.iter().filter(|member| member.phase == SyncPhase::Rejected);
    let is_good =
        |version: &u64| *version < set.head && set.versions.contains_key(version) && !set.bad.contains_key(version);
    refusing.map(|member| member.applied).filter(is_good).max()
}

pub(crate) fn member_text(member: &MemberSync) -> String {
    let version = member.version.map_or_else(String::new, |version| format!(" v{version}"));
    let connection_suffix = if member.connected { "" } else { "; its agent is not connected" };
    let applied = match member.applied {
        0 => "no version is live".to_owned(),
        applied => format!("v{applied} is live"),
    };

    if let Some(running) = &member.running {
        let (step, command, timeout) = (&running.what, &running.command, running.timeout);
        return format!(
            "running the {step} of{version} for {} (timeout {timeout}): {command}; {applied}{connection_suffix}",
            running.lasting
        );
    }

    let text = match member.phase {
        SyncPhase::Behind if member.at.is_none() => "never reported".to_owned(),
        SyncPhase::Behind => {
            member.why.as_ref().map_or_else(|| "is behind".into(), |reason| format!("is behind: {reason}"))
        }
        SyncPhase::Fetching => format!("fetching{version}"),
        SyncPhase::OnDisk => format!("has{version} on disk, not yet live"),
        SyncPhase::Applied => member.why.as_ref().map_or_else(|| "applied".into(), |why| format!("applied, but {why}")),
        SyncPhase::Rejected => format!("rejected{version}: {}", member.why.as_deref().unwrap_or("no reason given")),
        SyncPhase::Drifted => format!("drifted: {}", member.why.as_deref().unwrap_or_default()),
        SyncPhase::Draining => "draining from the load balancer".into(),
        SyncPhase::Disabled => "disabled by an operator".into(),
    };
    format!("{text}; {applied}{connection_suffix}")
}
