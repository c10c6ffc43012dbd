//! A cluster of real processes on loopback, for tests and benchmarks.
//!
//! It starts the `leaseward` binary as an operator would, and kills everything that it started when dropped. It waits
//! for conditions with a timeout, never for a fixed time.

pub mod aged;
pub mod chaos;
pub mod etcd;
pub mod execs;
pub mod history;
pub mod hosts;
pub mod key_load;
pub mod postgres;
pub mod processes;
pub mod recipes;
pub mod relay;
mod requests;
pub mod short_times;
pub mod site;
pub mod sockets;
pub mod stamps;

// Compiles the Rust blocks of the embedding guide.
#[cfg(doctest)]
#[doc = include_str!("../../docs/how-to/embed.md")]
mod embedding_guide {}

// Compiles the README's Rust sample.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
mod readme {}

use std::cell::RefCell;
use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

pub use leaseward_test_support::ports::{free_address as local, free_port};
use leaseward_test_support::tolerated::{TTL_LONG, TTL_MIN};
pub use leaseward_test_support::wait::{Wait, eventually};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use relay::Relay;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// The timeout of every wait.
pub const WAIT_MAX: Duration = leaseward_test_support::wait::TIMEOUT;

/// Settings with which a node needs a snapshot after it has missed about 2 MiB of the log.
pub const SHORT_LOG: &str = "[storage]\nsnapshot_after_bytes = 1048576\nlog_bytes_kept = 1048576\n";

/// Where relays listen, on the ports of the voters behind them. All of 127/8 is this machine.
pub const RELAYS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 9));

/// How a lab is set up.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Nodes that may vote. An odd number of them does.
    pub voters: usize,
    /// The number of voters that are witnesses. They are the last ones.
    pub witnesses: usize,
    /// Machines that run servers.
    pub machines: usize,
    /// The TTL of the machines' sessions. It must be within the tolerated faults: see [`Plan::short_ttl`].
    pub ttl: Duration,
    /// Log filter of all processes.
    pub log: &'static str,
    /// The data directory of the last voter, if it is not the default.
    pub last_voter_data: Option<PathBuf>,
    /// Whether all processes reach the voters through relays ([`Lab::relays`]). The first machine knows only those, and
    /// the others also know the voters' own addresses.
    pub relayed: bool,
    /// More lines of each machine's `[machine]` section.
    pub machine_settings: Vec<String>,
    /// More lines of every voter's settings, after its `[log]` section.
    pub voter_settings: &'static str,
    /// The binary that the processes start with, if not the current one.
    pub binary: Option<PathBuf>,
    /// The voters' `[leasing]` section, as [`postgres::Postgres::leasing`] returns it. Without it they use Raft.
    pub leasing: Option<String>,
    /// Whether the voters serve the etcd API, at [`Lab::etcd`].
    pub etcd: bool,
}

impl Default for Plan {
    fn default() -> Self {
        Self {
            voters: 3,
            witnesses: 0,
            machines: 0,
            ttl: TTL_LONG,
            log: "info",
            last_voter_data: None,
            relayed: false,
            machine_settings: Vec::new(),
            voter_settings: "",
            binary: None,
            leasing: None,
            etcd: false,
        }
    }
}

impl Plan {
    /// Sets the shortest TTL for which `docs/reference/tolerated-faults.md` holds on this backend. Use it in a test
    /// that measures a time against the TTL. A test that only waits for an expiry keeps the default.
    ///
    /// # Panics
    /// In a test that is in no module named `timed` or `alone`.
    #[must_use]
    #[track_caller]
    pub fn short_ttl(self) -> Self {
        short_times::require_module();
        Self { ttl: self.ttl_min(), ..self }
    }

    fn ttl_min(&self) -> Duration {
        if self.leasing.is_some() { TTL_LONG } else { TTL_MIN }
    }
}

