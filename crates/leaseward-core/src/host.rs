//! Runs the agent inside a host program.
//!
//! The agent needs two helper processes: a shim for each server, and a template renderer. The host's own executable
//! serves as both if `main` begins with [`run_helper`]:
//!
//! ```no_run
//! use std::process::ExitCode;
//!
//! fn main() -> Result<ExitCode, leaseward::BoxError> {
//!     if let Some(code) = leaseward::host::run_helper() {
//!         return Ok(code);
//!     }
//!     tokio::runtime::Runtime::new()?.block_on(async {
//!         let cluster = leaseward::Cluster::connect_member("10.0.0.11:7421", "/var/lib/myapp/tls").await?;
//!         let agent = cluster.agent(leaseward::host::agent_config("m1", "/var/lib/myapp/agent")?).await?;
//!         tokio::signal::ctrl_c().await?;
//!         agent.stop().await?;
//!         Ok(ExitCode::SUCCESS)
//!     })
//! }
//! ```
//!
//! Alternatively, install the `leaseward` binary of the same release and pass its path to [`AgentConfig::new`].

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leaseward_os::{TaskSet, spawn};
use leaseward_raft::BoxedFuture;
use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::{ADDRESSES_FILE, keep_addresses_in};
use leaseward_raft::tls::{Tls, TlsFiles};
use leaseward_state::{Code, MachineName};
use leaseward_sync::member::template::{
    Filler, {self},
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::agent::AgentHandle;
use crate::agent::address_book::AddressBook;
use crate::agent::own_node::OwnNode;
use crate::agent::run::Agent;
use crate::background::Background;
use crate::client::balance::Balancer;
use crate::client::{Client, enrolment};
use crate::cluster::builder::Contacts;
use crate::cluster::{Builder, Cluster};
use crate::error::{Error, Result};
use crate::machine::AgentConfig;
use crate::voter::embedded::AgentRuntime;

const SHIM: &str = "--leaseward-shim";
const RENDERER: &str = "--leaseward-render";

/// How often an agent reads its node's certificate and port.
const FOLLOW_NODE_INTERVAL: Duration = Duration::from_millis(500);

/// Whether this executable acts as a helper. Otherwise, starting one would run the host program again.
static RUNS_HELPERS: AtomicBool = AtomicBool::new(false);

/// Runs a helper if this process was started as one, and returns the code with which `main` must exit. Otherwise
/// returns `None` at once.
///
/// Call it before any thread starts, and so not under `#[tokio::main]`: a shim must have only one thread.
#[must_use = "`main` must exit with this code"]
pub fn run_helper() -> Option<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    match arguments.next() {
        Some(first) if first == SHIM => Some(leaseward_machine::shim::main(arguments.collect::<Vec<_>>())),
        Some(first) if first == RENDERER => Some(template::main()),
        _ => {
            RUNS_HELPERS.store(tokio::runtime::Handle::try_current().is_err(), Ordering::Relaxed);
            None
        }
    }
}

pub(crate) fn renderer() -> Option<Filler> {
    RUNS_HELPERS.load(Ordering::Relaxed).then(|| Filler { arguments: vec![RENDERER.into()], ..Filler::this_program() })
}

/// Returns the default settings of an agent whose helpers are this executable.
///
/// # Errors
/// [`Error::Name`] for an invalid machine name. `LW0104` unless [`run_helper`] was called outside a Tokio runtime.
pub fn agent_config(machine: &str, data: impl Into<PathBuf>) -> Result<AgentConfig> {
    let reason = "call `leaseward::host::run_helper` at the start of `main`, before the Tokio runtime is built";
    let renderer = renderer().ok_or_else(|| refused(Code::BadValue, reason))?;
    let exe = std::env::current_exe().unwrap_or_else(|_| renderer.exe.clone());
    let config = AgentConfig::new(MachineName::new(machine)?, data, exe);
    Ok(AgentConfig { shim_arguments: vec![SHIM.into()], filler: Some(renderer), ..config })
}

