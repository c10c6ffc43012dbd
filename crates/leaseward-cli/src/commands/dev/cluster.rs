//! Configures, starts and stops the agent processes of `leaseward dev`.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use leaseward_http::model::{ClusterStatus, MachineList, NodeList};
use leaseward_state::Code;
use leaseward_state::policy::Policy;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

use super::ports::{self, Port, VoterPorts};
use super::{counted, program, roles};
use crate::api::Api;
use crate::api::target::Target;
use crate::commands::agent::inherited;
use crate::output::diagnostic::Diagnostic;

const START_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long the cluster may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The child process of a voter or a machine.
struct Process {
    name: String,
    settings: PathBuf,
    /// The sockets that a voter inherits at its start.
    listeners: Vec<TcpListener>,
    child: Option<Child>,
}

/// A cluster of processes on this machine.
pub(super) struct DevCluster {
    dir: PathBuf,
    voters: Vec<Process>,
    machines: Vec<Process>,
    apis: Vec<String>,
    etcd: Vec<SocketAddr>,
    server_port: Port,
}

fn failed(operation: impl std::fmt::Display, error: impl std::fmt::Display) -> Diagnostic {
    Diagnostic::new(Code::Io, format!("{operation}: {error}"))
}

/// Returns a path as a TOML string.
fn quoted(path: &Path) -> toml::Value {
    path.display().to_string().into()
}

/// Returns how many of these nodes vote: the leader keeps that number odd, and within the policy's maximum.
pub(super) fn voters_among(nodes: usize) -> usize {
    (nodes.min(Policy::default().voters_max as usize) - 1) | 1
}

impl DevCluster {
    /// Writes the settings of every process.
    pub(super) fn new(
        dir: PathBuf,
        count: usize,
        first_port: u16,
        etcd: Option<SocketAddr>,
    ) -> Result<Self, Diagnostic> {
        let (voters, server_port) = ports::reserve(count, first_port, etcd)?;
        fs::create_dir_all(dir.join("log")).map_err(|error| failed(dir.display(), error))?;
        let dir = dir.canonicalize().map_err(|error| failed(dir.display(), error))?;
        let peers: Vec<SocketAddr> = voters.iter().map(|voter| voter.peer.address).collect();
        let mut cluster = Self {
            voters: Vec::new(),
            machines: Vec::new(),
            apis: voters.iter().map(|voter| voter.api.address.to_string()).collect(),
            etcd: voters.iter().filter_map(|voter| Some(voter.etcd.as_ref()?.address)).collect(),
            server_port,
            dir,
        };

        for (i, VoterPorts { api, peer, etcd }) in voters.into_iter().enumerate() {
            let name = format!("n{}", i + 1);
            let join = if i == 0 { String::new() } else { format!("\"{}\"", peers[0]) };
            let section = etcd.as_ref().map(|etcd| format!("[etcd]\nlisten = \"{}\"\n", etcd.address));
            let text = format!(
                "[node]\nname = \"{name}\"\nrole = \"voter\"\nlisten = \"{}\"\npeer_listen = \"{}\"\ndata = {}\n\
                 [cluster]\njoin = [{join}]\n[machine]\nenabled = false\n{}[log]\nformat = \"text\"\n",
                api.address,
                peer.address,
                quoted(&cluster.dir.join(&name)),
                section.unwrap_or_default(),
            );
            let listeners = [api, peer].into_iter().chain(etcd).map(|listener| listener.socket).collect();
            let process = Process { listeners, ..cluster.process(name, &text)? };
            cluster.voters.push(process);
        }

        let quoted_peers: Vec<String> = peers.iter().map(|peer| format!("\"{peer}\"")).collect();
        for i in 0..count {
            let name = format!("m{}", i + 1);
            let text = format!(
                "[node]\nname = \"{name}\"\nrole = \"member\"\nlisten = \"127.0.0.1:0\"\ndata = {}\n\
                 [cluster]\njoin = [{}]\n[machine]\nrun_dir = {}\n[log]\nformat = \"text\"\n",
                quoted(&cluster.dir.join(&name)),
                quoted_peers.join(", "),
                quoted(&cluster.run_dir(&name)),
            );
            let process = cluster.process(name, &text)?;
            cluster.machines.push(process);
        }
        Ok(cluster)
    }

