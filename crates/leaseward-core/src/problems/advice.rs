//! Finds risky settings and expiring certificates. None of them makes the cluster degraded.

use std::time::Duration;

use leaseward_raft::Replica;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::tls::CaValidity;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::notify::Problem;
use leaseward_state::server::{ServerKind, ServerSpec};
use leaseward_state::unit::unit_of;
use leaseward_state::{State, UnixMillis};

use super::kinds;
use super::text::{duration_text, time};
use crate::authorities::{Authorities, expiring_certificates};
use crate::server::outage;

const LIST_CERTIFICATES: &str = "leaseward cert ls";

pub(super) fn find(replica: &Replica, state: &State, nodes: usize, now_ms: u64) -> Vec<Problem> {
    let mut problems = Vec::new();
    let (risks, _) = database_risks(replica, state);
    if !risks.is_empty() {
        problems.push(kinds::DATABASE_AT_RISK.of_cluster("database", risks.join("; "), "leaseward doctor"));
    }
    if let Some(text) = open_access_warning(replica) {
        problems.push(kinds::OPEN_ACCESS.of_cluster("access", text, "leaseward token create admin --role admin"));
    }
    if let Some(raised) = state.raised_voters_min().filter(|_| replica.voters_needed(nodes) > 1) {
        let text = format!(
            "finishing the upgrade sets voters_min={raised}, so that lost nodes cannot shrink this cluster to one voter"
        );
        problems.push(kinds::DEFAULT_CHANGES.of_cluster("voters", text, "leaseward policy get"));
    }
    if !state.has_safe_defaults() && replica.transport() == Transport::PlainLoopback && replica.trusts_local_users() {
        let text = "once the upgrade is finished, only root and the agent's user administer this cluster without a \
                    token; give other local users a token";
        problems.push(kinds::DEFAULT_CHANGES.of_cluster("local-users", text, "leaseward token create --help"));
    }

    for (name, set) in state.sets() {
        let servers = state.per_machine_servers().chain(state.servers());
        let servers = servers.map(|(name, server)| (name.as_str(), &server.spec, unit_of(state, name).is_some()));
        let problem = reload_warning_among(name.as_str(), &set.spec, servers)
            .map(|text| kinds::RELOAD_UNREACHABLE.of("config", name, text));
        problems.extend(problem.map(|problem| problem.then(format!("leaseward config policy {name}"))));
    }

    if state.enrolments().next().is_some() && !replica.requires_tls() {
        let text = "plaintext is still accepted; `leaseward cert ls` lists its callers, and `cert require` ends it";
        problems.push(kinds::PLAINTEXT_ACCEPTED.of_cluster("access", text, LIST_CERTIFICATES));
    }
    if state.tls().trust.is_rotating() {
        let text = "a CA rotation is in progress; `leaseward cert ls` shows the machines it waits for";
        problems.push(kinds::CA_ROTATING.of_cluster("access", text, LIST_CERTIFICATES));
    }
    problems.extend(certificates(replica, state, now_ms));
    problems
}

/// Returns the problem of a certificate that `description` names. `rest` continues the sentence.
pub(super) fn expiring(
    (object_kind, name): (&str, &str),
    description: &str,
    expires: UnixMillis,
    now_ms: u64,
    rest: &str,
) -> Problem {
    let verb = if expires.0 <= now_ms { "expired" } else { "expires" };
    let problem =
        kinds::CERTIFICATE_EXPIRING.of(object_kind, name, format!("{description} {verb} at {}{rest}", time(expires)));
    Problem { expires: Some(expires), ..problem.then(LIST_CERTIFICATES) }
}

fn certificates(replica: &Replica, state: &State, now_ms: u64) -> Vec<Problem> {
    let is_managed = state.tls().trust.authorities().next().is_some();
    let fix = if is_managed { "run `leaseward cert rotate-ca`" } else { "renew it on every machine" };
    let authorities =
        Authorities::of(replica, state).expiring(now_ms).into_iter().map(|CaValidity { expires, subject }| {
            let (description, rest) =
                (format!("the CA certificate {subject:?}"), format!(", and with it all below it; {fix}"));
            let problem = expiring(("ca", &subject), &description, expires, now_ms, &rest);
            if is_managed { problem.then("leaseward cert rotate-ca") } else { problem }
        });
    let machines = expiring_certificates(state, now_ms).into_iter().map(|(name, at)| {
        expiring(("machine", name), &format!("the certificate of machine {name}"), UnixMillis(at), now_ms, "")
    });
    authorities.chain(machines).collect()
}

