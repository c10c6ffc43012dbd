//! Finds the running servers that could not fail over, although they have several candidates.
//!
//! The servers of one machine fail over together, so each takes its room on a standby from those that follow. That costs
//! about one check for each server. Only where room is short does a dry run show whether the planner would make some.
//!
//! Invariant: a server that its own spec ties to one machine is never reported, unless it has a standby check.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use leaseward_state::server::Server;
use leaseward_state::text::counted;
use leaseward_state::{MachineName, ServerName, ServiceName, State};

use crate::limits::{OBSTACLES_NAMED_MAX, STANDBY_DRY_RUN_SERVERS_MAX};
use crate::placement::displacement::{Claim, DisplacementSearch};
use crate::placement::standby::check_failover;
use crate::placement::{Load, Member, Rejection, Unfit, candidates, members, preferred};
use crate::predict::state_after_failover;

/// Returns each running server that should be able to fail over and cannot, with the reason for each standby.
#[must_use]
pub fn missing_standbys(state: &State) -> BTreeMap<&ServerName, String> {
    let machines: Vec<_> = state.machines().map(|(name, _)| name.clone()).collect();
    let mut hosts = BTreeMap::<_, Vec<_>>::new();
    for failover in state.servers().filter_map(|server| Failover::of(state, &machines, server)) {
        hosts.entry(failover.host).or_default().push(failover);
    }

    let present = Load::of(state);
    let (mut load, mut displacements) = (present.clone(), DisplacementSearch::new(state));
    let mut dry_runs = STANDBY_DRY_RUN_SERVERS_MAX / state.servers().count().max(1);
    let mut missing = BTreeMap::new();
    for (host, mut failovers) in hosts {
        failovers.sort_by_cached_key(|it| {
            Reverse((displacements.priorities.effective(it.subject), it.subject.1.spec.weight))
        });
        let (left_over, reservations) = reserve_standbys(state, &mut load, &failovers);

        if dry_runs > 0 && left_over.iter().any(|failover| failover.crowded(state, &load).next().is_some()) {
            dry_runs -= 1;
            let after = state_after_failover(state, host);
            if takes_others_down(state, &after, host) {
                missing.extend(left_over.iter().filter_map(|it| it.obstacles(state, &load, &present)));
            }

            // The planner may give the room to other servers than the reservations did, so all are judged by its result.
            let load = Load::of(&after);
            missing.extend(failovers.iter().filter_map(|it| it.obstacles(&after, &load, &present)));
        } else {
            // This ignores that two servers may count on displacing the same one.
            for failover in left_over {
                let priority = displacements.priorities.effective(failover.subject);
                let claim = Claim { members: &failover.members, priority, moves_equals: true };
                let crowded: Vec<_> = failover.crowded(state, &load).cloned().collect();
                if crowded.chunks(1).all(|machine| displacements.find(&mut load, claim, machine).is_none()) {
                    missing.extend(failover.obstacles(state, &load, &present));
                }
            }
        }
        reservations.into_iter().for_each(|(machine, member)| load.release_on(machine, member));
    }
    missing
}

/// Counts the standbys that could take each running server that has a standby check.
#[must_use]
pub fn fit_counts(state: &State) -> Vec<(&ServerName, usize)> {
    let (machines, load): (Vec<_>, _) = (state.machines().map(|(name, _)| name.clone()).collect(), Load::of(state));
    let counts = state.standby_checked().filter_map(|name| {
        let failover = Failover::of(state, &machines, state.named_server(name)?)?;
        Some((name, failover.standbys().filter(|machine| failover.check(state, &load, machine).is_ok()).count()))
    });
    counts.collect()
}

/// Returns whether the servers of a lost machine have taken the place of another that is not `preemptible`. A dependent
/// can lose its place while it waits for its prerequisite.
fn takes_others_down(before: &State, after: &State, lost: &MachineName) -> bool {
    before.servers().any(|(name, server)| {
        server.is_staying()
            && server.assignment().is_some_and(|at| at.machine != *lost)
            && after.server(name).is_some_and(|server| server.assignment().is_none())
            && after.preempted_by(name).is_none()
            && after.start_blocker(name).is_none()
    })
}

/// The room that one server takes on a standby.
type Reservation<'f> = (&'f MachineName, Member<'f>);

/// Reserves room for each server in turn on its first usable standby. Returns those that have none, and the reservations.
fn reserve_standbys<'f, 'a, 'm>(
    state: &State,
    load: &mut Load,
    failovers: &'f [Failover<'a, 'm>],
) -> (Vec<&'f Failover<'a, 'm>>, Vec<Reservation<'f>>) {
    let (mut left_over, mut reservations, mut covered) = (Vec::new(), Vec::new(), BTreeSet::new());
    for failover in failovers {
        if covered.contains(failover.subject.0) {
            continue;
        }
        let Some(to) = failover.standbys().find(|machine| failover.check(state, load, machine).is_ok()) else {
            left_over.push(failover);
            continue;
        };
        for &member in &failover.members {
            covered.insert(member.0);
            if !load.has_server(to, member.0) {
                load.reserve(to, member);
                reservations.push((to, member));
            }
        }
    }
    (left_over, reservations)
}

