//! A node's TOML settings file. Every key has a default, and unknown keys are rejected with a suggestion. Servers and
//! config sets are cluster objects, not settings.
//!
//! Invariants:
//! - `Settings::default()` is a working configuration.
//! - All validation goes through [`Settings::parse`], whose errors name the key and the fix.

pub(crate) mod agent;
mod backup;
pub(crate) mod etcd;
pub(crate) mod file;
pub(crate) mod leasing;
mod log;
mod validate;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_http::model::number;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::tls::TlsFiles;
use leaseward_raft::{Backend, Start, Timing, VotingEligibility};
use leaseward_state::{Code, value};
use serde::Deserialize;

use crate::output::diagnostic::Diagnostic;

pub(crate) use leaseward_state::value::with_port;

pub(crate) use self::log::{Format, Log};

/// The settings of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settings {
    pub(crate) node: Node,
    pub(crate) cluster: Cluster,
    pub(crate) timing: TimingSettings,
    pub(crate) leasing: leasing::Leasing,
    pub(crate) machine: Machine,
    pub(crate) tls: Tls,
    pub(crate) access: Access,
    pub(crate) etcd: etcd::Etcd,
    pub(crate) log: Log,
    pub(crate) storage: Storage,
    pub(crate) backup: backup::Backup,
}

/// The default of `timing.lease_ttl` with the `wan` profile. Renewals may then fail for 8 s, which covers its election
/// between voters that are 500 ms apart.
const WAN_LEASE_TTL: Duration = Duration::from_secs(20);

/// Default data directory. Only one agent per machine can use it.
const DATA: &str = "/var/lib/leaseward";

/// The socket on which the local agent serves root and its own user.
pub(crate) const SOCKET: &str = "/run/leaseward/agent.sock";

/// The settings file of the packaged unit.
pub(crate) const UNIT_CONFIG: &str = "/etc/leaseward/leaseward.toml";

/// This node.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Node {
    /// The name of the node and its machine. Default: the host name at the first start.
    pub(crate) name: String,
    /// The node's role. A member has no API.
    pub(crate) role: Role,
    /// For the HTTP API and the web console.
    #[serde(deserialize_with = "crate::value::api_listen")]
    pub(crate) listen: SocketAddr,
    /// For other nodes, agents and Rust clients. Default: the API's port plus one.
    #[serde(deserialize_with = "crate::value::peer_listen")]
    pub(crate) peer_listen: Option<SocketAddr>,
    /// The host, without a port, at which others reach this node. Required if it listens on `0.0.0.0` or `::`. Default:
    /// the listen address.
    pub(crate) advertise: Option<String>,
    /// Unix socket that serves the API to root and the agent's user; `""` disables it. Default:
    /// `/run/leaseward/agent.sock` for root with the default `data`.
    #[serde(deserialize_with = "crate::value::optional_path")]
    pub(crate) socket: Option<PathBuf>,
    /// Data directory.
    #[serde(deserialize_with = "crate::value::path")]
    pub(crate) data: PathBuf,
}

impl Default for Node {
    fn default() -> Self {
        Self {
            name: host_name(),
            role: Role::Voter,
            listen: SocketAddr::from(([127, 0, 0, 1], 7420)),
            peer_listen: None,
            advertise: None,
            socket: None,
            data: PathBuf::from(DATA),
        }
    }
}

/// A node's role in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    /// Stores the log and votes, or stands by to keep the voter count odd.
    Voter,
    /// Stores the log and votes, but avoids leading. Runs no servers.
    Witness,
    /// Runs servers and syncs config sets.
    Member,
}

/// The cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Cluster {
    /// Peer addresses to join; required for witnesses and members. A new voter without any creates a cluster.
    #[serde(deserialize_with = "crate::value::peers")]
    pub(crate) join: Vec<String>,
    /// Replace the voter of the same name, whose disk is lost. Requires `join`.
    pub(crate) replace: bool,
    /// Form one cluster from the nodes in `join`. Must equal their number, at least 2. Implies `replace`.
    pub(crate) bootstrap_expect: Option<usize>,
}

