//! An agent's settings and their defaults.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use leaseward_state::{MachineName, SetName};
use leaseward_sync::format::secret::Keys;
use leaseward_sync::member::template::Filler;

use crate::content::Arrivals;
use crate::limits::TTL;
use crate::machine::readiness::Readiness;

/// The settings of an [`Agent`](crate::Agent). [`AgentConfig::new`] supplies the defaults.
#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// The machine's name in the cluster.
    pub machine: MachineName,
    /// Directory for the agent's persistent state.
    pub data: PathBuf,
    /// Directory for the sockets and death certificates of servers, preferably on a tmpfs. The path is at most 78 bytes
    /// long. Default: `run` under `data`.
    pub run_dir: PathBuf,
    /// Directory for server logs. Default: `log` under `data`.
    pub log_dir: PathBuf,
    /// Parent directory of the config sets that are not in `targets`, and whose policy names no directory. Default: `config` under `data`.
    pub config_dir: PathBuf,
    /// Target directories of individual config sets.
    pub targets: BTreeMap<SetName, PathBuf>,
    /// Directories that no config policy may name, contain or lie in, besides `data`, `run_dir` and `log_dir`.
    pub reserved_dirs: Vec<PathBuf>,
    /// Executable of the shim, the process that enforces a server's deadline.
    pub shim_exe: PathBuf,
    /// Leading arguments of `shim_exe`. Default: `shim`.
    pub shim_arguments: Vec<OsString>,
    /// Whether shims use real-time priority where permitted. Default: `true`.
    pub real_time: bool,
    /// The session's TTL. If the machine dies, its servers fail over after this time plus a grace period. Default: 3 s.
    pub ttl: Duration,
    /// Labels for placement.
    pub labels: BTreeMap<String, String>,
    /// Total weight of the servers that the machine can run. Default: `None`, unlimited.
    pub capacity: Option<u32>,
    /// Maximum concurrent server starts; 0 is unlimited. Default: the number of CPUs, at least 2.
    pub start_slots: u32,
    /// Whether the kernel drops the packets of floating addresses after their deadline (fence level F3). Default:
    /// `false`.
    pub network_fence: bool,
    /// The watchdog and its timeout (fence level F4). It resets the machine if a server is not released after its
    /// lease. The path `auto` selects a hardware watchdog, or else loads `softdog`. Default: `None`.
    pub watchdog: Option<(PathBuf, Duration)>,
    /// Interfaces for floating addresses, by subnet such as `10.0.0.0/24`. Other addresses are matched against the
    /// interfaces' own subnets.
    pub interfaces: BTreeMap<String, String>,
    /// The machine's address, without a port: for operators, fence hooks and the replicas of a service.
    pub address: String,
    /// Keys that decrypt config sets on this machine.
    pub keys: Keys,
    /// The program that renders templates. With `None`, they are rendered in the agent's process, where a template
    /// can exhaust memory or cause an abort.
    pub filler: Option<Filler>,
    /// The readiness state reported to load balancers.
    pub readiness: Arc<Readiness>,
    /// How long a stopping agent keeps renewing its servers while config sync and timers finish. The caller should wait
    /// a little longer than this. Default: 4 s.
    pub renewed_while_stopping: Duration,
    /// The blob store of a voter in this process, if any. The agent does not fetch blobs that the voter has or is
    /// receiving.
    pub blobs: Option<Arrivals>,
}

impl AgentConfig {
    /// Returns the default settings, with all directories under `data`.
    #[must_use]
    pub fn new(machine: MachineName, data: impl Into<PathBuf>, shim_exe: impl Into<PathBuf>) -> Self {
        let data = data.into();
        let readiness = Readiness::new(Vec::new(), false, &data);
        Self {
            machine,
            run_dir: data.join("run"),
            log_dir: data.join("log"),
            config_dir: data.join("config"),
            data,
            targets: BTreeMap::new(),
            reserved_dirs: Vec::new(),
            shim_exe: shim_exe.into(),
            shim_arguments: vec!["shim".into()],
            real_time: true,
            ttl: TTL,
            labels: BTreeMap::new(),
            capacity: None,
            start_slots: start_slots(),
            network_fence: false,
            watchdog: None,
            interfaces: BTreeMap::new(),
            address: String::new(),
            keys: Keys::default(),
            filler: None,
            readiness,
            renewed_while_stopping: RENEWED_WHILE_STOPPING,
            blobs: None,
        }
    }
}

/// Returns the default limit on concurrent starts: a machine can run more servers than it can start at once.
fn start_slots() -> u32 {
    let processors = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
    u32::try_from(processors).unwrap_or(u32::MAX).max(2)
}

/// The usual [`AgentConfig::renewed_while_stopping`]: the command line waits 5 s for an agent.
const RENEWED_WHILE_STOPPING: Duration = Duration::from_secs(4);
