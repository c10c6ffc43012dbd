//! Tells whether a server is given up or retried, and why it counts as failed.

use std::sync::Arc;

use super::Retrying;
use crate::failure::Failure;
use crate::feature::{PROOFS, RETRIES};
use crate::limits::{FAILURES_KEPT_MAX, FAILURES_REPORTED};
use crate::name::ServerName;
use crate::rules::SafetyRule;
use crate::server::{Placement, RestartPolicy};
use crate::state::State;

/// Returns whether a server with this policy is given up once it has failed too often.
#[must_use]
pub fn has_failure_limit(policy: &RestartPolicy) -> bool {
    (1..=FAILURES_KEPT_MAX).contains(&(policy.cluster as usize))
}

/// Returns whether a server with this policy is reported as failed, instead of being given up.
#[must_use]
pub fn is_retried(state: &State, policy: &RestartPolicy) -> bool {
    !has_failure_limit(policy) && state.feature_level() >= RETRIES && !SafetyRule::Retry.is_disabled()
}

/// Returns the number of failures after which a server only goes to untried machines, and then counts as failed.
#[must_use]
pub fn failure_budget(state: &State, policy: &RestartPolicy) -> Option<usize> {
    match has_failure_limit(policy) {
        true => Some(policy.cluster as usize),
        false => (state.feature_level() >= RETRIES).then_some(FAILURES_REPORTED),
    }
}

/// Returns the record of a server that is reported as failed, and is still retried.
#[must_use]
pub fn retrying<'a>(state: &'a State, name: &ServerName) -> Option<&'a Retrying> {
    state.servers.retries.get(name).map(Arc::as_ref)
}

/// Returns whether a server's orders allow no restart in place. Each restart of a retry could take the whole start
/// timeout, while another machine has been repaired.
pub(crate) fn has_one_attempt(state: &State, name: &ServerName) -> bool {
    state.feature_level() >= PROOFS && retrying(state, name).is_some()
}

/// Returns why a server counts as failed, whether it was given up or is retried.
#[must_use]
pub fn failure_of<'a>(state: &'a State, name: &ServerName) -> Option<&'a Failure> {
    match &state.server(name)?.placement {
        Placement::Failed { why } => Some(why),
        _ => retrying(state, name).map(|record| &record.why),
    }
}
