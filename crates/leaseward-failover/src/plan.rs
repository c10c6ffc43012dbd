//! The failover planner: a pure function that returns the commands to propose, and when to plan again.
//!
//! Invariant: a server is placed only after its previous instance is proven dead, or after the full grace period
//! since its machine's session ended. The leader measures that period on its own clock, from when it observed the
//! end. It starts over under a new leader, and after the machine was connected again.
//! Policy limits can only lengthen the wait.

mod backoff;
mod companions;
mod group;
pub(crate) mod instances;
mod relocate;
mod retry;
mod round;
pub mod service;
pub(crate) mod ticks;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leaseward_state::server::{
    Cause, Expired, FailedAttempt, FenceProof, Placement, Server, ServerKind, failure_budget, grace_runs,
    server_grace_ms,
};
use leaseward_state::unit::unit_of;
use leaseward_state::{Command, FencingToken, MachineName, ServerName, State, Term, UnixMillis};

use crate::limits::{LOST_TOGETHER_MS, MASS_LOSS_WINDOW};
use crate::placement::{Load, Member};
use round::Round;

/// What the leader has observed in its current term, timed by its own clock.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaderObservations {
    /// When the leader first saw each expired assignment.
    pub expired: BTreeMap<(ServerName, FencingToken), Duration>,
    /// Since when a server could return to the first of its candidates. An entry with the server's own machine says
    /// since when it could leave a faulty link or a failing preference check, or, for a companion, since when its service could move.
    pub could_return: BTreeMap<ServerName, (MachineName, Duration)>,
    /// The present, on the scale of [`State::now`].
    pub wall: UnixMillis,
}

impl LeaderObservations {
    /// Records new observations from the state, and drops those that no longer apply.
    pub fn observe(&mut self, state: &State, now: Duration, wall: UnixMillis) {
        // The state's own time may be ahead, if the leader before had a faster wall clock.
        self.wall = wall.max(state.now());
        let expired: BTreeMap<_, _> = state
            .servers()
            .filter_map(|(name, server)| match &server.placement {
                Placement::Expired(expired) => grace_runs(state, name).then(|| ((name.clone(), expired.token), now)),
                _ => backoff::failed_token(server).map(|token| ((name.clone(), token), now)),
            })
            .collect();

        // An existing entry keeps its time, because a grace period or a backoff counts from it.
        self.expired.retain(|key, _| expired.contains_key(key));
        for (key, now) in expired {
            self.expired.entry(key).or_insert(now);
        }

        relocate::observe(self, state, now);
    }
}

/// The planner's result.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// In this order: the most important servers first.
    pub commands: Vec<Command>,
    /// The time after which to plan again, even if nothing changes.
    pub again: Option<Duration>,
    /// Why servers that should run are not placed, or not moved, by name.
    pub waiting: BTreeMap<ServerName, String>,
}

impl Plan {
    pub(crate) fn schedule_round(&mut self, after: Duration) {
        self.again = Some(self.again.map_or(after, |again| again.min(after)));
    }

    /// Schedules another round for the next start timeout, which no state change announces.
    fn schedule_start_timeout(&mut self, load: &Load) {
        if let Some(left) = load.until_start_timeout() {
            self.schedule_round(left);
        }
    }
}

/// Returns the commands to propose now.
#[must_use]
pub fn plan(state: &State, observed: &LeaderObservations, now: Duration, term: Term) -> Plan {
    plan_assuming(false, state, observed, now, term)
}