/// Returns the settings that put commits or servers at risk, and the longest database outage that stops no server.
#[must_use]
pub fn database_risks(replica: &Replica, state: &State) -> (Vec<String>, Option<Duration>) {
    let mut leasing = replica.leasing();
    let outages = state.machines().filter_map(|(name, machine)| {
        let resumes_within = leasing.resumes_within?;
        let ttl = Duration::from_millis(state.session(machine.session?)?.ttl_ms);
        Some((outage::survived(ttl, machine.profile.may_have_control_script(), resumes_within), ttl, name))
    });
    let shortest = outages.min();
    if let Some((_, ttl, name)) = shortest.filter(|(survived, ..)| survived.is_zero()) {
        leasing.warnings.push(format!(
            "any database outage can stop the servers of machine {name}; raise its `lease_ttl` of {}",
            duration_text(ttl.as_millis() as u64)
        ));
    }
    (leasing.warnings, shortest.map(|(survived, ..)| survived))
}

/// Returns a warning if this node accepts administrative requests from unidentified clients.
#[must_use]
pub fn open_access_warning(replica: &Replica) -> Option<String> {
    if replica.requires_tls() || !replica.trusts_local_users() || replica.published().borrow().state.access().is_on() {
        return None;
    }
    let (callers, fix) = match replica.transport() {
        Transport::PlainAnywhere => {
            ("any client that reaches this node", "move to TLS, or create an access token and firewall the peer port")
        }
        Transport::PlainLoopback => ("any local user", "set `access.trust_local_users = false`"),
    };
    Some(format!(
        "access is open: {callers} can run commands and write files as the agent's user (usually root) on every \
         machine; {fix}"
    ))
}

/// Returns a warning if a server's health check has no time to pass. Released versions accept such a spec.
#[must_use]
pub fn check_timeout_warning(server: &str, spec: &ServerSpec) -> Option<String> {
    (spec.check.as_ref()?.timeout_ms == 0).then(|| {
        format!("`check.timeout` of server {server} is 0s, so a healthy server can fail its check; set a longer one")
    })
}

/// Returns a warning if a set's reload cannot reach its server. `servers` are all of the cluster's, by name.
#[must_use]
pub fn reload_warning<'a>(
    set: &str,
    policy: &SetSpec,
    servers: impl Iterator<Item = (&'a str, &'a ServerSpec)>,
) -> Option<String> {
    reload_warning_among(set, policy, servers.map(|(name, spec)| (name, spec, false)))
}

/// As [`reload_warning`]. Each server comes with whether it is a systemd unit, which has a reload of its own.
#[must_use]
pub fn reload_warning_among<'a>(
    set: &str,
    policy: &SetSpec,
    mut servers: impl Iterator<Item = (&'a str, &'a ServerSpec, bool)>,
) -> Option<String> {
    let reload = policy.reload.as_ref()?;
    let Some(server) = &reload.server else {
        let (server, ..) = servers.find(|(_, spec, _)| spec.needs_sets.iter().any(|needed| needed == set))?;
        return Some(format!(
            "the reload of config/{set} runs outside server {server}, and also where that server is not running; \
             run `leaseward config policy {set} reload.server={server}`"
        ));
    };

    let Some((_, spec, is_unit)) = servers.find(|(name, ..)| *name == server.as_str()) else {
        return Some(format!(
            "config/{set} reloads server {server}, which is not defined; apply its spec, or correct `reload.server`"
        ));
    };

    let can_reload = is_unit || spec.reload.is_some() || matches!(spec.kind, ServerKind::Ocf(_));
    (reload.uses_own_reload() && !can_reload).then(|| {
        format!("config/{set} cannot reload server {server}; add `reload` or `reload_signal` to the server's spec")
    })
}

#[cfg(test)]
mod tests {
    use leaseward_state::server::{HealthCheck, Probe};

    use super::*;

    #[test]
    fn only_a_zero_check_timeout_draws_a_warning() {
        let mut spec = ServerSpec::new(["app"]);
        assert_eq!(check_timeout_warning("web", &spec), None);
        for (timeout_ms, warns) in [(0, true), (100, false)] {
            let probe = Probe::Command { command: vec!["true".into()], context: None };
            spec.check = Some(HealthCheck { probe, interval_ms: 1_000, timeout_ms, misses: 3 });
            assert_eq!(check_timeout_warning("web", &spec).is_some(), warns);
        }
    }
}
