//! Describes the leasing backend for the status, the metrics and error responses. Needs no leader.

use std::collections::BTreeMap;

use leaseward_core::internal::problems::database_risks;
use leaseward_raft::Replica;
use leaseward_state::{Code, State};

use crate::limits::STATUS_READ_WITHIN;
use crate::model::{DatabaseProblem, Leasing, Problem};

/// Returns this node's own view of the backend, without contacting its peers.
pub(crate) fn local(replica: &Replica, state: &State) -> Leasing {
    let (own, (warnings, survived)) = (replica.leasing(), database_risks(replica, state));
    let voters = replica.shown_membership().voters.iter().map(std::collections::BTreeSet::len).min().unwrap_or(1);
    Leasing {
        backend: own.backend.to_string(),
        voters_needed: replica.voters_needed(voters),
        database: own.database,
        schema: own.schema,
        problem: own.problem.map(|(code, detail)| DatabaseProblem { code: code.into(), detail }),
        node_problems: BTreeMap::new(),
        warnings,
        certificate_expires: own.certificate_expires.map(Into::into),
        survived_outage_ms: survived.map(|survived| survived.as_millis() as u64),
    }
}

/// Returns the timeout of the read that shows whether there is a leader. It waits for two commits of a working
/// database.
pub(crate) fn status_read_timeout(replica: &Replica) -> std::time::Duration {
    let own = replica.leasing();
    let commits = if own.problem.is_some() { Default::default() } else { 2 * own.commit_allowance };
    STATUS_READ_WITHIN + replica.network_allowance().max(commits)
}

/// Adds the database's problem to an error that it explains. The code stays: clients retry and change nodes by it.
pub(crate) fn add_cause(replica: &Replica, problem: &mut Problem) {
    let Some(code @ (Code::Unavailable | Code::OutcomeUnknown | Code::Quarantined)) = Code::parse(&problem.code) else {
        return;
    };
    let own = replica.leasing();
    if own.database.is_some() && code == Code::Unavailable {
        "try again, or see leaseward status".clone_into(&mut problem.hint);
    }
    let Some((cause, reason)) = own.problem else { return };
    if !problem.detail.contains(cause.as_str()) {
        problem.detail = format!("{}; this node cannot use the leasing database: {reason} ({cause})", problem.detail);
    }
    if code != Code::OutcomeUnknown {
        problem.hint = format!("check the leasing database; see leaseward explain {cause}");
    }
}