/// Timeouts.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct TimingSettings {
    /// Raft timing.
    pub(crate) profile: Profile,
    /// TTL of the machine's session; at least 200 ms. Default: `3s`; `20s` with `wan`; `30s` on PostgreSQL.
    pub(crate) lease_ttl: DurationSetting,
}

impl Default for TimingSettings {
    fn default() -> Self {
        Self { profile: Profile::Default, lease_ttl: DurationSetting(Duration::from_secs(3)) }
    }
}

/// A set of timings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Profile {
    /// For most networks. Its timeouts grow with the measured round trip.
    Default,
    /// For machines next to each other.
    Fast,
    /// For machines next to each other that never stall.
    Fastest,
    /// For links that often stall for seconds.
    Wan,
}

/// Settings for running servers and syncing config sets.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Machine {
    /// Run servers and hold config sets. Ignored on a witness.
    pub(crate) enabled: bool,
    /// The first labels of this machine, for placement and config sets. Later, only `machine label` changes them.
    pub(crate) labels: BTreeMap<String, String>,
    /// Total weight of the servers that the machine can run. Default: unlimited.
    pub(crate) capacity: Option<u32>,
    /// Servers that may start at once; 0 is unlimited. Default: one per CPU, at least 2.
    pub(crate) start_slots: Option<u32>,
    /// Drop the packets of expired floating addresses with nftables (fence level F3).
    pub(crate) network_fence: bool,
    /// Resets the machine if a server is not released after its lease (fence level F4): `"auto"` for a hardware
    /// watchdog or else `softdog`, or a device.
    #[serde(deserialize_with = "crate::value::optional_path")]
    pub(crate) watchdog: Option<PathBuf>,
    /// Timeout of the watchdog. A failover by watchdog waits twice as long, plus 1 s.
    pub(crate) watchdog_timeout: DurationSetting,
    /// Interfaces for floating addresses, by subnet: `{ "10.0.0.0/24" = "eth0" }`.
    pub(crate) interfaces: BTreeMap<String, String>,
    /// Gateways to probe, by interface: `{ eth1 = "10.1.0.1" }`.
    pub(crate) gateways: BTreeMap<String, std::net::IpAddr>,
    /// Sockets and termination proofs of servers. Default: `agent/run` in `node.data`.
    #[serde(deserialize_with = "crate::value::optional_path")]
    pub(crate) run_dir: Option<PathBuf>,
    /// Parent directory of config sets whose policy names no `directory`. Default: `agent/config` in `node.data`.
    #[serde(deserialize_with = "crate::value::optional_path")]
    pub(crate) config_dir: Option<PathBuf>,
    /// Directories of individual sets, whatever their policies say: `{ app = "/etc/app" }`.
    #[serde(deserialize_with = "crate::value::named_paths")]
    pub(crate) targets: BTreeMap<String, PathBuf>,
    /// Give shims real-time priority where permitted.
    pub(crate) real_time: bool,
    /// Key files of encrypted sets, with mode 600.
    #[serde(deserialize_with = "crate::value::paths")]
    pub(crate) keys: Vec<PathBuf>,
    /// For load balancers: HAProxy's agent check and `GET /readyz`.
    #[serde(deserialize_with = "crate::value::listen_with_port")]
    pub(crate) readiness: Option<SocketAddr>,
    /// Ports whose connections a drain waits for.
    pub(crate) session_ports: Vec<u16>,
}

impl Default for Machine {
    fn default() -> Self {
        Self {
            enabled: true,
            labels: BTreeMap::new(),
            capacity: None,
            start_slots: None,
            network_fence: false,
            watchdog: None,
            watchdog_timeout: DurationSetting(Duration::from_secs(10)),
            interfaces: BTreeMap::new(),
            gateways: BTreeMap::new(),
            run_dir: None,
            config_dir: None,
            targets: BTreeMap::new(),
            real_time: true,
            keys: Vec::new(),
            readiness: None,
            session_ports: Vec::new(),
        }
    }
}

