//! Entry points for the fuzz targets. Each returns whether a parser accepted the input, and panics only on a bug.

use std::ffi::{CString, OsString};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use leaseward_os::proc::{ProcessStat, tcp_sockets};
use leaseward_state::server::HttpTarget;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::address::frame;
use crate::address::link::Subnet;
use crate::doctor::program::parse_shebang;
use crate::hook::guard::GuardUpdate;
use crate::os::{cgroup, env_file, family};
use crate::resources::mount;
use crate::shim::entry;
use crate::shim::protocol::{COMMAND_FOLLOWS, Order, Reply, Request};
use crate::supervisor::probe;

const ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// Parses ARP and neighbour discovery messages.
pub fn packets(bytes: &[u8]) -> bool {
    let claims = [frame::arp_claim(bytes), frame::advertised_claim(bytes)];
    for (ip, mac) in claims.into_iter().flatten() {
        assert!(frame::announcements(mac, ip, false).iter().all(|sent| frame::holder(sent, ip) == Some(mac)));
    }
    let holders = ADDRESSES.map(|ip| frame::holder(bytes, ip));
    let heard = frame::heard_in_arp(bytes).or(frame::heard_in_discovery(bytes, ADDRESSES[1]));
    heard.is_some() || claims.iter().any(Option::is_some) || holders.iter().any(Option::is_some)
}

/// Returns valid input for [`packets`].
pub fn packet_seeds() -> Vec<Vec<u8>> {
    ADDRESSES.into_iter().flat_map(|ip| frame::announcements(frame::Mac([2; 6]), ip, true)).collect()
}

/// Parses the kernel's tables of mounts, connections, processes and cgroups.
pub fn kernel_tables(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let fields = |bytes: &[u8]| ProcessStat::parse(bytes).map(|stat| ProcessStat { name: String::new(), ..stat });
    let stat = fields(bytes);
    assert!(stat.is_none() || stat == fields(&[&b"1 (a) Z 9 "[..], bytes].concat()), "a process name forges fields");
    mount::parse(bytes).is_ok()
        | stat.is_some()
        | family::parse_status(&text).is_some()
        | (tcp_sockets(&text).count() > 0)
        | cgroup::unified_path(&text).is_some()
}

/// Parses an `env_file`.
pub fn environment_file(text: &str) -> bool {
    let Ok(text) = leaseward_os::decode_text(text.as_bytes()) else { return false };
    let Ok(variables) = env_file::parse(&text) else { return false };
    for (name, value) in variables {
        assert!(!name.is_empty() && !name.contains(['=', '\0']) && !value.contains('\0'), "exec refuses {name:?}");
    }
    true
}

/// Parses a health check's URL, and the status line of its response.
pub fn probe_text(text: &str) -> bool {
    let url = HttpTarget::parse(text);
    if let Ok(HttpTarget { host, path, .. }) = &url {
        assert!(path.starts_with('/') && !format!("{host}{path}").contains(['\r', '\n', ' ']), "the request is split");
    }
    url.is_ok() | probe::status(text).is_some()
}

/// Parses a key of `machine.interfaces`.
pub fn subnet_text(text: &str) -> bool {
    let Some(subnet) = Subnet::parse(text, "eth0") else { return false };
    let network = text.split_once('/').and_then(|(network, _)| network.parse().ok());
    assert!(network.is_some_and(|ip| subnet.contains(ip)), "a subnet contains its own address");
    assert_ne!(ADDRESSES.map(|ip| subnet.contains(ip)), [true; 2], "a subnet has one address family");
    true
}

/// Parses the messages between an agent and a shim.
pub fn shim_messages(bytes: &[u8]) -> bool {
    round_trips::<Order>(bytes) | round_trips::<Request>(bytes) | round_trips::<Reply>(bytes)
}

fn round_trips<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> bool {
    let Ok(message) = serde_json::from_slice::<T>(bytes) else { return false };
    let written = serde_json::to_string(&message).expect("a parsed message serializes");
    let reparsed: T = serde_json::from_str(&written).expect("a serialized message parses");
    assert_eq!(serde_json::to_string(&reparsed).ok(), Some(written));
    true
}

/// Parses the arguments of a shim, separated by spaces.
pub fn shim_arguments(text: &str) -> bool {
    let Ok((_, command)) = entry::parse(text.split(' ').map(OsString::from).collect()) else { return false };
    let expected = text.split(' ').skip_while(|word| *word != COMMAND_FOLLOWS).skip(1);
    assert!(command.iter().map(CString::as_bytes).eq(expected.map(str::as_bytes)), "the command is altered");
    true
}

/// Parses the lines that an agent sends to a hook's timeout guard.
pub fn guard_updates(bytes: &[u8]) -> bool {
    let mut pending = bytes.to_vec();
    let update = GuardUpdate::take_last(&mut pending);
    assert_eq!(bytes.rsplit(|byte| *byte == b'\n').next(), Some(pending.as_slice()), "only a partial line remains");
    matches!(update, Ok(Some(_)))
}

/// Parses an `fstab` and a script's `#!` line.
pub fn doctor_files(text: &str) -> bool {
    let (mounts, programs) = (crate::os::fstab::parse(text), parse_shebang(text));
    assert!(
        mounts.iter().all(|entry| !entry.source.starts_with('#') || text.contains("\\043")),
        "a comment is a mount"
    );
    assert!(programs.iter().all(|program| !program.is_empty() && !program.contains([' ', '\t', '\n'])));
    !mounts.is_empty() || !programs.is_empty()
}
