//! Describes the leasing backend for the status, the metrics and error responses. Needs no leader.

use std::collections::BTreeMap;

use leaseward_core::agent::outage;
use leaseward_raft::Replica;
use leaseward_raft::net::wire::{Purpose, RpcRequest, RpcResponse};
use leaseward_state::{Code, State};
use tokio::task::JoinSet;

use crate::limits::{STATUS_READ_WITHIN, STATUS_WITHIN};
use crate::model::{DatabaseProblem, Duration, Leasing, Problem};

/// Returns what this node knows without asking the others.
pub(crate) fn local(replica: &Replica, state: &State) -> Leasing {
    let mut own = replica.leasing();
    let outages = state.machines().filter_map(|(name, machine)| {
        let resumes_within = own.resumes_within?;
        let ttl = std::time::Duration::from_millis(state.session(machine.session?)?.ttl_ms);
        Some((outage::survived(ttl, machine.profile.may_have_control_script(), resumes_within), ttl, name))
    });
    let shortest = outages.min();
    if let Some((_, ttl, name)) = shortest.filter(|(survived, ..)| survived.is_zero()) {
        own.warnings.push(format!(
            "any database outage can stop the servers of machine {name}; raise its `lease_ttl` of {}",
            Duration::from(ttl)
        ));
    }
    let voters = replica.status().membership.voters.iter().map(std::collections::BTreeSet::len).min().unwrap_or(1);
    Leasing {
        backend: own.backend.to_string(),
        voters_needed: replica.voters_needed(voters),
        database: own.database,
        schema: own.schema,
        problem: own.problem.map(|(code, detail)| DatabaseProblem { code: code.into(), detail }),
        node_problems: BTreeMap::new(),
        warnings: own.warnings,
        certificate_expires: own.certificate_expires.map(Into::into),
        survived_outage_ms: shortest.map(|(survived, ..)| survived.as_millis() as u64),
    }
}

/// Returns the timeout of the read that shows whether there is a leader. It waits for two commits of a working database.
pub(crate) fn status_read_timeout(replica: &Replica) -> std::time::Duration {
    let own = replica.leasing();
    if own.problem.is_some() { STATUS_READ_WITHIN } else { STATUS_READ_WITHIN + 2 * own.commit_allowance }
}

/// Asks every node whether it can use the database. Raft nodes, which may not know the request, are not asked.
pub(crate) async fn node_problems(replica: &Replica) -> BTreeMap<String, DatabaseProblem> {
    if replica.leasing().database.is_none() {
        return BTreeMap::new();
    }
    let mut probes = JoinSet::new();
    for (id, node) in replica.status().membership.nodes {
        let replica = replica.clone();
        probes.spawn(async move {
            let (code, detail) = if id == replica.node() {
                replica.leasing().problem.map(|(code, why)| (code.into(), why))?
            } else {
                let response = replica.ask(id, Purpose::Control, &RpcRequest::DatabaseHealth, STATUS_WITHIN).await;
                let Ok(RpcResponse::Failed { code, why }) = response else { return None };
                (code, why)
            };
            Some((node.name, DatabaseProblem { code, detail }))
        });
    }
    probes.join_all().await.into_iter().flatten().collect()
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
    let Some((cause, why)) = own.problem else { return };
    if !problem.detail.contains(cause.as_str()) {
        problem.detail = format!("{}; this node cannot use the leasing database: {why} ({cause})", problem.detail);
    }
    if code != Code::OutcomeUnknown {
        problem.hint = format!("check the leasing database; see leaseward explain {cause}");
    }
}
