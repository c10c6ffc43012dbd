//! The part of a server spec that the importers write, and the names of servers and machines.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Serialize, Serializer};

use crate::limits::SERVER_NAME_BYTES_MAX;

/// A server spec. `docs/reference/server-spec.md` describes the keys.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Server {
    /// The name is that of the file.
    #[serde(skip)]
    pub(crate) name: String,
    #[serde(skip)]
    pub(crate) todo: Vec<String>,
    pub(crate) command: Option<Vec<String>>,
    pub(crate) unit: Option<String>,
    pub(crate) user: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) per_machine: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) candidates: Vec<String>,
    pub(crate) with: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) after: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) anti_affinity: Vec<String>,
    pub(crate) priority: Option<i32>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) preemptible: bool,
    pub(crate) failback: Option<String>,
    pub(crate) requires_fence: Option<&'static str>,
    pub(crate) grace: Option<Millis>,
    pub(crate) start_timeout: Option<Millis>,
    pub(crate) stop_grace: Option<Millis>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) vips: Vec<Vip>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) routes: Vec<Route>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) mounts: Vec<Mount>,
    pub(crate) ocf: Option<Ocf>,
    pub(crate) check: Option<Check>,
    pub(crate) standby_check: Option<MachineCheck>,
    pub(crate) preference_check: Option<MachineCheck>,
    pub(crate) restart: Option<Restart>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) hooks: BTreeMap<&'static str, Hook>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Vip {
    pub(crate) ip: Cidr,
    pub(crate) interface: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Route {
    pub(crate) to: Cidr,
    pub(crate) via: Option<IpAddr>,
    pub(crate) interface: Option<String>,
    pub(crate) source: Option<IpAddr>,
    pub(crate) table: Option<u32>,
    pub(crate) metric: Option<u32>,
}

/// An address, written with the length of its prefix if it has one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Cidr {
    pub(crate) ip: IpAddr,
    pub(crate) prefix: Option<u8>,
}

impl Serialize for Cidr {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.prefix {
            Some(prefix) => to.collect_str(&format_args!("{}/{prefix}", self.ip)),
            None => to.collect_str(&self.ip),
        }
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Mount {
    pub(crate) device: String,
    pub(crate) at: String,
    #[serde(rename = "type")]
    pub(crate) kind: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) options: Vec<String>,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Ocf {
    pub(crate) agent: String,
    pub(crate) monitor_interval: Option<Millis>,
    pub(crate) monitor_timeout: Option<Millis>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) params: BTreeMap<String, String>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Check {
    #[serde(rename = "type")]
    pub(crate) kind: &'static str,
    pub(crate) command: Vec<String>,
    pub(crate) context: Option<&'static str>,
    pub(crate) interval: Millis,
    pub(crate) timeout: Millis,
    pub(crate) misses: u64,
}

/// A `standby_check` or a `preference_check`.
#[derive(Debug, Serialize)]
pub(crate) struct MachineCheck {
    pub(crate) command: Vec<String>,
    pub(crate) user: Option<String>,
    pub(crate) interval: Millis,
    pub(crate) timeout: Millis,
    pub(crate) rise: u64,
    pub(crate) fall: u64,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Restart {
    pub(crate) in_place: Option<u32>,
    pub(crate) per: Option<Millis>,
    pub(crate) cluster_per: Option<Millis>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Hook {
    pub(crate) command: Vec<String>,
    pub(crate) user: Option<String>,
}

/// A duration in milliseconds, written as `5s` or `1500ms`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Millis(pub(crate) u64);

impl std::fmt::Display for Millis {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.0.is_multiple_of(1000) { write!(f, "{}s", self.0 / 1000) } else { write!(f, "{}ms", self.0) }
    }
}

impl Serialize for Millis {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

const TODO_HEADER: &str =
    "# This spec is unsafe as it stands. Do each item, then delete `todo`; until then it cannot be applied.";

impl Server {
    pub(crate) fn to_toml(&self) -> String {
        let keys = toml::to_string(self).expect("TOML has every type of a spec");
        if self.todo.is_empty() {
            return keys;
        }
        let items: String = self.todo.iter().map(|item| format!("  {},\n", toml::Value::from(item.as_str()))).collect();
        format!("{TODO_HEADER}\ntodo = [\n{items}]\n\n{keys}")
    }
}

/// Parses an address that can float.
pub(crate) fn floating_ip(text: &str) -> Option<IpAddr> {
    let is_usable = |ip: &IpAddr| !(ip.is_unspecified() || ip.is_multicast() || ip.is_ipv6() && ip.is_loopback());
    text.parse().ok().filter(is_usable)
}

/// Returns whether Linux allows this name for a network interface.
pub(crate) fn is_interface(name: &str) -> bool {
    const NAME_BYTES_MAX: usize = 15;
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/')
}

/// Returns a valid name of at most `max` bytes. It is also a safe file name, and no command mistakes it for an option.
pub(crate) fn valid_name(text: &str, max: usize) -> String {
    let valid = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '-' };
    let name: String = text.chars().map(valid).skip_while(|c| ".-".contains(*c)).take(max).collect();
    if name.is_empty() { "unnamed".to_owned() } else { name }
}

/// The names of the servers so far.
#[derive(Default)]
pub(crate) struct Names(BTreeSet<String>);

impl Names {
    /// Returns an unused name that is as close to `preferred` as possible.
    pub(crate) fn claim(&mut self, preferred: &str) -> String {
        let preferred = valid_name(preferred, SERVER_NAME_BYTES_MAX);
        let plain = preferred.replace('.', "-");
        let numbered = (2..).map(|number| format!("{plain}-{number}"));
        let mut choices = [preferred, plain.clone()].into_iter().chain(numbered);
        let name = choices.find(|name| self.is_free(name)).expect("the numbers do not end");
        self.0.insert(name.to_ascii_lowercase());
        name
    }

    /// A per-machine server owns the names that begin with its own and a dot. Case is ignored, because the folder may
    /// be checked out on a file system that ignores it.
    fn is_free(&self, name: &str) -> bool {
        let name = name.to_ascii_lowercase();
        let below = format!("{name}.");
        let owns_other = self.0.range(below.clone()..).next().is_some_and(|other| other.starts_with(&below));
        let is_owned = name.match_indices('.').any(|(at, _)| self.0.contains(&name[..at]));
        !self.0.contains(&name) && !owns_other && !is_owned
    }
}