/// Encryption.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Tls {
    /// Allow unencrypted connections beyond loopback, on a trusted network. No effect once the cluster requires TLS.
    pub(crate) plain: bool,
    /// The machine's credentials. If set, the agent needs a certificate to start. Default: `tls` in `node.data`.
    #[serde(deserialize_with = "crate::value::optional_path")]
    pub(crate) dir: Option<PathBuf>,
    /// Trusted CAs, if you issue the certificates. Set `ca`, `cert` and `key` together.
    #[serde(deserialize_with = "crate::value::optional_path")]
    pub(crate) ca: Option<PathBuf>,
    /// The machine's certificate, followed by its chain.
    #[serde(deserialize_with = "crate::value::optional_path")]
    pub(crate) cert: Option<PathBuf>,
    /// The private key of `cert`.
    #[serde(deserialize_with = "crate::value::optional_path")]
    pub(crate) key: Option<PathBuf>,
    /// Further host names and IP addresses for a node's certificate, such as a load balancer's. Not with `cert`.
    #[serde(deserialize_with = "crate::value::hosts")]
    pub(crate) names: Vec<String>,
}

/// Who may send requests without an access token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Access {
    /// On a voter that accepts plaintext, give every local user root's access. Cannot be false with `tls.plain`.
    /// Default: only with `tls.plain`.
    pub(crate) trust_local_users: Option<bool>,
}

/// What a voter keeps on its disk.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Storage {
    /// Log bytes that trigger a snapshot, or half the last snapshot's size if that is more. At least 1 MiB.
    #[serde(deserialize_with = "number::size")]
    pub(crate) snapshot_after_bytes: u64,
    /// Log retained behind a snapshot for lagging nodes; up to four times as much during a snapshot transfer. At least
    /// 1 MiB.
    #[serde(deserialize_with = "number::size")]
    pub(crate) log_bytes_kept: u64,
    /// Retention of unreferenced config content; a publish must finish within it. At least 30 s.
    pub(crate) content_kept: DurationSetting,
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            snapshot_after_bytes: leaseward_raft::limits::SNAPSHOT_AFTER_BYTES,
            log_bytes_kept: leaseward_raft::limits::LOG_BYTES_KEPT,
            content_kept: DurationSetting(leaseward_core::internal::limits::BLOB_PIN_DURATION),
        }
    }
}

/// A duration that deserializes from a string such as `3s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DurationSetting(pub(crate) Duration);

impl<'de> Deserialize<'de> for DurationSetting {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        value::duration(&number::text(from)?).map(Self).map_err(serde::de::Error::custom)
    }
}

