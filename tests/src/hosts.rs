//! A test cluster on separate hosts. Each host has its own addresses, mounts, link to a switch, and one agent that
//! votes and runs servers. Clients run on a host without an agent.
//!
//! The `leaseward` binary is started as an operator would start it. A host fault affects everything on that host.
//! Dropping the cluster cleans up, however the test ended. Requires root, and reports when it is missing.
//!
//! Hosts share one kernel. They also share the boot clock, wall clock and disk unless given their own.

pub mod clock;
pub mod connect_probe;
pub mod database;
pub mod delay;
pub mod disk;
pub(crate) mod dns;
pub mod filter;
mod log_pipe;
pub mod monitor;
pub mod network;
pub mod outage;
pub mod probe;
mod publish;
pub mod service;
pub mod watch;

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use leaseward_test_support::left_out;
use reqwest::StatusCode;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::{Wait, binary, end_child, is_root, print_logs_of, signal};
use clock::WallClock;
use database::Database;
use disk::Disk;
use dns::Dns;
use network::Network;
use outage::Timing;
use probe::Probe;

/// The hosts with an agent, best candidate first.
pub const HOSTS: [&str; 3] = ["h1", "h2", "h3"];

/// All possible hosts, for a test that needs more than [`HOSTS`].
pub const HOSTS_MAX: [&str; 5] = ["h1", "h2", "h3", "h4", "h5"];

/// The host without one.
pub const CLIENT: &str = "client";

/// Where each API listens; peers one above.
const API_PORT: u16 = 7420;

const ETCD_PORT: u16 = 2379;

/// The timeout of one request to the API.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// How hosts are set up.
#[derive(Debug, Clone)]
pub struct Setup {
    /// The number of hosts with an agent, taken from the start of [`HOSTS_MAX`].
    pub count: usize,
    /// Hosts without one, besides [`CLIENT`].
    pub more_clients: Vec<&'static str>,
    /// How the cluster is timed.
    pub timing: Timing,
    /// The hosts whose agents use the network fence.
    pub fenced: &'static [usize],
    /// Gives each host its own disk of this many bytes, which can fill up or stall.
    pub disk_bytes: Option<u64>,
    /// The initial boot clock of each host, in seconds. The default is the machine's own.
    pub boot_clocks: Vec<i64>,
    /// Each host with an agent has a wall clock of its own.
    pub wall_clocks: bool,
    /// The agents' binary; [`crate::binary`] by default. The CLI is always the current one.
    pub binary: Option<PathBuf>,
    /// Whether the agents are started.
    pub with_agents: bool,
    /// Whether the cluster keeps its log in PostgreSQL, on a further host.
    pub with_database: bool,
    /// Whether the agents reach each other and the database through DNS. Needs `wall_clocks`, for an `/etc` of their
    /// own.
    pub with_names: bool,
    /// Whether the agents serve the etcd API.
    pub with_etcd: bool,
    /// Whether the agents log to pipes, which can stall.
    pub with_log_pipes: bool,
    /// Further sections of each agent's settings.
    pub more_settings: &'static str,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            count: HOSTS.len(),
            more_clients: Vec::new(),
            timing: Timing::default(),
            fenced: &[],
            disk_bytes: None,
            boot_clocks: Vec::new(),
            wall_clocks: false,
            binary: None,
            with_agents: true,
            with_database: false,
            with_names: false,
            with_etcd: false,
            with_log_pipes: false,
            more_settings: "",
        }
    }
}

/// Hosts with an agent each, three by default, and one host for clients.
#[derive(Debug)]
pub struct Hosts {
    // Before the network, which would kill the server.
    database: Option<Database>,
    // Before the disks and the directory: its processes use them.
    network: Network,
    dns: Option<Dns>,
    disks: Vec<Disk>,
    wall_clocks: Vec<WallClock>,
    log_pipes: Vec<log_pipe::LogPipe>,
    names: Vec<&'static str>,
    clients: Vec<&'static str>,
    agents: Vec<Option<Child>>,
    is_reachable: Vec<bool>,
    /// The agent binary of each host.
    binaries: Vec<PathBuf>,
    /// How often an older agent was started while others ran the newest binary.
    mixed_version_starts: usize,
    timing: Timing,
    fenced: &'static [usize],
    with_etcd: bool,
    more_settings: &'static str,
    dir: TempDir,
}

impl Hosts {
    /// Starts the hosts, and waits until they form one cluster. Reports a skip without root.
    ///
    /// # Panics
    /// If they are no cluster within [`crate::WAIT_MAX`]; the logs of all agents are printed then.
    pub async fn timed(timing: Timing) -> Option<Self> {
        Self::set_up(Setup { timing, ..Setup::default() }).await
    }