/// A process of the lab.
#[derive(Debug)]
struct Process {
    name: String,
    settings: PathBuf,
    child: Option<Child>,
}

/// A cluster of real processes.
#[derive(Debug)]
pub struct Lab {
    dir: TempDir,
    binary: PathBuf,
    voters: Vec<Process>,
    machines: Vec<Process>,
    voter_data: Vec<PathBuf>,
    apis: Vec<SocketAddr>,
    peers: Vec<SocketAddr>,
    etcd: Vec<SocketAddr>,
    relays: Vec<Relay>,
    http: reqwest::Client,
    ttl: Duration,
}

/// Returns the directory that has the programs of this program's build, such as `target/debug`.
///
/// # Panics
/// If this program's path is unknown.
#[must_use]
pub fn profile_dir() -> PathBuf {
    let exe = std::env::current_exe().expect("a program knows where it is");
    // Cargo runs a test from `build/PACKAGE/HASH/out` below that directory. Other programs are in the directory itself.
    let is_test = exe.ancestors().nth(4).is_some_and(|dir| dir.ends_with("build"))
        && exe.parent().is_some_and(|dir| dir.ends_with("out"));
    exe.ancestors().nth(if is_test { 5 } else { 1 }).expect("a directory").to_owned()
}

/// Returns the `leaseward` binary of the profile that this program was built with.
///
/// # Panics
/// If it is not built yet: `cargo xtask test` and `cargo build` build it.
#[must_use]
pub fn binary() -> PathBuf {
    if let Some(path) = std::env::var_os("LEASEWARD_BIN") {
        return PathBuf::from(path);
    }
    let found = Some(profile_dir().join("leaseward")).filter(|path| path.is_file());
    found.expect("the leaseward binary is not built: run `cargo build -p leaseward-cli` with the same profile first")
}

/// Returns the path of `leaseward-victim`, the server that records when it executes.
///
/// # Panics
/// If it is not built yet.
#[must_use]
pub fn victim() -> PathBuf {
    let found = Some(profile_dir().join("leaseward-victim")).filter(|path| path.is_file());
    found.expect("leaseward-victim is not built: run `cargo build -p leaseward-tests` with the same profile first")
}

/// Returns whether the tests should run all their repetitions, as `.ci/slow` asks with `LEASEWARD_SLOW=1`.
#[must_use]
pub fn is_slow_run() -> bool {
    std::env::var_os("LEASEWARD_SLOW").is_some()
}

/// Returns the seed of the tests' random choices: `LEASEWARD_SEED`, which `.ci/slow` draws for each run, or else a constant.
///
/// # Panics
/// If the variable is not a number.
#[must_use]
pub fn seed() -> u64 {
    std::env::var("LEASEWARD_SEED").map_or(4_711, |text| text.parse().expect("LEASEWARD_SEED is a number"))
}

/// Fills a buffer with incompressible bytes. Each call gives other bytes, in a sequence that [`seed`] determines.
pub fn fill_with_noise(buffer: &mut [u8]) {
    thread_local! {
        static NOISE: RefCell<StdRng> = RefCell::new(StdRng::seed_from_u64(seed()));
    }
    NOISE.with_borrow_mut(|noise| noise.fill_bytes(buffer));
}

/// Returns whether this process is root. A test that needs privileges reports a skip otherwise.
#[must_use]
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Returns whether this process is root of the machine, and not only of a user namespace. It then has loop devices and
/// may set clocks.
#[must_use]
pub fn owns_machine() -> bool {
    let map = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    is_root() && map.split_whitespace().eq(["0", "0", "4294967295"])
}