impl Settings {
    /// Returns the names of the sections that differ.
    pub(crate) fn differing_sections(&self, other: &Self) -> Vec<&'static str> {
        let sections = [
            ("node", self.node != other.node),
            ("cluster", self.cluster != other.cluster),
            ("timing", self.timing != other.timing),
            ("leasing", self.leasing != other.leasing),
            ("machine", self.machine != other.machine),
            ("tls", self.tls != other.tls),
            ("access", self.access != other.access),
            ("etcd", self.etcd != other.etcd),
            ("log", self.log != other.log),
            ("storage", self.storage != other.storage),
            ("backup", self.backup != other.backup),
        ];
        sections.into_iter().filter(|(_, is)| *is).map(|(name, _)| name).collect()
    }

    /// Reads a settings file.
    pub(crate) fn read(path: &Path) -> Result<Self, Diagnostic> {
        Self::read_strictly(path).or_else(|error| {
            let text = leaseward_os::read_text(path).unwrap_or_default();
            let Some(settings) = file::tolerate(&text) else { return Err(error) };
            crate::output::printer::note!("warning: {}", error.message());
            Ok(settings)
        })
    }

    /// As [`Settings::read`], but also refuses the mistakes with which an agent still starts.
    pub(crate) fn read_strictly(path: &Path) -> Result<Self, Diagnostic> {
        let text = leaseward_os::read_text(path).map_err(|error| {
            Diagnostic::new(Code::LocalFile, format!("cannot read {}: {error}", path.display()))
                .hint("create the file, or specify another one with --config")
        })?;
        Self::parse(&text, &path.display().to_string())
    }

    /// Parses settings from `text`. Omitted keys get their defaults.
    pub(crate) fn parse(text: &str, origin: &str) -> Result<Self, Diagnostic> {
        let settings = Self::decode(text, origin)?;
        validate::validate(&settings).map(|()| settings).map_err(|error| file::locate(text, origin, error))
    }

    /// As [`Settings::parse`], without checking that the values fit together.
    pub(crate) fn decode(text: &str, origin: &str) -> Result<Self, Diagnostic> {
        let mut settings: Self = file::parse(text, origin, "docs/reference/settings.md lists every key")?;
        let table: toml::Table = toml::from_str(text).unwrap_or_default();
        let has = |section: &str, key: &str| table.get(section).is_some_and(|keys| keys.get(key).is_some());
        if settings.leasing.backend == Backend::Postgres && !has("timing", "lease_ttl") {
            settings.timing.lease_ttl.0 = leasing::LEASE_TTL;
        } else if settings.timing.profile == Profile::Wan && !has("timing", "lease_ttl") {
            settings.timing.lease_ttl.0 = WAN_LEASE_TTL;
        }
        // Specs and certificates name the machine, so a new host name must not rename it.
        if !has("node", "name")
            && let Some(name) = leaseward_core::internal::saved_machine_name(&settings.agent_dir())
        {
            settings.node.name = name.to_string();
        }
        Ok(settings)
    }

    /// Where this node listens for peers.
    pub(crate) fn peer_listen(&self) -> SocketAddr {
        self.node.peer_listen.unwrap_or_else(|| {
            let mut address = self.node.listen;
            address.set_port(address.port().saturating_add(1));
            address
        })
    }

    /// Returns the path of the local API socket, if it is enabled.
    pub(crate) fn socket(&self) -> Option<PathBuf> {
        match &self.node.socket {
            Some(path) => Some(path.clone()).filter(|path| !path.is_empty()),
            // Other agents of this machine, such as those of a test, leave the well-known place alone.
            None => {
                let is_system_node = rustix::process::geteuid().is_root() && self.node.data == Path::new(DATA);
                is_system_node.then(|| PathBuf::from(SOCKET))
            }
        }
    }

    /// How the replica of this node runs.
    pub(crate) fn replica(&self) -> (leaseward_raft::Settings, Start) {
        let listen = self.peer_listen();
        let mut settings = leaseward_raft::Settings::new(self.node.name.clone(), &self.node.data, listen);
        if let Some(advertise) = &self.node.advertise {
            settings.advertise = with_port(advertise.trim(), listen.port());
        }
        settings.api_address = match &self.node.advertise {
            Some(advertise) => with_port(advertise.trim(), self.node.listen.port()),
            None => self.node.listen.to_string(),
        };
        if self.node.role == Role::Witness {
            settings.standing = VotingEligibility::Witness;
        }
        settings.timing = self.timing.profile.timing();
        settings.snapshot_after_bytes = self.storage.snapshot_after_bytes;
        settings.log_bytes_kept = self.storage.log_bytes_kept;
        settings.transport = self.transport();
        let start = if self.cluster.join.is_empty() {
            Start::Bootstrap
        } else {
            // Nodes from one template have no place for a setting that only a reinstalled one needs.
            let replace = self.cluster.replace || self.cluster.bootstrap_expect.is_some();
            Start::Join { addresses: self.cluster.join.clone(), replace }
        };
        (settings, start)
    }

    /// Returns the directory of the machine's part.
    pub(crate) fn agent_dir(&self) -> PathBuf {
        self.node.data.join("agent")
    }

    /// Whether this node runs servers and keeps config sets.
    pub(crate) fn is_machine(&self) -> bool {
        self.machine.enabled && self.node.role != Role::Witness
    }

    /// Where this machine's TLS credentials are, or would be.
    pub(crate) fn tls_files(&self) -> TlsFiles {
        let mut files = TlsFiles::in_dir(self.tls.dir.clone().unwrap_or_else(|| self.node.data.join("tls")));
        if let Tls { ca: Some(ca), cert: Some(cert), key: Some(key), .. } = self.tls.clone() {
            (files.ca, files.cert, files.key) = (ca, cert, key);
        }
        files
    }

    /// Whether the agent must not start without a certificate.
    pub(crate) fn expects_certificate(&self) -> bool {
        self.tls.dir.is_some() || self.tls.cert.is_some()
    }

    /// Whether unencrypted connections may leave the machine.
    pub(crate) fn transport(&self) -> Transport {
        if self.tls.plain { Transport::PlainAnywhere } else { Transport::PlainLoopback }
    }
}

