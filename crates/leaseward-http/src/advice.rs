//! Warnings about risky configuration. `status` shows them, but they do not make a cluster degraded.

pub(crate) mod delegation;

use leaseward_core::internal::{Authorities, expiring_certificates};
use leaseward_raft::Replica;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::tls::internal::CaValidity;
use leaseward_state::State;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::internal::{HostConflict, host_conflicts};
use leaseward_state::policy::VOTERS_MIN_DEFAULT;
use leaseward_state::server::{HookStep, ServerKind, ServerSpec};

use crate::limits::TAKEOVER_REPORTED_FOR;
use crate::model::{Duration, Time};

pub(crate) fn all(replica: &Replica, state: &State, nodes: usize) -> Vec<String> {
    let defined = || state.servers().filter(|(name, _)| state.instance(name).is_none());
    let hooks = state
        .per_machine_servers()
        .chain(defined())
        .filter_map(|(name, server)| fence_hook_warning(name.as_str(), &server.spec));
    let servers =
        || state.per_machine_servers().chain(state.servers()).map(|(name, server)| (name.as_str(), &server.spec));
    let reloads = state.sets().filter_map(|(name, set)| reload_warning(name.as_str(), &set.spec, servers()));
    restore_wait(state)
        .filter(|_| !blocks_clients(state))
        .into_iter()
        .chain(open_access_warning(replica))
        .chain(shrinking_warning(state, nodes).filter(|_| replica.voters_needed(nodes) > 1))
        .chain(hooks)
        .chain(reloads)
        .chain(takeover_warnings(replica, state))
        .chain(tls_warnings(replica, state))
        .chain(authority_warnings(replica, state, wall_millis()))
        .collect()
}

/// Describes the wait after a restore.
pub(crate) fn restore_wait(state: &State) -> Option<String> {
    let left = Duration::from_millis(state.restore_wait()?.as_secs().saturating_add(1) * 1_000);
    Some(format!(
        "clients get no leases for another {left}, because holders from before the restore may still use theirs; once \
         they have all stopped, run `leaseward lease resume`"
    ))
}

/// Returns whether a client or a program's timer is held up by that wait, which makes the cluster degraded.
pub(crate) fn blocks_clients(state: &State) -> bool {
    state.restore_wait().is_some()
        && (state.leases().any(|(_, lease)| !lease.waiters.is_empty())
            || state.timer_workers().any(|worker| state.session_machine(worker.id).is_none()))
}

fn takeover_warnings<'a>(replica: &'a Replica, state: &'a State) -> impl Iterator<Item = String> {
    host_conflicts(state).filter_map(|(name, conflict)| {
        let HostConflict::TakenOver(at, revision) = conflict else { return None };
        (replica.age_of(at, revision) < TAKEOVER_REPORTED_FOR).then(|| {
            format!(
                "a copy of machine {name} has had its name since {}; give one of the two hosts its own name and an \
                 empty data directory",
                Time::from(at)
            )
        })
    })
}

fn tls_warnings(replica: &Replica, state: &State) -> Vec<String> {
    let (trust, mut warnings) = (&state.tls().trust, Vec::new());
    if state.enrolments().next().is_some() && !replica.requires_tls() {
        warnings.push(
            "plaintext is still accepted; `leaseward cert ls` lists its callers, and `cert require` ends it".to_owned(),
        );
    }
    if trust.is_rotating() {
        warnings.push("a CA rotation is in progress; `leaseward cert ls` shows the machines it waits for".to_owned());
    }
    let expiring = expiring_certificates(state, wall_millis());
    if let Some((name, _)) = expiring.first() {
        warnings.push(format!(
            "certificates that have expired or expire soon: {}, such as that of {name}; see `leaseward cert ls`",
            expiring.len()
        ));
    }
    warnings
}

fn authority_warnings(replica: &Replica, state: &State, now_ms: u64) -> Vec<String> {
    let is_managed = state.tls().trust.authorities().next().is_some();
    let fix = if is_managed { "run `leaseward cert rotate-ca`" } else { "renew it on every machine" };
    let warning = |CaValidity { expires, subject }| {
        let verb = if expires.0 <= now_ms { "expired" } else { "expires" };
        format!("the CA certificate {subject:?} {verb} at {}, and with it all below it; {fix}", Time::from(expires))
    };
    Authorities::of(replica, state).expiring(now_ms).into_iter().map(warning).collect()
}

/// Returns a warning if this node accepts administrative requests from unidentified clients.
#[must_use]
pub fn open_access_warning(replica: &Replica) -> Option<String> {
    if replica.requires_tls() || !replica.trusts_local_users() || replica.published().borrow().state.access().is_on() {
        return None;
    }
    let (who, fix) = match replica.transport() {
        Transport::PlainAnywhere => {
            ("any client that reaches this node", "move to TLS, or create an access token and firewall the peer port")
        }
        Transport::PlainLoopback => ("any local user", "set `access.trust_local_users = false`"),
    };
    Some(format!(
        "access is open: {who} can run commands and write files as the agent's user (usually root) on every \
         machine; {fix}"
    ))
}

/// Returns a warning if exit code 4 of a server's fence hook counts as proof by default.
#[must_use]
pub fn fence_hook_warning(server: &str, spec: &ServerSpec) -> Option<String> {
    spec.hooks.get(&HookStep::Fence)?.success_codes().is_none().then(|| {
        format!(
            "the fence hook of server {server} counts exit code 4 as proof, which many programs use for a \
            failure; set `success_codes = [0]`"
        )
    })
}

/// Returns a warning if a set's reload cannot reach its server. `servers` are all of the cluster's, by name.
#[must_use]
pub fn reload_warning<'a>(
    set: &str,
    policy: &SetSpec,
    mut servers: impl Iterator<Item = (&'a str, &'a ServerSpec)>,
) -> Option<String> {
    let action = policy.reload.as_ref()?.action();
    let Some(server) = &action.server else {
        let (server, _) = servers.find(|(_, spec)| spec.needs_sets.iter().any(|needed| needed == set))?;
        return Some(format!(
            "the reload of config/{set} runs outside server {server}, and also where that server is not running; \
             run `leaseward config policy {set} reload.server={server}`"
        ));
    };
    let Some(options) = servers.find(|(name, _)| *name == server.as_str()).map(|(_, spec)| spec.options()) else {
        return Some(format!(
            "config/{set} reloads server {server}, which is not defined; apply its spec, or correct `reload.server`"
        ));
    };
    (action.uses_own_reload() && options.reload.is_none() && !matches!(options.kind, ServerKind::Ocf(_))).then(|| {
        format!("config/{set} cannot reload server {server}; add `reload` or `reload_signal` to the server's spec")
    })
}

/// On a newer cluster a low minimum is the operator's choice.
fn shrinking_warning(state: &State, nodes: usize) -> Option<String> {
    let policy = state.policy();
    let could_keep_three = nodes.min(policy.voters_max as usize) >= VOTERS_MIN_DEFAULT as usize;
    (!state.has_safe_defaults() && could_keep_three && policy.voters_min < VOTERS_MIN_DEFAULT).then(|| {
        "lost nodes can shrink this cluster to one voter, whose loss stops it; run `leaseward policy set \
         voters_min=3`"
            .to_owned()
    })
}
