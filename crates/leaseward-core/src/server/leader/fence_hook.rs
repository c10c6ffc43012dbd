//! Runs fence hooks on the leader for server instances whose death is unconfirmed.
//!
//! Invariants:
//! - A proof of death is proposed only after that exact instance's hook succeeded under the current leadership, and
//!   carries that term.
//! - A hook may run twice, even on two nodes. It gets the same operation ID, and powering off a machine twice is
//!   harmless.
//! - No hook starts while failover is paused, or while many machines are lost at once: they may only be partitioned.
//! - No hook runs against the leader's own machine. The leader transfers leadership to a node that can run it.
//!
//! The grace period runs independently. Whichever finishes first allows the failover.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use leaseward_failover::plan::{LeaderObservations, brake};
use leaseward_node::hook::run_fence;
use leaseward_os::internal::TaskSet;
use leaseward_raft::Replica;
use leaseward_raft::net::wire::{MemberChange, RpcRequest, RpcResponse};
use leaseward_state::propose::Propose;
use leaseward_state::server::{FenceProof, Hook, HookStep, Placement};
use leaseward_state::{Command, FencingToken, MachineName, ServerName, State, Term};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

use crate::leader::awaited_names;

/// The pause before a failed hook is retried.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// A server instance to fence.
#[derive(Debug, Clone)]
struct LostInstance {
    server: ServerName,
    token: FencingToken,
    machine: MachineName,
    address: String,
    hook: Hook,
}

/// Runs fence hooks while this node leads, until the state is no longer published. `dir` holds their output. Cancel
/// safe.
pub(crate) async fn run(
    replica: &Replica,
    mut states: watch::Receiver<Arc<State>>,
    mut leadership: watch::Receiver<Option<Term>>,
    dir: PathBuf,
) {
    let name = replica.status().name;
    let mut running: TaskSet<(ServerName, FencingToken)> = TaskSet::new();
    // When each hook may run next, or `None` while it runs.
    let mut next_runs: BTreeMap<(ServerName, FencingToken), Option<Instant>> = BTreeMap::new();
    let (mut last_term, begun) = (None, Instant::now());
    let mut observed = LeaderObservations::default();

    loop {
        let term = *leadership.borrow_and_update();
        let state = Arc::clone(&states.borrow_and_update());
        if term != last_term {
            // Dropping the tasks cancels the hooks of the old term, whose proofs would be refused.
            (running, next_runs, last_term) = (TaskSet::new(), BTreeMap::new(), term);
            observed = LeaderObservations::default();
        }

        let since = begun.elapsed();
        if term.is_some() {
            observed.look(&state, since, state.now());
        }
        let brake = brake(&state, &observed, since).map(|(_, left)| Instant::now() + left);
        let lost = if term.is_some() { lost(&state) } else { Vec::new() };
        // A running hook always keeps its entry, because starting another would kill it.
        next_runs.retain(|(server, token), at| {
            at.is_none() || lost.iter().any(|lost| (&lost.server, &lost.token) == (server, token))
        });

        let own_address = replica.leader().filter(|(id, _)| *id == replica.node()).map(|(_, node)| node.peer_address);
        let is_own =
            |lost: &LostInstance| is_same_host(&name, own_address.as_deref(), lost.machine.as_str(), &lost.address);
        // A transfer would cancel the other hooks.
        let are_all_own = lost.iter().all(is_own);

        for (lost, term) in lost.into_iter().zip(std::iter::repeat(term)) {
            let (Some(term), now) = (term, Instant::now()) else { continue };
            let due = next_runs.entry((lost.server.clone(), lost.token)).or_insert(Some(now));
            // Many machines were lost at once and may only be partitioned, so the hook waits for the brake to end.
            if let (Some(at), Some(until)) = (due.as_mut(), brake) {
                *at = until.max(*at);
            }
            if due.is_some_and(|at| at <= now) {
                *due = None;
                // The hook could power off this node before it has committed the proof.
                if is_own(&lost) {
                    running.spawn(transfer_if_hung(replica.clone(), lost, are_all_own));
                } else {
                    running.spawn(fence(replica.internal(), lost, term, name.clone(), dir.clone()));
                }
            }
        }

        let wake = next_runs.values().flatten().min().copied();
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            changed = leadership.changed() => if changed.is_err() { return },
            Some(done) = running.join_next() => if let Ok(key) = done {
                debug_assert!(matches!(next_runs.get(&key), Some(None)), "a running hook is never scheduled again");
                // The retry is dropped once the proof is in the state.
                next_runs.insert(key, Some(Instant::now() + RETRY_AFTER));
            },
            () = sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => {}
        }
    }
}

