//! Machines on loopback that are set up as a user would: with `init`, `join` and settings files.
//!
//! Commands run in a shell, in the site's directory, which is also their home. The machine NAME has the settings
//! `NAME.toml` and the data directory `NAME`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use leaseward::Cluster;
use rustix::process::Signal;

use crate::{Wait, binary, end_child, free_port, print_logs_of, signal};

/// A directory with machines. Dropping it kills their processes.
#[derive(Debug)]
pub struct Site {
    /// The TTL of the machines that are set up from now on.
    pub lease_ttl: &'static str,
    dir: tempfile::TempDir,
    ports: BTreeMap<String, u16>,
    agents: BTreeMap<String, Child>,
}

impl Default for Site {
    fn default() -> Self {
        Self::new()
    }
}

impl Site {
    /// Returns a site without machines.
    #[must_use]
    pub fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("lw").tempdir().expect("a directory");
        fs::create_dir(dir.path().join("log")).expect("a directory");
        Self { lease_ttl: "10s", dir, ports: BTreeMap::new(), agents: BTreeMap::new() }
    }

    /// Returns a path in the site.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Gives a machine two new consecutive ports, and returns its API address.
    pub fn renumber(&mut self, name: &str) -> String {
        let port = std::iter::repeat_with(free_port).find(|port| free_port() == port + 1).expect("endless");
        self.ports.insert(name.to_owned(), port);
        self.api(name)
    }

    /// Returns a machine's API address.
    #[must_use]
    pub fn api(&self, name: &str) -> String {
        format!("127.0.0.1:{}", self.ports[name])
    }

    /// Returns a machine's peer address.
    #[must_use]
    pub fn peer(&self, name: &str) -> String {
        format!("127.0.0.1:{}", self.ports[name] + 1)
    }

    /// Returns the flags of `init` and `join` for a machine.
    pub fn flags(&mut self, name: &str) -> String {
        let listen = if self.ports.contains_key(name) { self.api(name) } else { self.renumber(name) };
        let ttl = self.lease_ttl;
        crate::short_times::check_ttl_setting(ttl);
        format!("--name {name} --listen {listen} --data {name} --config {name}.toml --lease-ttl {ttl} --no-start")
    }

    /// Creates a cluster on `n1`, and starts it. Returns the join line.
    pub async fn init(&mut self, more: &str) -> String {
        let flags = self.flags("n1");
        let line = self.works(&format!("leaseward init {flags} {more}"));
        self.start("n1");
        self.until("leaseward machine get n1").await;
        line
    }

    /// Enrols a machine through `n1`, starts it, and waits until it uses its certificate and has opened its session.
    pub async fn join(&mut self, name: &str, role: &str) {
        self.join_with(name, role, "").await;
    }

    /// As [`Site::join`], with more flags.
    pub async fn join_with(&mut self, name: &str, role: &str, more: &str) {
        let (flags, peer) = (self.flags(name), self.peer("n1"));
        self.works(&format!(
            "leaseward join {peer} {flags} {more} --token $(leaseward token create {name} --join --role {role})"
        ));
        self.start(name);
        self.until(&format!("leaseward cert ls | grep '^{name} .* valid'")).await;
        // The cluster knows a machine only from its first session, which may open later. A witness has none.
        if role != "witness" {
            self.until(&format!("leaseward machine get {name}")).await;
        }
    }

    /// Writes the settings of a voter that joins these machines. `more` continues the `[cluster]` section.
    pub fn configure(&self, name: &str, join: &[&str], more: &str) {
        let (join, data): (Vec<_>, _) = (join.iter().map(|name| self.peer(name)).collect(), self.path(name));
        let node = format!("[node]\nname = {name:?}\nlisten = {:?}\ndata = {data:?}", self.api(name));
        fs::write(self.path(&format!("{name}.toml")), format!("{node}\n[cluster]\njoin = {join:?}\n{more}"))
            .expect("written");
    }

    /// Starts a machine's agent.
    pub fn start(&mut self, name: &str) {
        let log = File::options().create(true).append(true).open(self.path(&format!("log/{name}"))).expect("a log");
        let agent = self.shell(&format!("exec leaseward agent --config {name}.toml")).stderr(log).spawn();
        assert!(self.agents.insert(name.to_owned(), agent.expect("it starts")).is_none(), "{name} already runs");
    }

    /// Returns the process ID of a machine's agent.
    #[must_use]
    pub fn pid(&self, name: &str) -> u32 {
        self.agents[name].id()
    }

    /// Kills a machine's agent.
    pub fn kill(&mut self, name: &str) {
        end_child(&mut self.agents.remove(name).expect("it runs"));
    }

    /// Stops a machine's agent gracefully, and waits for its exit.
    pub fn stop(&mut self, name: &str) {
        let mut agent = self.agents.remove(name).expect("it runs");
        signal(agent.id(), Signal::TERM);
        assert!(agent.wait().expect("it was started here").success());
    }

    /// Sets the binary of the agents and commands that are started from now on.
    pub fn set_binary(&self, binary: &Path) {
        self.works(&format!("mkdir -p bin; ln -sf {} bin/leaseward", binary.display()));
    }

    /// Connects to `n1` as a program, with a new token that is saved as `NAME.token`.
    pub async fn program(&self, name: &str, role: &str) -> Cluster {
        let token = self.works(&format!("leaseward token create {name} --role '{role}' | tee {name}.token"));
        self.works(&format!("leaseward cert ca >{name}.pem"));
        Cluster::connect_tls(&self.peer("n1"), self.path(&format!("{name}.pem")), &token).await.expect("it connects")
    }

    fn shell(&self, line: &str) -> Command {
        let (chosen, built) = (self.path("bin"), binary().with_file_name(""));
        let path = format!("{}:{}:/usr/sbin:/usr/bin:/sbin:/bin", chosen.display(), built.display());
        let mut command = Command::new("sh");
        command.args(["-ec", line]).current_dir(self.dir.path()).stdin(Stdio::null()).env_clear();
        command
            .env("PATH", path)
            .env("HOME", self.dir.path())
            .env("LEASEWARD_YES", "1")
            .env("LEASEWARD_STABLE_FOR", "0s")
            .env("LEASEWARD_TIMEOUT", "30s");
        command
    }

    /// Runs a script. Returns its standard output, or everything that it printed if it fails.
    pub fn run(&self, line: &str) -> Result<String, String> {
        let Output { status, stdout, stderr } = self.shell(line).output().expect("a shell");
        let (out, errors) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
        if status.success() { Ok(out.trim().to_owned()) } else { Err(format!("{line}: {status}\n{out}{errors}")) }
    }

    /// Runs a script that must succeed.
    #[track_caller]
    pub fn works(&self, line: &str) -> String {
        match self.run(line) {
            Ok(out) => out,
            Err(error) => panic!("{error}"),
        }
    }

    /// Runs a script that must fail with this text.
    #[track_caller]
    pub fn fails(&self, line: &str, text: &str) {
        let error = self.run(line).expect_err(line);
        assert!(error[line.len()..].contains(text), "expected {text}: {error}");
    }

    /// Repeats a script until it succeeds.
    pub async fn until(&self, line: &str) {
        let mut wait = Wait::start();
        while let Err(error) = self.run(line) {
            assert!(wait.again().await, "timed out: {error}");
        }
    }

    /// Waits until this machine reports three voters that are up.
    pub async fn until_three_vote(&self, name: &str) {
        self.until(&format!("leaseward status --addr {} | grep 'all 3 voters up'", self.api(name))).await;
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.agents.values_mut().for_each(end_child);
        let shims =
            self.ports.keys().flat_map(|name| leaseward_machine::live_shims(&self.path(name).join("agent/run")));
        shims.for_each(|shim| signal(shim, Signal::KILL));
        if std::thread::panicking() {
            print_logs_of(&self.path("log"));
        }
    }
}
