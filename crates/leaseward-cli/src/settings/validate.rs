//! Checks that the values of the settings fit together. Each error names the key and the fix.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use leaseward_state::{Code, value};

use super::{Role, Settings};
use crate::output::diagnostic::Diagnostic;

/// Minimum of the snapshot and log retention thresholds, in bytes. Less could trigger a snapshot for every entry.
const STORAGE_BYTES_MIN: u64 = 1 << 20;

/// Minimum retention of unreferenced content: enough for a small publish on a slow disk.
const CONTENT_RETENTION_MIN: Duration = Duration::from_secs(30);

pub(super) fn validate(settings: &Settings) -> Result<(), Diagnostic> {
    let bad = |key: &str, reason: String, fix: &str| {
        Err(Diagnostic::new(Code::BadValue, format!("{key}: {reason}")).hint(fix.to_owned()))
    };
    if let Err(error) = leaseward::MachineName::new(settings.node.name.clone()) {
        return bad("node.name", error.to_string(), "set node.name to a plain name such as \"n1\"");
    }

    let ttl = settings.timing.lease_ttl.0;
    if ttl < Duration::from_millis(leaseward_state::limits::TTL_MS_MIN) {
        return Err(Diagnostic::new(
            Code::TtlOutOfRange,
            format!("timing.lease_ttl: {ttl:?} is below the minimum of 200 ms"),
        )
        .hint("raise it: on a busy machine such a short TTL lets healthy leases expire"));
    }
    let longest = Duration::from_millis(leaseward_state::limits::TTL_MS_MAX);
    if ttl > longest && settings.is_machine() {
        let reason = format!("timing.lease_ttl: {ttl:?} is above the maximum of {longest:?}");
        return Err(Diagnostic::new(Code::TtlOutOfRange, reason).hint("lower it"));
    }

    if settings.node.role == Role::Witness && settings.cluster.join.is_empty() {
        return bad(
            "cluster.join",
            "a witness cannot bootstrap a cluster".into(),
            "list at least one voter, as host:port",
        );
    }
    if settings.node.role == Role::Member && settings.cluster.join.is_empty() {
        return bad("cluster.join", "a member needs nodes to join".into(), "list at least one voter, as host:port");
    }

    if settings.node.role != Role::Member {
        if let Some(Err(error)) = settings.node.advertise.as_deref().map(value::host) {
            return bad("node.advertise", error.to_string(), "the ports come from node.listen and node.peer_listen");
        }
        if settings.peer_listen() == settings.node.listen && settings.node.listen.port() != 0 {
            return bad("node.listen", "peers would use the same port".into(), "set node.peer_listen to another port");
        }
    }
    let wildcard_ip = [settings.node.listen.ip(), settings.peer_listen().ip()].into_iter().find(IpAddr::is_unspecified);
    if let Some(ip) = wildcard_ip.filter(|_| settings.node.role != Role::Member && settings.node.advertise.is_none()) {
        let reason = format!("required because other nodes cannot connect to {ip}");
        return bad("node.advertise", reason, "set it to an address of this machine that other nodes can reach");
    }

    let is_remote = |address: &&String| {
        let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| !ip.is_loopback())
    };
    let own_files = [&settings.tls.ca, &settings.tls.cert, &settings.tls.key].map(Option::is_some);
    if own_files.contains(&true) && own_files.contains(&false) {
        return bad("tls", "ca, cert and key belong together".into(), "set all three, or none");
    }
    if settings.tls.cert.is_some() && !settings.tls.names.is_empty() {
        return bad("tls.names", "Leaseward does not issue tls.cert".into(), "put the names in that certificate");
    }

    if let Some(expected) = settings.cluster.bootstrap_expect {
        let listed = BTreeSet::from_iter(&settings.cluster.join).len();
        if expected < 2 || expected != listed {
            let reason =
                format!("is {expected}, but must be at least 2 and equal the {listed} addresses in cluster.join");
            return bad(
                "cluster.bootstrap_expect",
                reason,
                "list every founding node in cluster.join, this one included",
            );
        }
    }

    let allows_remote = settings.tls.plain || settings.expects_certificate() || settings.tls_files().cert.exists();
    if let Some(address) = settings.cluster.join.iter().find(is_remote).filter(|_| !allows_remote) {
        let reason = format!("{address} is another machine, and connections are not encrypted");
        return bad("tls.plain", reason, "enrol with `leaseward join`, or set it to true on a network that you trust");
    }
    if settings.tls.plain && settings.access.trust_local_users == Some(false) {
        let reason = "tls.plain trusts every client on the network, local users included".to_owned();
        return bad("access.trust_local_users", reason, "remove one of the two settings");
    }

    if settings.cluster.replace && settings.cluster.join.is_empty() {
        let reason = "requires cluster.join, or this node would bootstrap a new cluster".to_owned();
        return bad("cluster.replace", reason, "list another voter in cluster.join, as host:port");
    }

    let storage = &settings.storage;
    for (key, bytes) in
        [("snapshot_after_bytes", storage.snapshot_after_bytes), ("log_bytes_kept", storage.log_bytes_kept)]
    {
        if bytes < STORAGE_BYTES_MIN {
            let fix = format!("set storage.{key} to {STORAGE_BYTES_MIN} or more");
            return bad(&format!("storage.{key}"), format!("{bytes} bytes is smaller than one large log entry"), &fix);
        }
    }
    if storage.content_kept.0 < CONTENT_RETENTION_MIN {
        let reason = format!("{:?} is too short for a publish to finish", storage.content_kept.0);
        return bad("storage.content_kept", reason, "set it to \"30s\" or more; \"1h\" is usual");
    }

    for set in settings.machine.targets.keys() {
        if let Err(error) = leaseward::SetName::new(set.clone()) {
            return bad("machine.targets", error.to_string(), "use the config set's name as the key");
        }
    }

    settings.backup.validate()?;
    settings.validate_etcd(allows_remote)?;
    settings.validate_leasing()
}
