//! Changes the cluster policy and the feature level, and ends expired pauses and cordons.

use super::history::KeyHistory;
use super::query::key_history;
use super::{ClusterPolicy, Pause, Policy, VOTERS_MIN_DEFAULT};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::feature::{FEATURE_LEVEL, REPLICAS, SAFE_AT_CREATION, SAFE_DEFAULTS};
use crate::lease::apply::restore_wait::follow_restore_wait;
use crate::limits::{CANDIDATES_MAX, VOTER_SILENCE_MS_MIN, VOTERS_MAX};
use crate::machine::apply::{all_orders_changed, set_cordon};
use crate::record::stored::{DocRow, stored};
use crate::refusal::Refusal;
use crate::server::apply::rearrange::exempt_misplaced;
use crate::server::apply::{check_pause, pause_server};
use crate::state::State;
use crate::state::capability::{Capability, Hooks};
use crate::token::{Generation, Revision, UnixMillis};

impl DocRow for KeyHistory {
    const TABLE: &str = "key_history";
    type Key = ();
}

stored!(ClusterPolicy: current, initial_level, key_history);

impl Capability for ClusterPolicy {
    const HOOKS: Hooks = Hooks {
        clock_stepped: |state, step| {
            if state.policy().maintenance.is_some()
                && let Some(Pause { until: Some(until), .. }) = &mut state.policy.current.edit().maintenance
            {
                step.move_time(until);
            }
        },
        ..Hooks::NONE
    };
}

/// A new cluster at the current feature level, for tests and trial runs. A node starts from [`State::empty`].
impl Default for State {
    fn default() -> Self {
        Self::at_level(FEATURE_LEVEL)
    }
}

impl State {
    /// Returns a cluster that was created at this feature level, without the entry that set the level. It serves tests
    /// of the rules by which a stored log is replayed.
    #[must_use]
    pub fn at_level(feature_level: u32) -> Self {
        let mut state = Self::empty(Generation(0));
        state.raise_level(feature_level);
        set_initial_policy(&mut state, feature_level);
        state
    }

    /// Returns the policy of the cluster.
    #[must_use]
    pub fn policy(&self) -> &Policy {
        &self.policy.current
    }

    /// Returns whether the cluster keeps three voters and distrusts local users by default. Only one that was created
    /// below `SAFE_AT_CREATION` and has not reached [`SAFE_DEFAULTS`] does not.
    #[must_use]
    pub fn has_safe_defaults(&self) -> bool {
        !self.policy.initial_level.is_empty() || self.feature_level() >= SAFE_DEFAULTS
    }

    /// Returns the `voters_min` that replaces the default of an old cluster at [`SAFE_DEFAULTS`], if that differs.
    #[must_use]
    pub fn raised_voters_min(&self) -> Option<u32> {
        let raised = VOTERS_MIN_DEFAULT.min(self.policy().voters_max);
        (!self.has_safe_defaults() && self.policy().voters_min < raised).then_some(raised)
    }
}