impl Lab {
    /// Starts a lab, and waits until it is one cluster.
    ///
    /// # Panics
    /// If it is not within [`WAIT_MAX`]; the logs of all processes are printed then.
    pub async fn start(plan: Plan) -> Self {
        assert!(plan.ttl >= plan.ttl_min(), "a TTL of {:?} is outside the tolerated faults", plan.ttl);
        short_times::check_ttl(plan.ttl);
        // Short: the sockets below it have short names.
        let dir = tempfile::Builder::new().prefix("lw").tempdir().expect("a directory");
        fs::create_dir_all(dir.path().join("log")).expect("a directory");
        let http = reqwest::Client::builder()
            .no_proxy()
            .connect_timeout(Duration::from_secs(1))
            .build()
            .expect("a plain client");
        let mut lab = Self {
            binary: plan.binary.clone().unwrap_or_else(binary),
            voters: Vec::new(),
            machines: Vec::new(),
            voter_data: Vec::new(),
            apis: (0..plan.voters).map(|_| local()).collect(),
            peers: (0..plan.voters).map(|_| local()).collect(),
            etcd: (0..plan.voters).filter(|_| plan.etcd).map(|_| local()).collect(),
            relays: Vec::new(),
            http,
            dir,
            ttl: plan.ttl,
        };
        lab.voter_data = (1..=plan.voters).map(|i| lab.dir.path().join(format!("n{i}"))).collect();
        if let (Some(last), Some(data)) = (lab.voter_data.last_mut(), &plan.last_voter_data) {
            last.clone_from(data);
        }
        if plan.relayed {
            for peer in &lab.peers {
                lab.relays.push(Relay::start(SocketAddr::new(RELAYS, peer.port()), *peer).await);
            }
        }
        for i in 0..plan.voters {
            lab.add_voter(&plan, i);
        }
        for i in 0..plan.machines {
            lab.add_machine(&plan, i);
        }
        for i in 0..plan.voters {
            lab.start_voter(i);
        }
        for i in 0..plan.machines {
            lab.start_machine(i);
        }
        let nodes = async |lab: &Self| {
            let status = lab.status().await?;
            let count = |key: &str| status[key].as_array().map(Vec::len);
            Some((count("voters")?, count("learners")?))
        };
        let voters =
            if plan.voters.is_multiple_of(2) && plan.leasing.is_none() { plan.voters - 1 } else { plan.voters };
        lab.until("the expected number of nodes votes", nodes, (voters, plan.voters - voters)).await;
        for &address in &lab.etcd {
            lab.until_some("the etcd port is open", async |_| std::net::TcpStream::connect(address).ok()).await;
        }
        let connected = async |lab: &Self| lab.status().await?["machines"]["connected"].as_u64();
        if plan.machines > 0 {
            lab.until("all machines are connected", connected, plan.machines as u64).await;
        }
        lab
    }

    /// Returns the first three voters in the order in which a machine prefers them, in a lab without relays.
    #[must_use]
    pub fn preferred_voters(&self, machine: usize) -> [usize; 3] {
        let name = leaseward_state::MachineName::new(format!("m{}", machine + 1)).expect("a name");
        let mut ranked = [0, 1, 2].map(|voter| self.peers[voter].to_string());
        leaseward_core::internal::balance::rank(&name, &mut ranked);
        ranked.map(|address| self.peers.iter().position(|peer| peer.to_string() == address).expect("a voter"))
    }

    fn add_voter(&mut self, plan: &Plan, i: usize) {
        let name = format!("n{}", i + 1);
        let join = if i == 0 { String::new() } else { format!("\"{}\"", self.peers[0]) };
        let role = if i + plan.witnesses >= plan.voters { "witness" } else { "voter" };
        let advertise = if plan.relayed { format!("advertise = \"{RELAYS}\"\n") } else { String::new() };
        let text = format!(
            "[node]\nname = \"{name}\"\nrole = \"{role}\"\nlisten = \"{}\"\npeer_listen = \"{}\"\ndata = \"{}\"\n{advertise}[cluster]\njoin = [{join}]\n\
             [machine]\nenabled = false\n[log]\nformat = \"text\"\nlevel = \"{}\"\n{}",
            self.apis[i],
            self.peers[i],
            self.voter_data(i).display(),
            plan.log,
            plan.voter_settings,
        );
        let etcd = if plan.etcd { format!("[etcd]\nlisten = \"{}\"\n", self.etcd[i]) } else { String::new() };
        let text = format!("{text}\n{etcd}{}", plan.leasing.as_deref().unwrap_or_default());
        let process = self.process(name, &text);
        self.voters.push(process);
    }