/// As [`plan`]. If `starts_are_instant`, no server waits for a start slot or for `concurrent_starts`.
pub(crate) fn plan_assuming(
    starts_are_instant: bool,
    state: &State,
    observed: &LeaderObservations,
    now: Duration,
    term: Term,
) -> Plan {
    let mut plan = Plan::default();
    relocate::end_pauses(state, observed, &mut plan, term);
    relocate::quarantine(state, observed, &mut plan, term);

    let mut round = Round::new(state, observed, now, term, plan);
    round.load.starts_are_instant = starts_are_instant;
    let mut servers: Vec<_> = state.servers().collect();

    // Higher priority first, and among equals those with reserved capacity. Then prerequisites, so that a drain
    // interrupts their dependents only once. The sort is stable and names ascend, so the plan is deterministic.
    servers.sort_by_cached_key(|member| (Reverse(round.precedence(*member)), state.prerequisites(member.0).len()));

    // A companion follows its service. A group is planned once, at the position of its earliest member.
    let mut planned_groups = BTreeSet::new();
    for (name, server) in servers {
        round.advance_to((name, server));
        if let Some(service) = state.companion_of(name) {
            round::companions::plan(&mut round, service, (name, server));
            continue;
        }
        let group = state.group(name);
        match group.first() {
            None => round.single((name, server)),
            Some((root, _)) if planned_groups.insert(*root) => round.group(&group),
            Some(_) => {}
        }
    }

    // These steps read the commands for servers, so that they do not repeat or contradict them.
    service::drain_services(&mut round.plan, state, term);
    service::fence_hosts(&mut round.plan, state, observed, now, term);
    round.plan
}

/// Returns, by name, why servers that should start or move cannot do so now. Servers that wait for a previous instance
/// to be fenced are omitted, because only the leader's clock measures that wait.
#[must_use]
pub fn waits(state: &State) -> BTreeMap<ServerName, String> {
    // Empty observations leave out the actions that depend on elapsed time.
    let observed = LeaderObservations { wall: state.now(), ..LeaderObservations::default() };
    let mut waits = plan(state, &observed, Duration::ZERO, Term(0)).waiting;
    waits.retain(|name, _| state.unfenced_since(name).is_none());
    waits
}

/// Explains why none of these machines can run a server.
fn describe_unfit<'a>(unfit: impl Iterator<Item = (&'a MachineName, String)>) -> String {
    let reasons: Vec<_> = unfit.map(|(machine, reason)| format!("{machine}: {reason}")).collect();
    if reasons.is_empty() { "no machine is available".to_owned() } else { reasons.join("; ") }
}

enum Fenced {
    Yes(FenceProof),
    In(Duration),
    Never,
}

fn fenced(state: &State, observed: &LeaderObservations, now: Duration, name: &ServerName, expired: &Expired) -> Fenced {
    if let Some(proof) = &expired.fence {
        return Fenced::Yes(proof.clone());
    }
    let Some(grace_ms) = server_grace_ms(state, name, expired.earned).filter(|_| grace_runs(state, name)) else {
        return Fenced::Never;
    };

    // First the instance's own deadline, then the grace period in which the fence takes effect.
    let wait = Duration::from_millis(expired.wait_ms + grace_ms);
    let Some(observed_at) = observed.expired.get(&(name.clone(), expired.token)) else { return Fenced::In(wait) };
    let due = *observed_at + wait;
    if now >= due { Fenced::Yes(FenceProof::Grace(grace_ms)) } else { Fenced::In(due - now) }
}

/// Returns the reason and the remaining time if failover is being delayed. Losing many machines at once suggests a
/// network fault, and moving their servers may be needless, so the leader waits once for them to return.
#[must_use]
pub fn brake(state: &State, observed: &LeaderObservations, now: Duration) -> Option<(String, Duration)> {
    let policy = state.policy();
    let mut lost: BTreeMap<&MachineName, Duration> = BTreeMap::new();
    for ((name, token), observed_at) in &observed.expired {
        if let Some(Placement::Expired(expired)) = state.server(name).map(|server| &server.placement)
            && expired.token == *token
            && expired.cause == Cause::MachineLost
            && state.machine(&expired.machine).is_some_and(|machine| machine.session.is_none())
        {
            lost.entry(&expired.machine).or_insert(*observed_at);
        }
    }

    // Count only the losses close to the latest one. Two machines never suffice, however small the cluster is.
    let newest = *lost.values().max()?;
    let together: BTreeSet<_> = lost
        .iter()
        .filter(|(_, observed_at)| newest.saturating_sub(**observed_at) <= MASS_LOSS_WINDOW)
        .map(|(name, _)| *name)
        .collect();
    let total = state.machines().count();
    if together.len() <= 2.max(total * policy.brake_percent as usize / 100) {
        return None;
    }

    let left = (newest + Duration::from_millis(policy.brake_ms)).checked_sub(now).filter(|left| !left.is_zero())?;
    let count = together.len();
    Some((
        format!("{count} of {total} machines were lost at once: waiting {} ms for them to return", left.as_millis()),
        left,
    ))
}

