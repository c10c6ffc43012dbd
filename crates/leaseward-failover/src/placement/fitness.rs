//! Checks whether one machine suits a server and the rest of its group.
//!
//! Invariant: lasting obstacles are checked first, for all members. So a machine that is rejected for past failures or
//! busy start slots has no other obstacle.

use std::fmt;

use leaseward_state::machine::{Cordon, fence_run};
use leaseward_state::network::Severity;
use leaseward_state::rules::SafetyRule;
use leaseward_state::server::{Placement, Server, mount_pin, retrying};
use leaseward_state::standby::Standby;
use leaseward_state::unit::{UnitObstacle, unit_obstacle};
use leaseward_state::{MachineName, ServerName, State};

use super::{Load, Member, Unfit, able, awaits_set, candidates, failures_on};

/// Why nothing starts on a machine that has come back during its fence hook.
pub(crate) const FENCE_RUN: &str = "waiting for the end of the fence hook that ran against it";

/// Why a machine is unfit, with the text for reasons that [`Unfit`] cannot express.
pub(crate) struct Rejection {
    pub(crate) why: Unfit,
    pub(super) detail: Option<String>,
}

impl Rejection {
    /// Returns a lasting rejection for which [`Unfit`] has no variant.
    pub(crate) fn because(reason: String) -> Self {
        Self { why: Unfit::NotCandidate, detail: Some(reason) }
    }

    /// Returns whether neither a short wait nor another attempt can help.
    pub(crate) fn is_lasting(&self) -> bool {
        !self.why.is_passing() && !matches!(self.why, Unfit::FailedThere(_))
    }
}

impl From<Unfit> for Rejection {
    fn from(why: Unfit) -> Self {
        Self { why, detail: None }
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.detail {
            Some(detail) => f.write_str(detail),
            None => self.why.fmt(f),
        }
    }
}

/// A server to place.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) state: &'a State,
    pub(super) load: &'a Load,
    pub(super) subject: Member<'a>,
    /// The servers that the machine must suit, including the subject.
    pub(super) members: &'a [Member<'a>],
    /// An operator's move overrides `auto_migrate = false`.
    pub(super) by_operator: bool,
}

/// Checks whether a server can start where its group already runs. A cordon does not keep it from its group.
pub(crate) fn check_joining(
    state: &State,
    load: &Load,
    subject: Member<'_>,
    home: &MachineName,
) -> Result<(), Rejection> {
    Request { state, load, subject, members: &[subject], by_operator: false }.check(home, |_| true, Severity::Impaired)
}

/// Returns whether anti-affinity, in either direction, keeps two servers from sharing a machine.
pub(super) fn are_apart(state: &State, (name, server): Member<'_>, other: &ServerName) -> bool {
    let avoids = |server: &Server, name: &ServerName| {
        let listed = &server.spec.apart_from;
        !listed.is_empty() && (listed.contains(name) || listed.contains(state.defined_as(name)))
    };
    other != name && (avoids(server, other) || state.server(other).is_some_and(|other| avoids(other, name)))
}

/// Returns the only machine for a server that does not migrate.
fn pin(server: &Server) -> Option<&MachineName> {
    let sent = match &server.placement {
        Placement::Unplaced { next } => next.as_ref(),
        _ => server.assignment().and_then(|at| at.moving.as_ref()),
    };
    sent.map(|to| &to.machine).or(server.last_machine.as_ref()).filter(|_| !server.spec.migrates)
}