    fn add_machine(&mut self, plan: &Plan, i: usize) {
        let name = format!("m{}", i + 1);
        let through_relay = plan.relayed && i == 0;
        let address = |peer: &SocketAddr| if through_relay { SocketAddr::new(RELAYS, peer.port()) } else { *peer };
        let join: Vec<String> = self.peers.iter().map(|peer| format!("\"{}\"", address(peer))).collect();
        let text = format!(
            "[node]\nname = \"{name}\"\nrole = \"member\"\ndata = \"{}\"\n[cluster]\njoin = [{}]\n\
             [timing]\nlease_ttl = \"{}ms\"\n[machine]\nrun_dir = \"{}\"\n{}\n[log]\nformat = \"text\"\nlevel = \"{}\"\n",
            self.dir.path().join(&name).display(),
            join.join(", "),
            plan.ttl.as_millis(),
            self.run_dir(i).display(),
            plan.machine_settings.get(i).map_or("", String::as_str),
            plan.log,
        );
        let process = self.process(name, &text);
        self.machines.push(process);
    }

    fn process(&self, name: String, text: &str) -> Process {
        let settings = self.dir.path().join(format!("{name}.toml"));
        fs::write(&settings, text).expect("the settings are written");
        Process { name, settings, child: None }
    }

    /// Returns where everything is.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the TTL of the machines' sessions.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Returns the number of nodes that may vote.
    #[must_use]
    pub fn voter_count(&self) -> usize {
        self.voters.len()
    }

    /// Returns the data directory of a voter.
    #[must_use]
    pub fn voter_data(&self, i: usize) -> PathBuf {
        self.voter_data[i].clone()
    }

    /// Returns where a machine keeps a config set.
    #[must_use]
    pub fn set_dir(&self, machine: usize, set: &str) -> PathBuf {
        self.dir.path().join(format!("m{}", machine + 1)).join("agent").join("config").join(set)
    }

    fn run_dir(&self, machine: usize) -> PathBuf {
        self.dir.path().join("run").join(format!("m{}", machine + 1))
    }

    fn spawn(binary: &Path, dir: &Path, process: &mut Process) {
        let log = dir.join("log").join(format!("{}.log", process.name));
        let log = File::options().create(true).append(true).open(log).expect("a log");
        let child = Command::new(binary)
            .args(["agent", "--config"])
            .arg(&process.settings)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("the binary starts");
        process.child = Some(child);
    }

    /// Sets the binary of the processes and commands that are started from now on.
    pub fn set_binary(&mut self, binary: PathBuf) {
        self.binary = binary;
    }

    /// Starts a voter.
    pub fn start_voter(&mut self, i: usize) {
        Self::spawn(&self.binary, self.dir.path(), &mut self.voters[i]);
    }

    /// Starts a machine's agent.
    pub fn start_machine(&mut self, i: usize) {
        Self::spawn(&self.binary, self.dir.path(), &mut self.machines[i]);
    }

    /// Kills a voter with SIGKILL.
    pub fn kill_voter(&mut self, i: usize) {
        end(&mut self.voters[i]);
    }

    /// Kills a machine's agent with SIGKILL. Its servers live on until their deadline.
    pub fn kill_agent(&mut self, i: usize) {
        end(&mut self.machines[i]);
    }