    /// The same, with the network fence on some hosts. Reports a skip without `nft`.
    ///
    /// # Panics
    /// As [`Hosts::timed`].
    pub async fn fenced(timing: Timing, fenced: &'static [usize]) -> Option<Self> {
        if !is_installed("nft") {
            left_out!("needs nft");
            return None;
        }
        Self::set_up(Setup { timing, fenced, ..Setup::default() }).await
    }

    /// The same, set up otherwise.
    ///
    /// # Panics
    /// As [`Hosts::timed`].
    pub async fn set_up(setup: Setup) -> Option<Self> {
        crate::short_times::check_ttl_setting(&setup.timing.ttl);
        if !is_root() {
            left_out!("needs root");
            return None;
        }
        if !is_installed("ip") {
            left_out!("needs ip, from iproute2");
            return None;
        }
        // Short: the sockets below it have short names.
        let dir = tempfile::Builder::new().prefix("lw").tempdir().expect("a directory");
        // Servers may run as another user.
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).expect("our own directory");
        let names = HOSTS_MAX[..setup.count].to_vec();
        let mut hosts = Self {
            database: None,
            network: Network::new(),
            dns: None,
            disks: Vec::new(),
            wall_clocks: Vec::new(),
            log_pipes: Vec::new(),
            clients: [&[CLIENT], &setup.more_clients[..]].concat(),
            agents: names.iter().map(|_| None).collect(),
            is_reachable: vec![true; names.len()],
            binaries: vec![setup.binary.unwrap_or_else(binary); names.len()],
            mixed_version_starts: 0,
            names,
            timing: setup.timing,
            fenced: setup.fenced,
            with_etcd: setup.with_etcd,
            more_settings: setup.more_settings,
            dir,
        };
        for name in ["log", "host"] {
            fs::create_dir(hosts.dir.path().join(name)).expect("a directory");
        }
        for name in hosts.names.clone() {
            if let Some(bytes) = setup.disk_bytes {
                let at = hosts.dir.path().join(name);
                fs::create_dir(&at).expect("a directory");
                hosts.disks.push(Disk::mount(&hosts.dir.path().join(format!("{name}.img")), &at, bytes));
            }
            let etc = setup.wall_clocks.then(|| hosts.dir.path().join(format!("{name}.etc")));
            hosts.wall_clocks.extend(etc.as_deref().map(WallClock::make));
            if let Some(etc) = etc.as_deref().filter(|_| setup.with_names) {
                dns::configure(etc, hosts.address(setup.count));
            }
            hosts.add(name, etc.as_deref());
        }
        for (name, seconds) in hosts.names.clone().into_iter().zip(&setup.boot_clocks) {
            hosts.network.set_boot_clock(name, *seconds);
        }
        for name in hosts.clients.clone() {
            hosts.add_host(name);
        }
        hosts.dns = setup.with_names.then(|| Dns::start(&hosts.network));
        if setup.with_database {
            hosts.add_database().await?;
        }
        if setup.with_log_pipes {
            hosts.log_pipes = (0..setup.count).map(|host| log_pipe::LogPipe::to(hosts.open_log(host))).collect();
        }
        if !setup.with_agents {
            return Some(hosts);
        }
        for host in 0..hosts.names.len() {
            fs::write(hosts.settings(host), hosts.settings_text(host, false)).expect("the settings are written");
            hosts.start_agent(host);
        }
        let voters = async |hosts: &Self| hosts.cluster()?["voters"].as_array().map(Vec::len);
        hosts.until("all vote", async |hosts| voters(hosts).await == Some(hosts.names.len())).await;
        hosts.until_connected(hosts.names.len() as u64).await;
        Some(hosts)
    }

    /// Adds a host to the network, without an agent.
    pub fn add_host(&mut self, name: &str) {
        self.add(name, None);
    }

    fn add(&mut self, name: &str, etc: Option<&Path>) {
        let own = self.dir.path().join(name);
        // It is there if it is a disk.
        fs::create_dir_all(&own).expect("a directory");
        let at = self.own_dir();
        self.network.add(name, &own, &at, etc);
    }

    fn settings(&self, host: usize) -> PathBuf {
        self.dir.path().join(format!("{}.toml", self.names[host]))
    }

    /// Returns a host's settings. The first host has no peer to join, unless it replaces a lost node.
    fn settings_text(&self, host: usize, replace: bool) -> String {
        let (name, address) = (self.names[host], self.address(host));
        let others = (0..self.names.len()).filter(|other| (replace || host != 0) && *other != host);
        let join: Vec<String> =
            others.map(|other| format!("\"{}:{}\"", self.advertised(self.address(other)), API_PORT + 1)).collect();
        let (join, advertised) = (join.join(", "), self.advertised(address));
        let Timing { profile, ttl } = &self.timing;
        let network_fence = self.fenced.contains(&host);
        let own = self.own_dir();
        let own = own.display();
        let leasing = self.database.as_ref().map_or("", |database| &database.leasing);
        let etcd = if self.with_etcd { format!("[etcd]\nlisten = \"{address}:{ETCD_PORT}\"\n") } else { String::new() };
        let more = self.more_settings;
        format!(
            "[node]\nname = \"{name}\"\nlisten = \"{address}:{API_PORT}\"\npeer_listen = \"{address}:{}\"\n\
             advertise = \"{advertised}\"\ndata = \"{own}/data\"\n[cluster]\njoin = [{join}]\nreplace = {replace}\n\
             [timing]\nprofile = \"{profile}\"\nlease_ttl = \"{ttl}\"\n\
             [machine]\nrun_dir = \"{own}/run\"\nconfig_dir = \"{own}/sets\"\n\
             network_fence = {network_fence}\n[tls]\nplain = true\n[log]\nformat = \"text\"\nlevel = \"info\"\n\
             {etcd}{more}{leasing}",
            API_PORT + 1
        )
    }

    /// Returns how the agents refer to an address.
    fn advertised(&self, address: IpAddr) -> String {
        if self.dns.is_some() { dns::name_of(address) } else { address.to_string() }
    }

    pub(crate) fn dns(&self) -> &Dns {
        self.dns.as_ref().expect("the hosts were set up with names")
    }

    /// Returns the hosts with an agent.
    #[must_use]
    pub fn names(&self) -> &[&'static str] {
        &self.names
    }

    /// Returns the IPv4 address of a host.
    #[must_use]
    pub fn address(&self, host: usize) -> IpAddr {
        self.network.v4(1 + host as u8)
    }

    /// Returns the API of each host.
    #[must_use]
    pub fn all_apis(&self) -> Vec<SocketAddr> {
        (0..self.names.len()).map(|host| SocketAddr::new(self.address(host), API_PORT)).collect()
    }

    /// Returns the etcd API of each host.
    pub(crate) fn all_etcd(&self) -> Vec<SocketAddr> {
        (0..self.names.len()).map(|host| SocketAddr::new(self.address(host), ETCD_PORT)).collect()
    }

    /// Returns where each host talks with peers.
    #[must_use]
    pub fn all_peers(&self) -> Vec<String> {
        (0..self.names.len()).map(|host| format!("{}:{}", self.address(host), API_PORT + 1)).collect()
    }

    /// Returns the disk of a host.
    ///
    /// # Panics
    /// If the hosts have none of their own.
    pub fn disk(&mut self, host: usize) -> &mut Disk {
        &mut self.disks[host]
    }

    /// Returns the wall clock of a host.
    ///
    /// # Panics
    /// If the hosts have none of their own.
    pub fn wall_clock(&mut self, host: usize) -> &mut WallClock {
        &mut self.wall_clocks[host]
    }

    /// Gives a host another binary, from the next start of its agent on.
    pub fn set_binary(&mut self, host: usize, binary: PathBuf) {
        self.binaries[host] = binary;
    }

    /// Returns how often an agent was started that is not [`crate::binary`], while that of another host was.
    #[must_use]
    pub fn mixed_version_starts(&self) -> usize {
        self.mixed_version_starts
    }

    /// Returns whether a host's agent is alive.
    pub fn is_agent_alive(&mut self, host: usize) -> bool {
        self.agents[host].as_mut().is_some_and(|agent| matches!(agent.try_wait(), Ok(None)))
    }

    /// Returns whether the test has neither killed nor stopped a host's agent.
    #[must_use]
    pub fn is_agent_expected(&self, host: usize) -> bool {
        self.agents[host].is_some()
    }

    /// Removes Leaseward's data from a host's disk. Its agent must be dead. Config sets are only moved aside, so that a
    /// concurrent reader does not see them partly deleted.
    ///
    /// # Panics
    /// If they cannot be put aside.
    pub fn wipe(&mut self, host: usize) {
        let own = self.dir.path().join(self.names[host]);
        for name in ["data", "run"] {
            fs::remove_dir_all(own.join(name)).ok();
        }
        outage::move_aside(&own, "sets");
    }

    /// Returns where everything is, for all hosts.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the directory that is private to each host.
    #[must_use]
    pub fn own_dir(&self) -> PathBuf {
        self.dir.path().join("host")
    }

    /// Returns the network.
    #[must_use]
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Returns the network, to change what hosts are started with.
    pub fn network_mut(&mut self) -> &mut Network {
        &mut self.network
    }

    /// Returns the floating IPv4 address of a test's server.
    #[must_use]
    pub fn floating(&self) -> IpAddr {
        self.network.v4(100)
    }

    /// Returns the floating IPv6 address of a test's server.
    #[must_use]
    pub fn floating_v6(&self) -> IpAddr {
        self.network.v6(100)
    }

    /// Returns the hosts that have an address, of those that a client can reach.
    #[must_use]
    pub fn owners_of(&self, address: IpAddr) -> Vec<usize> {
        let reachable = (0..self.names.len()).filter(|host| self.is_reachable[*host]);
        reachable.filter(|host| self.network.has(self.names[*host], address)).collect()
    }

    /// Starts the agent of a host.
    pub fn start_agent(&mut self, host: usize) {
        let newest = binary();
        self.mixed_version_starts += usize::from(self.binaries[host] != newest && self.binaries.contains(&newest));
        let log = self.log_pipes.get(host).map_or_else(|| self.open_log(host).into(), log_pipe::LogPipe::stdio);
        let mut command = self.network.command(self.names[host], &self.binaries[host]);
        command.args(["agent", "--config"]).arg(self.settings(host)).stdout(Stdio::null()).stderr(log);
        self.agents[host] = Some(command.spawn().expect("the binary starts"));
    }

    /// Kills the agent of a host with SIGKILL, and nothing else.
    pub fn kill_agent(&mut self, host: usize) {
        if let Some(mut agent) = self.agents[host].take() {
            end_child(&mut agent);
        }
    }

    /// Sends a signal to the agent of a host and to the shims of its servers.
    ///
    /// # Panics
    /// If it has no agent.
    pub fn signal_all(&self, host: usize, sig: Signal) {
        signal(self.agents[host].as_ref().expect("it has an agent").id(), sig);
        for shim in self.shims(host) {
            signal(shim, sig);
        }
    }

    /// Returns how many shims wait for an order on a host.
    #[must_use]
    pub fn waiting_shims(&self, host: usize) -> usize {
        let Some(agent) = &self.agents[host] else { return 0 };
        let parent = format!("PPid:\t{}\n", agent.id());
        let is_shim = |entry: &fs::DirEntry| {
            let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
            String::from_utf8_lossy(&line).contains("(waits for an order)")
                && fs::read_to_string(entry.path().join("status")).is_ok_and(|status| status.contains(&parent))
        };
        fs::read_dir("/proc").into_iter().flatten().flatten().filter(is_shim).count()
    }

    /// Disconnects a host from the network. Its processes keep running.
    pub fn cut_off(&mut self, host: usize) {
        self.is_reachable[host] = false;
        self.network.set_cable(self.names[host], false);
    }

    /// Puts the cable back.
    pub fn plug_in(&mut self, host: usize) {
        self.network.set_cable(self.names[host], true);
        self.is_reachable[host] = true;
    }

    /// Takes the power from a host: it is off the network, and nothing on it executes any more.
    pub fn power_off(&mut self, host: usize) {
        self.cut_off(host);
        self.network.kill_all(self.names[host]);
        self.kill_agent(host);
    }

    /// Starts to probe an address from the clients' host.
    #[must_use]
    pub fn probe(&self, to: SocketAddr) -> Probe {
        self.network.within(CLIENT, || Probe::start(to))
    }

    /// Returns a command of a client's, not started yet.
    #[must_use]
    pub fn client(&self, program: &str) -> Command {
        self.network.command(CLIENT, Path::new(program))
    }

    /// Runs the command line on the host of the clients.
    pub fn cli(&self, arguments: &[&str]) -> Output {
        self.cli_command(arguments).output().expect("the binary starts")
    }

    /// Returns the same, not started yet.
    #[must_use]
    pub fn cli_command(&self, arguments: &[&str]) -> Command {
        let apis: Vec<String> = self.apis().iter().map(ToString::to_string).collect();
        let mut command = self.network.command(CLIENT, &binary());
        command.env("XDG_CACHE_HOME", self.dir().join("cache")).env("LEASEWARD_STABLE_FOR", "0s");
        command.env("LEASEWARD_ADDR", apis.join(",")).args(arguments);
        command
    }

    /// Runs what must succeed. Returns what it printed.
    ///
    /// # Panics
    /// If it fails.
    pub fn must(&self, arguments: &[&str]) -> String {
        let output = self.cli(&[arguments, &["--yes", "--timeout", "30s"]].concat());
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{arguments:?}: {stderr}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Returns an object of the API, from the first agent that responds.
    #[must_use]
    pub fn get(&self, path: &str) -> Option<Value> {
        let text = self.apis().into_iter().find_map(|api| self.fetch(&format!("http://{api}{path}")))?;
        serde_json::from_str(&text).ok()
    }

    /// Returns a page, as a client gets it.
    #[must_use]
    pub fn fetch(&self, url: &str) -> Option<String> {
        self.network.within(CLIENT, || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async {
                let http =
                    reqwest::Client::builder().no_proxy().timeout(REQUEST_TIMEOUT).build().expect("a plain client");
                let response = http.get(url).send().await.ok()?;
                if response.status() == StatusCode::OK { response.text().await.ok() } else { None }
            })
        })
    }

    /// Returns the cluster's status, as the first agent shows it that knows a leader; else as any does.
    #[must_use]
    pub fn cluster(&self) -> Option<Value> {
        let mut any = None;
        for api in self.apis() {
            let text = self.fetch(&format!("http://{api}/v1/cluster"));
            let parsed = text.and_then(|text| serde_json::from_str::<Value>(&text).ok());
            if parsed.as_ref().is_some_and(|cluster| cluster["leader"].is_string()) {
                return parsed;
            }
            any = any.or(parsed);
        }
        any
    }

    /// Returns a server once it has this phase.
    pub async fn phase(&self, server: &str, phase: &str) -> Value {
        let poll =
            async |hosts: &Self| hosts.get(&format!("/v1/servers/{server}")).filter(|server| server["phase"] == phase);
        self.until_some(&format!("{server} is {phase}"), poll).await
    }

    /// Makes a host the leader.
    pub async fn lead(&self, host: usize) {
        let is_leader = |hosts: &Self| hosts.cluster().is_some_and(|cluster| cluster["leader"] == hosts.names[host]);
        self.until(&format!("{} leads", self.names[host]), async |hosts| {
            is_leader(hosts) || {
                hosts.cli(&["node", "transfer-leader", "--to", self.names[host], "--yes"]);
                is_leader(hosts)
            }
        })
        .await;
    }

    /// Waits until `expected` machines are connected.
    pub async fn until_connected(&self, expected: u64) {
        // A machine that lost several sessions is quarantined, and then counts as cordoned.
        let connected = |hosts: &Self| {
            let machines = &hosts.cluster()?["machines"];
            Some(["connected", "cordoned"].iter().filter_map(|state| machines[state].as_u64()).sum())
        };
        self.until(&format!("{expected} are connected"), async |hosts| connected(hosts) == Some(expected)).await;
    }

    /// Waits until a condition holds.
    ///
    /// # Panics
    /// If it is not within [`crate::WAIT_MAX`].
    pub async fn until(&self, description: &str, holds: impl AsyncFn(&Self) -> bool) {
        self.until_some(description, async |hosts| holds(hosts).await.then_some(())).await;
    }

    /// Waits until `poll` returns something.
    ///
    /// # Panics
    /// If [`crate::WAIT_MAX`] passes first. The message includes the cluster's status.
    pub async fn until_some<T>(&self, description: &str, poll: impl AsyncFn(&Self) -> Option<T>) -> T {
        let mut wait = Wait::start();
        loop {
            if let Some(found) = poll(self).await {
                return found;
            }
            assert!(
                wait.again().await,
                "timed out waiting until {description}: {}",
                self.cluster().unwrap_or_default()
            );
        }
    }

    /// Returns the APIs that a client can reach.
    fn apis(&self) -> Vec<SocketAddr> {
        let reachable = (0..self.names.len()).filter(|host| self.is_reachable[*host]);
        reachable.map(|host| SocketAddr::new(self.network.v4(1 + host as u8), API_PORT)).collect()
    }
}

/// Returns whether a program is there that only root needs.
#[must_use]
pub fn is_installed(program: &str) -> bool {
    ["/usr/sbin", "/sbin", "/usr/bin", "/bin"].iter().any(|dir| Path::new(dir).join(program).exists())
}

impl Drop for Hosts {
    fn drop(&mut self) {
        // A process that waits for a stalled disk cannot be killed.
        self.disks.iter_mut().for_each(Disk::thaw);
        for name in self.names.iter().chain(&self.clients) {
            self.network.kill_all(name);
        }
        for host in 0..self.names.len() {
            self.kill_agent(host);
        }
        if std::thread::panicking() {
            print_logs_of(&self.dir.path().join("log"));
        }
    }
}