impl Profile {
    fn timing(self) -> Timing {
        match self {
            Self::Default => Timing::default(),
            Self::Fast => Timing::fast(),
            Self::Fastest => Timing::fastest(),
            Self::Wan => Timing::wan(),
        }
    }
}

fn host_name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    if leaseward::MachineName::new(name.clone()).is_ok() { name } else { "node".into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_file_matches_the_defaults() {
        let text = include_str!("../../../config/leaseward.toml");
        let mut shown = Settings::parse(text, "config/leaseward.toml").expect("it parses");
        shown.node.name = Settings::default().node.name;
        assert_eq!(shown, Settings::default());
    }

    #[test]
    fn unknown_key_is_refused_with_a_suggestion() {
        let refused = Settings::parse("[node]\nlsten = \"127.0.0.1:1\"\n", "x.toml").expect_err("refused");
        assert_eq!(refused.code, "LW0103");
        assert!(refused.to_string().contains("did you mean `listen`"), "{refused}");
        assert!(refused.to_string().contains("x.toml: line 2"), "{refused}");
    }

    #[test]
    fn storage_settings_apply_and_have_minimums() {
        let valid = "[storage]\nsnapshot_after_bytes = 2097152\nlog_bytes_kept = 1048576\ncontent_kept = \"30s\"\n";
        let (replica, _) = Settings::parse(valid, "x.toml").expect("it parses").replica();
        assert_eq!((replica.snapshot_after_bytes, replica.log_bytes_kept), (2 << 20, 1 << 20));
        for (low, key) in [
            ("snapshot_after_bytes = 1048575", "storage.snapshot_after_bytes"),
            ("log_bytes_kept = 0", "storage.log_bytes_kept"),
            ("content_kept = \"29s\"", "storage.content_kept"),
        ] {
            let refused = Settings::parse(&format!("[storage]\n{low}\n"), "x.toml").expect_err("refused");
            assert_eq!(refused.code, "LW0104");
            assert!(refused.to_string().contains(key), "{refused}");
        }
    }

    #[test]
    fn wan_profile_lengthens_only_the_default_ttl() {
        for (line, seconds) in [("", 20), ("lease_ttl = '3s'", 3)] {
            let settings = Settings::parse(&format!("[timing]\nprofile = 'wan'\n{line}"), "x.toml").unwrap();
            assert_eq!(settings.timing.lease_ttl.0, Duration::from_secs(seconds));
        }
    }

    #[test]
    fn ttl_below_the_minimum_is_refused() {
        let refused = Settings::parse("[timing]\nlease_ttl = \"100ms\"\n", "x.toml").expect_err("refused");
        assert_eq!(refused.code, "LW0102");
    }
}
