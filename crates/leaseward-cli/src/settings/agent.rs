//! Builds the machine agent's configuration from the settings.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;

use leaseward::agent::readiness::Readiness;
use leaseward::{AgentConfig, MachineName, SetName};
use leaseward_raft::net::last_known;
use leaseward_state::Code;
use leaseward_sync::format::secret::{Key, Keys};
use leaseward_sync::member::template::Filler;

use crate::output::diagnostic::Diagnostic;
use crate::settings::{Role, Settings};

/// How long a start waits for DNS, if it has no saved address.
const RESOLVE_TIMEOUT: Duration = Duration::from_millis(300);

pub(crate) fn agent_config(settings: &Settings) -> Result<AgentConfig, Diagnostic> {
    let name = MachineName::new(settings.node.name.clone())
        .map_err(|error| Diagnostic::new(Code::Invalid, format!("node.name: {error}")))?;
    let shim = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("leaseward"));
    let mut config = AgentConfig::new(name, settings.agent_dir(), shim);
    config.filler = Some(Filler::this_program());
    config.reserved_dirs = vec![settings.node.data.clone(), settings.tls_files().dir];

    if let Some(dir) = &settings.machine.run_dir {
        config.run_dir.clone_from(dir);
    }
    if let Some(dir) = &settings.machine.config_dir {
        config.config_dir.clone_from(dir);
    }
    for (set, path) in &settings.machine.targets {
        let set = SetName::new(set.clone()).map_err(|error| Diagnostic::new(Code::Invalid, error.to_string()))?;
        config.targets.insert(set, path.clone());
    }

    let keys = settings.machine.keys.iter().map(|path| Key::read(path)).collect::<Result<Vec<_>, _>>();
    config.keys = Keys::new(keys.map_err(|error| Diagnostic::new(error.code(), error.to_string()))?);
    let has_readiness = settings.machine.readiness.is_some();
    config.readiness = Readiness::new(settings.machine.session_ports.clone(), has_readiness, &config.data);

    config.real_time = settings.machine.real_time;
    config.ttl = settings.timing.lease_ttl.0;
    config.labels.clone_from(&settings.machine.labels);
    config.interfaces.clone_from(&settings.machine.interfaces);
    config.network_fence = settings.machine.network_fence;
    let timeout = settings.machine.watchdog_timeout.0;
    config.watchdog = settings.machine.watchdog.clone().map(|device| (device, timeout));
    config.capacity = settings.machine.capacity;
    config.start_slots = settings.machine.start_slots.unwrap_or(config.start_slots);
    config.address = machine_address(settings);
    Ok(config)
}

/// Returns the host name or IP address at which other machines reach this one.
fn machine_address(settings: &Settings) -> String {
    let listen = settings.node.listen.ip();
    // A member listens nowhere, so it usually has the default, which is a loopback address.
    let is_unknown = settings.node.role == Role::Member && (listen.is_loopback() || listen.is_unspecified());
    let detected = || {
        is_unknown
            .then(|| source_address(settings.cluster.join.first().and_then(|peer| resolve_with_timeout(peer)), &[]))
            .flatten()
    };
    settings.node.advertise.clone().unwrap_or_else(|| detected().unwrap_or(listen).to_string())
}

/// Returns the source address of the route to `peer`, or else of the first route. It passes over each route whose source
/// is `floating`. No packet is sent.
pub(crate) fn own_address(peer: Option<&str>, floating: &[IpAddr]) -> Option<IpAddr> {
    source_address(peer.and_then(|peer| peer.to_socket_addrs().ok()).into_iter().flatten(), floating)
}

/// Resolves a name without waiting for a silent DNS server, because the servers' leases run out meanwhile.
fn resolve_with_timeout(peer: &str) -> Option<SocketAddr> {
    last_known(peer).or_else(|| {
        let ((found, result), peer) = (mpsc::channel(), peer.to_owned());
        let lookup = move || found.send(peer.to_socket_addrs().ok().and_then(|mut all| all.next()));
        std::thread::Builder::new().spawn(lookup).ok()?;
        result.recv_timeout(RESOLVE_TIMEOUT).ok()?
    })
}

fn source_address(peers: impl IntoIterator<Item = SocketAddr>, floating: &[IpAddr]) -> Option<IpAddr> {
    let table = fs::read_to_string("/proc/net/route").unwrap_or_default();
    let routed = route_targets(&table);
    peers.into_iter().chain(routed).find_map(|to| {
        let any = if to.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        let own = socket.connect(to).and_then(|()| socket.local_addr()).ok()?.ip();
        (!floating.contains(&own)).then_some(own)
    })
}

/// Returns an address on each route of the kernel's IPv4 table.
pub(crate) fn route_targets(table: &str) -> impl Iterator<Item = SocketAddr> {
    table.lines().filter_map(|line| {
        let field = |at| u32::from_str_radix(line.split_whitespace().nth(at)?, 16).ok().map(u32::from_be);
        let (network, gateway) = (field(1)?, field(2)?);
        Some(SocketAddr::from((Ipv4Addr::from_bits(if gateway == 0 { network | 1 } else { gateway }), 7421)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floating_address_is_not_the_machines_own() {
        let (peer, source) = (Some("127.0.0.1:7421"), IpAddr::from(Ipv4Addr::LOCALHOST));
        assert_eq!(own_address(peer, &[]), Some(source));
        assert_ne!(own_address(peer, &[source]), Some(source));
    }
}