fn refused(code: Code, reason: &str) -> Error {
    Error::Start { code: code.into(), why: format!("cannot run the agent: {reason}") }
}

impl Cluster {
    /// Connects over TLS as an enrolled machine, in order to run its [agent](Cluster::agent). `tls_dir` is as for
    /// [`Builder::tls`](crate::Builder::tls). A member's certificate permits nothing else.
    ///
    /// # Errors
    /// As [`Cluster::connect_tls`], and if the directory has no valid certificate.
    pub async fn connect_member(addresses: &str, tls_dir: impl Into<PathBuf>) -> Result<Self> {
        let tls_dir = tls_dir.into();
        let saved_addresses = keep_addresses_in(tls_dir.join(ADDRESSES_FILE));
        let tls = Tls::open(TlsFiles::in_dir(tls_dir), false)?;
        tls.enrolled()?;
        let addresses = leaseward_state::value::peers(addresses)?;
        let client = Client::with_connector(addresses, Connector::Machine(tls));
        client.keep(Some(Arc::new(AbortOnDropHandle::new(spawn(saved_addresses)))));
        client.learn().await?;
        Ok(Self::with_client(client))
    }

    /// Runs an agent on threads of its own: this machine then runs servers and syncs config sets, and its certificate
    /// is renewed. Get `config` from [`agent_config`].
    ///
    /// # Errors
    /// As [`Agent::open`]. `LW0403` if the handle uses an access token or another member's certificate, and `LW0104` if
    /// [`AgentConfig::shim_exe`] does not exist.
    pub async fn agent(&self, mut config: AgentConfig) -> Result<RunningAgent> {
        let client = self.client().another();
        let (has_node, mut maintenance) = (self.local_addr().is_some(), Maintenance::new());
        if !has_node {
            if let Some(tls) = member_credentials(&client, &config.machine)? {
                maintenance.push(Box::pin(enrolment::keep_current(client.clone(), tls)));
            }
            maintenance.push(Box::pin(Balancer::new(&client, config.machine.clone(), None).run()));
        }
        config.blobs = config.blobs.or_else(|| self.voter().map(|voter| voter.content().arrivals().clone()));
        start(config, client, maintenance).await
    }
}

impl Builder {
    /// Runs the agent of this node's machine in the background, as [`Cluster::agent`] does, but without waiting for the
    /// node. Call it before [`Builder::start`]: the agent then keeps its servers through the other nodes while this one
    /// opens a large data directory, or cannot start at all.
    ///
    /// The agent is independent of the node's [`Cluster`]. Stop it before you shut that down.
    ///
    /// ```no_run
    /// # async fn program(node: leaseward::Builder) -> leaseward::Result<()> {
    /// let agent = node.agent(leaseward::host::agent_config("m1", "/var/lib/myapp/agent")?).await?;
    /// let cluster = node.start().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Cluster::agent`], and `LW0104` if a required setting is missing.
    pub async fn agent(&self, config: AgentConfig) -> Result<RunningAgent> {
        let Contacts { peers, tls, transport } = self.contacts()?;
        let saved_addresses = keep_addresses_in(config.data.join(ADDRESSES_FILE));
        let book = AddressBook::open(&config.data, &peers);
        let mut addresses = book.addresses(&config.machine);
        // This machine's node comes last, because it may listen long before it responds.
        let own_address = self.own_address();
        addresses.retain(|address| Some(address) != own_address.as_ref());
        addresses.extend(own_address);
        let client = Client::with_connector(addresses, Connector::Migrating(transport, tls.clone()));

        let balancer = Balancer::new(&client, config.machine.clone(), None);
        let (node, learner) = (self.clone(), client.clone());
        // The node gets its certificate and its port at its first start, and renews the certificate later.
        let follow_node = async move {
            loop {
                tls.reload().await.ok();
                learner.add_addresses(node.own_address().iter());
                sleep(FOLLOW_NODE_INTERVAL).await;
            }
        };
        let keep_book = book.keep(client.clone(), balancer, OwnNode::default());
        start(config, client, vec![Box::pin(saved_addresses), Box::pin(keep_book), Box::pin(follow_node)]).await
    }
}