impl Request<'_> {
    /// Checks a machine, ignoring the cordons that `passes` accepts and link faults up to `tolerated`.
    pub(super) fn check(
        &self,
        name: &MachineName,
        passes: impl Fn(&Cordon) -> bool,
        tolerated: Severity,
    ) -> Result<(), Rejection> {
        let Self { state, load, members, subject: (subject_name, subject), .. } = *self;

        // These come before the machine's health, so that no server waits for a suspected machine that it may not use.
        self.check_each(|(_, server)| {
            if candidates(state, server).is_some_and(|listed| !listed.contains(name)) {
                return Err(Unfit::NotCandidate.into());
            }
            let pinned = pin(server).filter(|pinned| *pinned != name && !self.by_operator);
            pinned.map_or(Ok(()), |pinned| Err(Unfit::Pinned(pinned.clone()).into()))
        })?;

        let pin =
            mount_pin(state, subject_name).filter(|pin| pin.machine != name && (pin.is_held || !self.by_operator));
        if let Some(pin) = pin {
            return Err(Rejection { why: Unfit::Pinned(pin.machine.clone()), detail: Some(pin.to_string()) });
        }

        let machine = state.machine(name).ok_or(Unfit::Unknown)?;
        if machine.session.is_none() {
            return Err(Unfit::NotConnected.into());
        }
        if machine.suspected.is_some() {
            return Err(Unfit::Suspected.into());
        }
        if fence_run(state, name).is_some() {
            return Err(Rejection { why: Unfit::NotConnected, detail: Some(FENCE_RUN.into()) });
        }
        if let Some(cordon) = machine.cordoned.as_ref().filter(|cordon| !passes(cordon)) {
            return Err(Unfit::Cordoned(cordon.why.clone()).into());
        }

        // A faulty disk counts as an impaired link, except that it does not affect a server which already runs there.
        let arrives = subject.assignment().is_none_or(|at| at.machine != *name);
        if let Some(fault) = state.disk_fault(name).filter(|_| arrives && tolerated < Severity::Impaired) {
            return Err(Rejection { why: Unfit::Cordoned(fault.clone()), detail: Some(fault) });
        }

        // `Unfit` is released and cannot grow, so newer reasons borrow a variant and put their text in `detail`.
        let machine_load = load.machines.get(name);
        self.check_each(|(member, server)| {
            able(&server.spec, &machine.profile)?;
            if let Some(other) = state.local_blocker(member, name) {
                return Err(Rejection::because(format!("no healthy instance of {other}")));
            }
            if let Some(link) = state.link_fault(name, &server.spec).filter(|link| link.fault.severity() > tolerated) {
                return Err(Rejection { why: Unfit::Cordoned(link.to_string()), detail: Some(link.to_string()) });
            }
            if let Some(result @ (Standby::Failed(..) | Standby::Silent)) = state.standby(member, name)
                && !SafetyRule::StandbyFit.is_disabled()
            {
                return Err(Rejection { why: Unfit::Cordoned(result.to_string()), detail: Some(result.to_string()) });
            }
            if let Some(reason) = unit_obstacle(state, member, name).filter(|reason| !reason.is_pending()) {
                return Err(Rejection { why: Unfit::Cordoned(reason.to_string()), detail: Some(reason.to_string()) });
            }

            let other = machine_load.and_then(|load| load.rival(state, name, (member, server)));
            let other = other.filter(|_| !SafetyRule::AntiAffinity.is_disabled());
            other.map_or(Ok(()), |other| Err(Unfit::Apart(other.clone()).into()))
        })?;

        // Members may already count on this machine, and must not count twice.
        if let Some(capacity) = machine.profile.capacity {
            let free = capacity.saturating_sub(load.weight_excluding(name, members));
            let weight = members.iter().map(|(_, server)| server.spec.weight).fold(0, u32::saturating_add);
            if weight > free {
                return Err(Unfit::Full { free, weight }.into());
            }
        }

        // No lasting obstacle remains. Callers may wait out or override the following ones.
        self.check_each(|(member, _)| match state.standby(member, name) {
            Some(result @ Standby::Pending) => Err(Rejection { why: Unfit::Pending, detail: Some(result.to_string()) }),
            _ => match unit_obstacle(state, member, name).filter(UnitObstacle::is_pending) {
                Some(reason) => Err(Rejection { why: Unfit::Pending, detail: Some(reason.to_string()) }),
                None => Ok(()),
            },
        })?;
        self.check_each(|(member, server)| match failures_on(state, server, name) as u32 {
            // It has failed on every machine, so its failures say nothing against this one.
            _ if retrying(state, member).is_some() => Ok(()),
            failed if failed > server.spec.restart.in_place && !self.may_retry_on(server, name) => {
                Err(Unfit::FailedThere(failed).into())
            }
            _ => Ok(()),
        })?;

        // Zero slots means no limit.
        let slots = machine.profile.start_slots;
        let Some(machine_load) = machine_load.filter(|_| slots > 0) else { return Ok(()) };
        // A running server keeps running until those that were sent there before it are up.
        let incoming = machine_load.incoming.iter().filter(|other| members.iter().all(|(member, _)| member != other));
        let before = if subject.assignment().is_some() { incoming.count() } else { 0 };
        let starting =
            load.competing_starts(&machine_load.starting, subject_name, awaits_set(state, &subject.spec, name));
        if starting as usize + before >= slots as usize { Err(Unfit::Busy(slots).into()) } else { Ok(()) }
    }

    /// Returns whether a server may return to a machine on which it failed. A server that moves at its first failure,
    /// and has no failure budget to lose, may be sent anywhere.
    fn may_retry_on(&self, server: &Server, machine: &MachineName) -> bool {
        let is_sent = matches!(&server.placement, Placement::Unplaced { next: Some(next) } if next.machine == *machine);
        server.spec.restart.in_place == 0 && server.spec.restart.cluster == 0 && (self.by_operator || is_sent)
    }

    /// Checks every member, and names the rejected one unless it is the subject.
    fn check_each(&self, check: impl Fn(Member<'_>) -> Result<(), Rejection>) -> Result<(), Rejection> {
        self.members.iter().try_for_each(|member| {
            check(*member).map_err(|rejection| match member.0 == self.subject.0 {
                true => rejection,
                false => Rejection { detail: Some(format!("for {} in its group: {rejection}", member.0)), ..rejection },
            })
        })
    }
}