    fn process(&self, name: String, text: &str) -> Result<Process, Diagnostic> {
        let settings = self.dir.join(format!("{name}.toml"));
        fs::write(&settings, text).map_err(|error| failed(settings.display(), error))?;
        Ok(Process { name, settings, listeners: Vec::new(), child: None })
    }

    /// Starts all processes, and waits until the cluster has a leader and every machine is connected.
    pub(super) async fn start(&mut self, began: Instant) -> Result<(), Diagnostic> {
        for process in self.voters.iter_mut().chain(&mut self.machines) {
            process.start(&self.dir)?;
        }

        let count = self.voters.len();
        let api = self.api();
        let deadline = Instant::now() + START_TIMEOUT;
        let status = loop {
            self.all_live()?;
            let joined = api.get::<NodeList>("/v1/nodes").await.is_ok_and(|nodes| nodes.items.len() >= count);
            match api.get::<ClusterStatus>("/v1/cluster").await {
                Ok(status) if joined && status.voters.len() >= voters_among(count) && status.leader.is_some() => {
                    break status;
                }
                _ if Instant::now() > deadline => return Err(self.start_error()),
                _ => sleep(START_POLL_INTERVAL).await,
            }
        };
        let leader = status.leader.unwrap_or_default();
        show!(
            "✓ {}, leader {leader}, term {}                                    {:.1} s",
            roles(status.voters.len(), count),
            status.term,
            began.elapsed().as_secs_f64()
        );

        loop {
            self.all_live()?;
            let machines = api.list::<MachineList>("/v1/machines").await;
            match machines {
                Ok(machines) if machines.items.iter().filter(|machine| machine.connected).count() == count => {
                    let fence =
                        machines.items.first().map(|machine| format!("{:?}", machine.fence)).unwrap_or_default();
                    show!(
                        "✓ {} ({}), fence level {fence}                       {:.1} s",
                        counted(count, "machine"),
                        machines.items.iter().map(|machine| machine.name.as_str()).collect::<Vec<_>>().join(" "),
                        began.elapsed().as_secs_f64()
                    );
                    return Ok(());
                }
                _ if Instant::now() > deadline => return Err(self.start_error()),
                _ => sleep(START_POLL_INTERVAL).await,
            }
        }
    }

    /// Fails as soon as one of the processes has exited, because waiting for the rest would be futile.
    fn all_live(&mut self) -> Result<(), Diagnostic> {
        let mut processes = self.voters.iter_mut().chain(&mut self.machines);
        let ended = processes.find_map(|process| process.end().map(|exit_status| (process.name.clone(), exit_status)));
        let Some((name, exit_status)) = ended else { return Ok(()) };
        let log = self.dir.join("log").join(format!("{name}.log"));
        let logged = fs::read_to_string(&log).unwrap_or_default();
        // An error's hints follow it on further lines.
        let error = logged.lines().rfind(|line| line.starts_with("error "));
        let last = error.or(logged.lines().last()).unwrap_or("its log is empty");
        Err(Diagnostic::new(Code::Unavailable, format!("{name} exited during startup ({exit_status})"))
            .cause(last)
            .hint(format!("see {}", log.display())))
    }

    fn start_error(&self) -> Diagnostic {
        Diagnostic::new(
            Code::Unavailable,
            format!("timed out after {START_TIMEOUT:?} waiting for the cluster to start"),
        )
        .hint(format!("see {}", self.dir.join("log").display()))
    }

    /// Returns a client of the API.
    pub(super) fn api(&self) -> Api {
        Api::new(&Target { api: self.apis.clone(), timeout: Duration::from_secs(10), ..Target::default() })
    }

    /// Returns the addresses of the APIs.
    pub(super) fn apis(&self) -> Vec<String> {
        self.apis.clone()
    }

    /// Returns the addresses of the etcd API as etcdctl takes them, if it is on.
    pub(super) fn etcd_endpoints(&self) -> Option<String> {
        self.etcd.iter().map(ToString::to_string).reduce(|all, next| format!("{all},{next}"))
    }