/// The tasks that run for as long as an agent does.
type Maintenance = Vec<BoxedFuture<'static, ()>>;

async fn start(mut config: AgentConfig, client: Client, maintenance: Maintenance) -> Result<RunningAgent> {
    if config.shim_exe.is_absolute() && !config.shim_exe.is_file() {
        let reason = format!("{} does not exist: install it, or use `host::agent_config`", config.shim_exe.display());
        return Err(refused(Code::BadValue, &reason));
    }
    if config.filler.is_none() && config.shim_arguments == ["shim"] {
        // The `leaseward` binary. In this process, a template could exhaust the host's memory.
        config.filler = Some(Filler { exe: config.shim_exe.clone(), ..Filler::this_program() });
    }

    let runtime = AgentRuntime::start()?;
    let (agent, adopted) = runtime.run(Agent::open(config, client.clone())).await?;
    let (handle, exit) = (agent.handle(), CancellationToken::new());
    let task = Background::spawn(&client, |stop| {
        let (handle, exit) = (handle.clone(), exit.clone());
        let run = async move {
            let _maintenance = TaskSet::from_iter(maintenance);
            let hand_over = async {
                stop.cancelled().await;
                let outcome = if exit.is_cancelled() { Ok(()) } else { handle.hand_over().await };
                exit.cancel();
                outcome
            };
            let ((), outcome) = tokio::join!(agent.run(adopted, exit.clone()), hand_over);
            outcome
        };
        // The host may block its own runtime from now on, so the agent must not wait to be polled there.
        let outcome = runtime.run(run);
        async move {
            let _runtime = runtime;
            outcome.await
        }
    });
    Ok(RunningAgent { handle, exit, task })
}

/// Refuses credentials with which the agent would only retry for ever.
fn member_credentials(client: &Client, machine: &MachineName) -> Result<Option<Tls>> {
    let reason = match client.connector() {
        Connector::Program(..) => "an access token cannot act as a machine: use `Cluster::connect_member`".to_owned(),
        Connector::Machine(tls) | Connector::Migrating(_, tls) => match tls.credentials() {
            Some(current) if current.certificate.subject.name != *machine => {
                format!("the certificate is for {}, not {machine}: use that name", current.certificate.subject.name)
            }
            _ => return Ok(Some(tls.clone())),
        },
        _ => return Ok(None),
    };
    Err(refused(Code::PermissionDenied, &reason))
}

/// An agent from [`Cluster::agent`]. Dropping it, or shutting the cluster handle down, acts as [`RunningAgent::stop`].
/// A shutdown waits only 5 s for that, so call `stop` first if servers need longer.
#[must_use = "an agent stops when it is dropped"]
#[derive(Debug)]
pub struct RunningAgent {
    handle: AgentHandle,
    exit: CancellationToken,
    task: Background,
}

impl RunningAgent {
    /// Returns a handle for health checks.
    #[must_use]
    pub fn handle(&self) -> &AgentHandle {
        &self.handle
    }

    /// Stops the servers gracefully, hands them over to other machines, and stops the agent. Cancel safe.
    ///
    /// # Errors
    /// As [`AgentHandle::hand_over`].
    pub async fn stop(self) -> Result<()> {
        self.task.stop().await
    }

    /// Stops only the agent, for a restart of the host. An agent that starts within the TTL adopts the servers;
    /// otherwise their shims stop them. Cancel safe.
    pub async fn detach(self) {
        self.exit.cancel();
        self.task.stop().await.ok();
    }
}