pub(crate) fn put_policy(
    state: &mut State,
    policy: &Policy,
    if_version: Option<u64>,
    events: &mut Vec<Event>,
) -> Outcome {
    let current = state.policy().version;
    if let Some(expected) = if_version.filter(|expected| *expected != current) {
        return Err(Refusal::Version { kind: "policy".into(), name: "cluster".into(), expected, current });
    }
    if policy.candidates.len() > CANDIDATES_MAX {
        return Err(Refusal::Invalid(format!("a policy may list at most {CANDIDATES_MAX} candidates")));
    }

    let mut policy = policy.clone();
    if state.has_safe_defaults() && policy.voters_min == state.policy().voters_min {
        // `voters_max=1` alone is a valid request, although the default minimum is above it.
        policy.voters_min = policy.voters_min.min(policy.voters_max);
    }
    let is_valid_count = |voters: u32| voters % 2 == 1 && voters <= VOTERS_MAX;
    if !is_valid_count(policy.voters_max) || !is_valid_count(policy.voters_min) || policy.voters_min > policy.voters_max
    {
        return Err(Refusal::Invalid(format!(
            "voters_min and voters_max must be odd and at most {VOTERS_MAX}, with voters_min <= voters_max"
        )));
    }
    if policy.voter_silence_ms < VOTER_SILENCE_MS_MIN {
        return Err(Refusal::Invalid(format!("voter_silence must be at least {VOTER_SILENCE_MS_MIN} ms")));
    }

    check_pause(policy.maintenance.as_ref())?;
    if let (Some(requested), Some(existing)) = (&mut policy.maintenance, &state.policy().maintenance) {
        requested.until = state.rewritten_deadline(requested.until, existing.until);
    }

    // Storing an unchanged policy adds no version.
    let at_current_version = Policy { version: current, ..policy.clone() };
    if current > 0 && at_current_version == *state.policy() {
        return Ok(Reply::Version(current));
    }

    let paused_before = state.policy().maintenance.is_some();
    *state.policy.current.edit() = Policy { version: current + 1, ..policy };
    events.push(Event::PolicyChanged { version: current + 1 });
    if paused_before != state.policy().maintenance.is_some() {
        all_orders_changed(state);
    }
    Ok(Reply::Version(current + 1))
}

pub(crate) fn set_key_history(state: &mut State, limits: &KeyHistory, events: &mut Vec<Event>) -> Outcome {
    let limits = KeyHistory::new(limits.revisions, limits.bytes)?;
    if limits != key_history(state) {
        state.policy.key_history.set(&(), limits);
        state.policy.current.edit().version += 1;
        events.push(Event::PolicyChanged { version: state.policy().version });
    }
    Ok(Reply::Version(state.policy().version))
}

/// Ends expired pauses and cordons, as of this entry.
pub(crate) fn end_pauses(state: &mut State, events: &mut Vec<Event>) -> Outcome {
    let now = state.now();
    let has_expired = |until: Option<UnixMillis>| until.is_some_and(|until| until <= now);

    let machines: Vec<_> = state
        .machines()
        .filter(|(_, machine)| machine.cordoned.as_ref().is_some_and(|cordon| has_expired(cordon.until)))
        .map(|(name, _)| name.clone())
        .collect();
    for machine in machines {
        set_cordon(state, &machine, None, events)?;
    }

    let servers: Vec<_> = state
        .servers()
        .filter(|(_, server)| server.paused.as_ref().is_some_and(|pause| has_expired(pause.until)))
        .map(|(name, _)| name.clone())
        .collect();
    for server in servers {
        pause_server(state, &server, None, events)?;
    }

    if state.policy().maintenance.as_ref().is_some_and(|pause| has_expired(pause.until)) {
        let policy = Policy { maintenance: None, ..state.policy().clone() };
        put_policy(state, &policy, None, events)?;
    }

    follow_restore_wait(state, events);
    Ok(Reply::Done)
}

/// Gives a new cluster the defaults of its feature level.
fn set_initial_policy(state: &mut State, level: u32) {
    if level >= SAFE_AT_CREATION {
        state.policy.initial_level.insert((), level);
        state.policy.current.edit().voters_min = VOTERS_MIN_DEFAULT;
    }
}

pub(crate) fn raise_feature_level(state: &mut State, to: u32, events: &mut Vec<Event>) -> Outcome {
    if to < state.feature_level() {
        return Err(Refusal::Outdated(format!("the feature level is already {}", state.feature_level())));
    }
    // The first entry of a cluster sets its level.
    if state.revision() == Revision(1) && state.feature_level() == 0 {
        set_initial_policy(state, to);
    }
    if to >= SAFE_DEFAULTS
        && let Some(voters_min) = state.raised_voters_min()
    {
        let policy = state.policy.current.edit();
        (policy.voters_min, policy.version) = (voters_min, policy.version + 1);
        events.push(Event::PolicyChanged { version: policy.version });
    }
    if state.feature_level() < REPLICAS && to >= REPLICAS {
        exempt_misplaced(state);
    }
    if to > state.feature_level() {
        state.raise_level(to);
        events.push(Event::FeatureLevelRaised { level: to });
    }
    Ok(Reply::Done)
}