/// Returns whether most machines were lost at this time. Then none could renew, for example without a quorum, and the
/// loss is not evidence against any machine or server.
#[must_use]
pub fn was_lost_with_most(state: &State, at: UnixMillis) -> bool {
    let lost =
        state.machines().filter(|(_, machine)| machine.losses.iter().any(|loss| are_simultaneous(*loss, at))).count();
    lost >= 2 && lost * 2 > state.machines().count()
}

fn are_simultaneous(first: UnixMillis, second: UnixMillis) -> bool {
    first.0.abs_diff(second.0) <= LOST_TOGETHER_MS
}

/// Returns why a server has used up its budget of failures in the whole cluster, if it has.
fn exhausted(state: &State, server: &Server) -> Option<String> {
    let policy = &server.spec.restart;
    let window = state.now().0.saturating_sub(policy.cluster_per_ms);
    let recent: Vec<_> =
        server.failures.iter().filter(|failure| failure.at.0 >= window && !failure.machine_lost).collect();
    if recent.len() < failure_budget(state, policy)? {
        return None;
    }
    let last = recent.last()?;
    Some(format!(
        "failed {}, most recently on {}: {}",
        leaseward_state::text::counted(recent.len(), "time"),
        last.machine,
        last.why
    ))
}

/// Returns why a server counts as poison: machine after machine was lost soon after it was placed there.
fn poison(state: &State, (name, server): Member<'_>) -> Option<String> {
    // An address cannot bring down a machine.
    let spec = &server.spec;
    if spec.kind == ServerKind::ResourcesOnly && spec.mounts.is_empty() && unit_of(state, name).is_none() {
        return None;
    }

    let threshold = state.policy().poison_after as usize;
    let window = state.now().0.saturating_sub(server.spec.restart.cluster_per_ms);
    let recent = server.failures.iter().rev().take_while(|failure| failure.at.0 >= window);

    // Two losses of one server have nearly equal timestamps only while the state's time is frozen after a fast clock.
    let is_repeated = |failure: &FailedAttempt| {
        let is_near = |other: &&FailedAttempt| other.token != failure.token && are_simultaneous(other.at, failure.at);
        server.failures.iter().filter(is_near).any(|other| other.machine_lost)
    };
    let is_attributable = |failure: &&FailedAttempt| {
        !failure.machine_lost || is_repeated(failure) || !was_lost_with_most(state, failure.at)
    };
    let attributable = recent.filter(is_attributable);

    // A failure that the machine survived ends the series. Repeated losses of one machine count once.
    let in_a_row: Vec<_> = attributable.take_while(|failure| failure.machine_lost).collect();
    let machines: BTreeSet<_> = in_a_row.iter().map(|failure| failure.machine.as_str()).collect();
    if threshold == 0 || machines.len() < threshold {
        return None;
    }

    let machines: Vec<_> = machines.into_iter().collect();
    Some(format!(
        "poison: machines {} were lost in a row, each soon after the server was placed on it",
        machines.join(", ")
    ))
}

fn cause(server: &Server) -> Cause {
    match &server.placement {
        Placement::Expired(expired) => expired.cause,
        Placement::Unplaced { next: Some(next) } => next.cause,
        _ => match (server.last_token, server.failures.last()) {
            (Some(token), Some(failure)) if failure.token == token => Cause::Crashed,
            _ => Cause::Started,
        },
    }
}
