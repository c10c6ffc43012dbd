//! Collects the nodes that a restore or a recovery must query, and the credentials for that.

use std::collections::BTreeMap;
use std::path::Path;

use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::tls::{ClientTls, Tls, TlsFiles};
use leaseward_raft::{Peers, former_peers};
use leaseward_state::tls::TlsMode;
use leaseward_state::{State, value};

/// Adds the nodes that the data directory's agent and the `state` know to `names`, the stopped node's own list. Blocks.
pub(super) fn collect(cluster: u128, state: &State, data: &Path, mut names: BTreeMap<String, String>) -> Peers {
    // After an earlier recovery, the node's own list may still be empty.
    for (address, name) in former_peers(data) {
        names.entry(address).or_insert(name);
    }

    // A backup has the hosts of the enrolled nodes, but not their ports.
    let nodes = state
        .enrolments()
        .filter(|enrolment| !enrolment.revoked && enrolment.subject.role.is_node())
        .map(|enrolment| &enrolment.subject.name);
    for (name, machine) in nodes.filter_map(|name| Some((name, state.machine(name)?))) {
        let host = &machine.profile.address;
        let address = match host.parse() {
            Ok(ip) => std::net::SocketAddr::new(ip, value::PEER_PORT).to_string(),
            Err(_) => format!("{host}:{}", value::PEER_PORT),
        };
        if names.values().all(|known| known != name.as_str()) {
            names.entry(address).or_insert_with(|| name.to_string());
        }
    }

    // The agent's address book has `cluster.join` on its first line, and then one node on each.
    let book = std::fs::read_to_string(data.join("agent/nodes")).unwrap_or_default();
    for address in book.split(['\n', ',']).filter(|address| !address.is_empty()) {
        names.entry(address.to_owned()).or_insert_with_key(|address| format!("the node at {address}"));
    }

    // Without a certificate, the handshake still shows whether a node of this cluster runs. No request holds a secret.
    let (trust, credentials) = (&state.tls().trust, Tls::open(TlsFiles::in_dir(data.join("tls")), false).ok());
    let connectors = [
        credentials.filter(|credentials| credentials.credentials().is_some()).map(Connector::Machine),
        (trust.current.is_none() || trust.mode != TlsMode::Require).then(|| Transport::PlainAnywhere.into()),
        trust.current.as_ref().map(|ca| Connector::Program(ClientTls::pinned(ca.id), None)),
    ];
    Peers { cluster, connectors: connectors.into_iter().flatten().collect(), names }
}