/// A running server that is expected to survive the loss of its machine.
struct Failover<'a, 'm> {
    subject: Member<'a>,
    /// The servers that move with it, and itself.
    members: Vec<Member<'a>>,
    host: &'a MachineName,
    candidates: Cow<'m, [MachineName]>,
    /// A member that keeps the group from failing over.
    pinned: Option<&'a ServerName>,
}

impl<'a: 'm, 'm> Failover<'a, 'm> {
    /// `machines` are all of the cluster's.
    fn of(state: &'a State, machines: &'m [MachineName], subject @ (name, server): Member<'a>) -> Option<Self> {
        let host = &server.assignment().filter(|_| server.is_staying() && state.instance(name).is_none())?.machine;
        let members = members(state, name, server);

        // A server without a list of its own accepts the limits of its service or its group.
        let has_list = !server.spec.candidates.is_empty();
        let candidates = match state.companion_of(name) {
            _ if has_list => Cow::from(&server.spec.candidates[..]),
            Some(service) => service_machines(state, service, machines).into(),
            None => preferred(state, &members).unwrap_or(machines).into(),
        };
        let pinned = members.iter().find(|(_, member)| !member.spec.migrates).map(|(member, _)| *member);

        // A standby check asks for a standby. Without automatic migration, that serves an operator's move.
        if state.server(name).is_some_and(|server| server.spec.standby_check.is_some()) {
            return Some(Self { subject, members, host, candidates, pinned: None });
        }
        let is_expected = candidates.len() > 1 && server.spec.migrates && (has_list || pinned.is_none());
        is_expected.then_some(Self { subject, members, host, candidates, pinned })
    }
}

impl<'a> Failover<'a, '_> {
    fn standbys(&self) -> impl Iterator<Item = &MachineName> {
        self.candidates.iter().filter(|machine| *machine != self.host)
    }

    fn check(&self, state: &State, load: &Load, machine: &MachineName) -> Result<(), Rejection> {
        if let Some(member) = self.pinned {
            return Err(Rejection::because(format!("{member} in its group has auto_migrate = false")));
        }
        check_failover(state, load, self.subject, &self.members, machine)?;

        // A host on the companion's own machine may fail over too.
        let Some(service) = state.companion_of(self.subject.0) else { return Ok(()) };
        let would_be_there = |host: &Server| {
            let can_follow = || host.spec.migrates && state.selects(&host.spec, machine);
            host.assignment().is_some_and(|at| at.machine == *machine || at.machine == *self.host && can_follow())
        };
        let hosts = state.service(service).map(|it| state.service_candidates(&it.spec)).unwrap_or_default();
        match hosts.iter().filter_map(|host| state.server(host)).any(would_be_there) {
            true => Ok(()),
            false => Err(Rejection::because(format!("no host of service {service} runs there"))),
        }
    }

    /// Returns the standbys on which only other servers are in the way.
    fn crowded<'s>(&'s self, state: &'s State, load: &'s Load) -> impl Iterator<Item = &'s MachineName> {
        self.standbys().filter(move |machine| {
            self.check(state, load, machine).is_err_and(|it| matches!(it.why, Unfit::Full { .. } | Unfit::Apart(_)))
                && self.check(state, &Load::default(), machine).is_ok()
        })
    }

    /// Returns the server and what is wrong with each standby under `load`, unless one is usable. `present` is the load
    /// before the loss.
    fn obstacles(&self, state: &State, load: &Load, present: &Load) -> Option<(&'a ServerName, String)> {
        let rejections = self.standbys().map(|machine| Some((machine, self.check(state, load, machine).err()?)));
        let rejections: Vec<_> = rejections.collect::<Option<_>>()?;
        let describe = |(machine, rejection): &(&MachineName, Rejection)| match rejection.why {
            Unfit::Unknown => format!("{machine}: not a machine of this cluster, but listed in `candidates`"),
            Unfit::Full { .. } if load.weight_excluding(machine, &[]) > present.weight_excluding(machine, &[]) => {
                format!("{machine}: {rejection} once other servers of {} have moved", self.host)
            }
            _ => format!("{machine}: {rejection}"),
        };

        let mut reasons: Vec<_> = rejections.iter().take(OBSTACLES_NAMED_MAX).map(describe).collect();
        match rejections.len() - reasons.len() {
            0 if reasons.is_empty() => reasons.push("it has no other candidate".to_owned()),
            0 => {}
            more => reasons.push(format!("and {}", counted(more, "other machine"))),
        }
        Some((self.subject.0, reasons.join("; ")))
    }
}

/// Returns the machines on which a service's hosts may run.
fn service_machines(state: &State, service: &ServiceName, machines: &[MachineName]) -> Vec<MachineName> {
    let mut found = BTreeSet::new();
    let hosts = state.service(service).into_iter().flat_map(|service| &service.spec.candidates);
    for (name, host) in hosts.filter_map(|name| state.named_server(name)) {
        match candidates(state, host) {
            _ if !host.spec.migrates && !state.is_per_machine(name) => found.extend(&host.last_machine),
            Some(listed) => found.extend(listed),
            None => found.extend(machines.iter().filter(|machine| state.selects(&host.spec, machine))),
        }
    }
    found.into_iter().cloned().collect()
}