fn lost(state: &State) -> Vec<LostInstance> {
    let lost_instance = |(name, server): (&ServerName, &leaseward_state::server::Server)| match &server.placement {
        Placement::Expired(expired) if expired.fence.is_none() && state.pause_of(server).is_none() => {
            Some(LostInstance {
                server: name.clone(),
                token: expired.token,
                machine: expired.machine.clone(),
                address: state
                    .machine(&expired.machine)
                    .map_or_else(String::new, |known| known.profile.address.clone()),
                hook: server.spec.hooks.get(&HookStep::Fence)?.clone(),
            })
        }
        _ => None,
    };
    state.servers().filter_map(lost_instance).collect()
}

/// Returns whether a machine has the name or the address of a node. Loopback addresses say nothing about the host.
fn is_same_host(node: &str, peer_address: Option<&str>, machine: &str, address: &str) -> bool {
    let host = peer_address.and_then(|peer| peer.rsplit_once(':')).map(|(host, _)| host.trim_matches(['[', ']']));
    let is_loopback = address == "localhost" || address.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    node == machine || host == Some(address) && !is_loopback
}

/// Transfers the leadership if this machine's agent hangs, so that another node can fence the machine.
async fn transfer_if_hung(replica: Replica, instance: LostInstance, may_transfer: bool) -> (ServerName, FencingToken) {
    // An agent that works reports the instance as dead in this time, or asks for the name as a new host.
    sleep(RETRY_AFTER).await;

    let LostInstance { server, token, machine, .. } = instance;
    let state = Arc::clone(&replica.published().borrow().state);
    let hangs = machine.as_str() == replica.status().name
        && lost(&state).iter().any(|instance| instance.server == server && instance.token == token)
        && !awaited_names(&replica, &state).contains(&&machine);
    if hangs
        && may_transfer
        && replica.ask_self(RpcRequest::Members(MemberChange::Transfer(None))).await == RpcResponse::Done
    {
        warn!(%server, "transferred leadership, because only another node may fence this machine");
    }
    (server, token)
}

async fn fence(
    propose: impl Propose,
    lost: LostInstance,
    term: Term,
    name: String,
    dir: PathBuf,
) -> (ServerName, FencingToken) {
    let LostInstance { server, token, machine, address, hook } = lost;
    let environment = [
        ("LEASEWARD_SERVER", server.to_string()),
        ("LEASEWARD_MACHINE", machine.to_string()),
        ("LEASEWARD_MACHINE_ADDRESS", address),
        ("LEASEWARD_TOKEN", token.to_string()),
        ("LEASEWARD_STEP", HookStep::Fence.name().to_owned()),
        ("LEASEWARD_OPERATION_ID", format!("{server}:{token}:fence")),
    ];
    let environment = environment.map(|(key, value)| (key.to_owned(), value)).into();

    warn!(%server, %machine, %token, "running the fence hook for a lost instance");
    match run_fence(&server, &hook, environment, &dir).await {
        Err(why) => warn!(%server, %machine, why, "fence hook failed; retrying"),
        Ok(()) => {
            info!(%server, %machine, %token, "the fence hook succeeded");
            let proof = FenceProof::Hook(name);
            let command = Command::ProveDead { server: server.clone(), token, proof, term };
            if let Err(error) = propose.propose_internal(command.into()).await {
                warn!(%server, %error, "failed to commit the fence hook's result; retrying");
            }
        }
    }
    (server, token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_host_is_known_by_its_name_or_its_address() {
        assert!(is_same_host("m1", Some("10.0.0.1:7421"), "m1", "10.0.0.9"));
        assert!(is_same_host("new", Some("[fd00::1]:7421"), "m1", "fd00::1"));
        assert!(!is_same_host("m2", Some("10.0.0.2:7421"), "m1", "10.0.0.1"));
        assert!(!is_same_host("m2", Some("127.0.0.1:7421"), "m1", "127.0.0.1"));
    }
}