    /// Stops a machine's agent gracefully, and waits for its exit.
    ///
    /// # Panics
    /// If it does not.
    pub async fn stop_agent(&mut self, i: usize) {
        self.signal_agent(i, Signal::TERM);
        let mut child = self.machines[i].child.take().expect("it runs");
        let ended = tokio::task::spawn_blocking(move || child.wait());
        tokio::time::timeout(WAIT_MAX, ended)
            .await
            .expect("it stops")
            .expect("no thread panics")
            .expect("it was started here");
    }

    /// Kills a machine: its agent and every server on it, at once.
    pub fn kill_machine(&mut self, i: usize) {
        let shims = self.shims(i);
        end(&mut self.machines[i]);
        for shim in shims {
            signal(shim, Signal::KILL);
        }
    }

    /// Returns the process ids of the living shims of a machine.
    #[must_use]
    pub fn shims(&self, machine: usize) -> Vec<u32> {
        leaseward_machine::live_shims(&self.run_dir(machine))
    }

    /// Sends a signal to a voter.
    pub fn signal_voter(&self, i: usize, sig: Signal) {
        signal(self.voter_pid(i), sig);
    }

    /// Sends a signal to a machine's agent.
    pub fn signal_agent(&self, i: usize, sig: Signal) {
        signal(self.agent_pid(i), sig);
    }

    /// Returns the process id of a voter.
    #[must_use]
    pub fn voter_pid(&self, i: usize) -> u32 {
        self.voters[i].child.as_ref().expect("it runs").id()
    }

    /// Returns the process id of a machine's agent.
    #[must_use]
    pub fn agent_pid(&self, i: usize) -> u32 {
        self.machines[i].child.as_ref().expect("it runs").id()
    }

    /// Returns whether a voter's process is alive.
    pub fn is_voter_alive(&mut self, i: usize) -> bool {
        self.voters[i].child.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// Returns the settings file of a voter.
    #[must_use]
    pub fn voter_settings(&self, i: usize) -> &Path {
        &self.voters[i].settings
    }

    /// Returns the address of a voter's API.
    #[must_use]
    pub fn api(&self, i: usize) -> SocketAddr {
        self.apis[i]
    }

    /// Returns the address where a voter talks with peers.
    #[must_use]
    pub fn peer(&self, i: usize) -> SocketAddr {
        self.peers[i]
    }

    /// Returns the address where a voter serves the etcd API, if the plan enables it.
    #[must_use]
    pub fn etcd(&self, i: usize) -> SocketAddr {
        self.etcd[i]
    }

    /// Returns the relays in front of the voters, if the plan wants them.
    #[must_use]
    pub fn relays(&self) -> &[Relay] {
        &self.relays
    }

    /// Prints the logs of all processes.
    pub fn print_logs(&self) {
        print_logs_of(&self.dir.path().join("log"));
    }
}

/// Returns how often the nodes whose logs are in a directory have replaced their state with a snapshot.
#[must_use]
pub fn snapshots_installed(dir: &Path) -> usize {
    let logs = fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|log| fs::read_to_string(log.path()).ok());
    logs.flat_map(|log| ["installed a snapshot", "loaded the snapshot"].map(|line| log.matches(line).count())).sum()
}

/// Prints the end of each log in a directory.
pub fn print_logs_of(dir: &Path) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.flatten() {
        let text = fs::read_to_string(entry.path()).unwrap_or_default();
        let lines: Vec<_> = text.lines().collect();
        println!("--- {}", entry.path().display());
        for line in &lines[lines.len().saturating_sub(60)..] {
            println!("{line}");
        }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for i in 0..self.machines.len() {
            self.kill_machine(i);
        }
        for voter in &mut self.voters {
            end(voter);
        }
        if std::thread::panicking() {
            self.print_logs();
        }
    }
}

fn end(process: &mut Process) {
    if let Some(mut child) = process.child.take() {
        end_child(&mut child);
    }
}

fn end_child(child: &mut Child) {
    child.kill().ok();
    child.wait().ok();
}

/// Sends a signal to a process.
pub fn signal(pid: u32, sig: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        kill_process(pid, sig).ok();
    }
}