    /// Returns the URL of the web console.
    pub(super) fn console(&self) -> String {
        format!("http://{}/console/", self.apis[0])
    }

    /// Returns whether a server has a second machine to move to.
    pub(super) fn can_fail_over(&self) -> bool {
        self.machines.len() > 1
    }

    /// Returns the address of the demo's server, on whichever machine it runs.
    pub(super) fn server_address(&self) -> SocketAddr {
        self.server_port.address
    }

    /// Returns the cluster's directory.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns where a machine's config sets are; `{machine}` stands for its name.
    pub(super) fn config_dir(&self, machine: &str) -> PathBuf {
        self.dir.join(machine).join("agent").join("config")
    }

    fn run_dir(&self, machine: &str) -> PathBuf {
        self.dir.join("run").join(machine)
    }

    /// Kills a machine: its agent and everything that runs on it, at once.
    pub(super) fn kill_machine(&mut self, machine: &str) -> Result<(), Diagnostic> {
        let process = self.machines.iter_mut().find(|process| process.name == machine);
        let process =
            process.ok_or_else(|| Diagnostic::new(Code::NotFound, format!("there is no machine {machine}")))?;
        process.kill();
        self.signal_shims(machine, Signal::KILL);
        Ok(())
    }

    fn signal_shims(&self, machine: &str, signal: Signal) {
        for shim in leaseward_machine::live_shims(&self.run_dir(machine)) {
            if let Some(pid) = i32::try_from(shim).ok().and_then(Pid::from_raw) {
                kill_process(pid, signal).ok();
            }
        }
    }

    /// Starts a machine's agent again.
    pub(super) fn start_machine(&mut self, machine: &str) -> Result<(), Diagnostic> {
        let dir = self.dir.clone();
        match self.machines.iter_mut().find(|process| process.name == machine) {
            Some(process) => process.start(&dir),
            None => Err(Diagnostic::new(Code::NotFound, format!("there is no machine {machine}"))),
        }
    }

    /// Ends every process. The cluster records nothing of this, so a kept one runs its servers again.
    pub(super) async fn stop(&mut self) {
        // The leader and the agents go first, or they would replace each server that exits.
        self.voters.iter_mut().chain(&mut self.machines).for_each(Process::kill);
        let machines: Vec<String> = self.machines.iter().map(|process| process.name.clone()).collect();
        for machine in &machines {
            self.signal_shims(machine, Signal::TERM);
        }

        let deadline = Instant::now() + Duration::from_secs(3);
        let has_live_shims = |cluster: &Self| {
            machines.iter().any(|machine| !leaseward_machine::live_shims(&cluster.run_dir(machine)).is_empty())
        };
        while has_live_shims(self) && Instant::now() < deadline {
            sleep(Duration::from_millis(20)).await;
        }
        for machine in &machines {
            self.signal_shims(machine, Signal::KILL);
        }
    }

    /// Removes everything that was stored.
    pub(super) fn remove(&self) {
        fs::remove_dir_all(&self.dir).ok();
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        for process in self.voters.iter_mut().chain(&mut self.machines) {
            process.kill();
        }
    }
}

impl Process {
    fn start(&mut self, dir: &Path) -> Result<(), Diagnostic> {
        let log = dir.join("log").join(format!("{}.log", self.name));
        let log = File::options().create(true).append(true).open(&log).map_err(|error| failed(log.display(), error))?;
        // This process keeps no copy, so that the port of a killed voter refuses connections.
        let listeners = inherited::send(&std::mem::take(&mut self.listeners));
        let child = Command::new(program())
            .args(["agent", "--die-with-parent", "--inherit-listeners", "--config"])
            .arg(&self.settings)
            .stdin(listeners.map_err(|error| failed("cannot pass its sockets to an agent", error))?)
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .map_err(|error| failed("cannot start an agent", error))?;
        self.child = Some(child);
        Ok(())
    }

    /// Returns the exit status if the process ended by itself.
    fn end(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().ok().flatten()
    }

    fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().ok();
            child.wait().ok();
        }
    }
}
