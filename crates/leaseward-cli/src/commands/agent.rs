//! `leaseward agent`: the daemon. Runs a voter, a machine agent or both, depending on the settings.

mod address_book;
pub(crate) mod credentials;
mod notify;
mod service;

use std::io::{IsTerminal, stderr};
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use leaseward::agent::{Agent, AgentConfig};
use leaseward::client::balance::{self, Balancer};
use leaseward::client::{Client, enrolment};
use leaseward::voter::Voter;
use leaseward_etcd::internal as etcd;
use leaseward_http::Api;
use leaseward_raft::StartOptions;
use leaseward_raft::net::connector::Connector;
use leaseward_raft::tls::Tls;
use leaseward_state::Code;
use leaseward_sync::format::secret::Key;
use rustix::fs::Mode;
use rustix::process::umask;
use tokio::net::{TcpListener, UnixListener};
use tokio::runtime::{Builder, Handle};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use self::address_book::AddressBook;
use self::service::{Service, control};
use crate::args::AgentArguments;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer;
use crate::settings::agent::agent_config;
use crate::settings::{Role, Settings};
use crate::telemetry;

/// How long a machine's part may take to end: a disk that does not answer must not keep the rest.
const AGENT_STOPS_WITHIN: Duration = Duration::from_secs(5);

pub(crate) async fn main(arguments: AgentArguments) -> Result<(), Diagnostic> {
    if arguments.die_with_parent {
        die_with_parent();
    }
    if arguments.hand_over {
        return control::request_hand_over(arguments.control_socket.as_deref()).await;
    }
    let read = if arguments.check { Settings::read_strictly } else { Settings::read };
    let settings = read(&arguments.config)?;
    if arguments.check {
        if settings.expects_certificate() {
            credentials::load(&settings)?;
        }
        if let Some(database) = settings.database()?
            && let Some(path) = settings.leasing.exposed_file(&database, &arguments.config)
        {
            printer::note!("warning: every user can read the database password in {}; set mode 600", path.display());
        }
        for path in settings.machine.keys.iter().filter(|_| settings.is_machine()) {
            Key::read(path).map_err(|error| Diagnostic::new(error.code(), format!("machine.keys: {error}")))?;
        }
        printer::line(&format!("{} is valid", arguments.config.display()));
        return Ok(());
    }
    run(settings, &arguments.config, arguments.control_socket.as_deref()).await
}

/// Runs until SIGTERM or SIGINT. Servers go on then; their shims end them when their lease runs out. SIGHUP has `file` read again.
pub(crate) async fn run(settings: Settings, file: &Path, control_socket: Option<&Path>) -> Result<(), Diagnostic> {
    telemetry::init(&settings.log);
    leaseward_node::os::file_limit::raise();
    // Whatever the caller's umask, other users write nothing of the agent's.
    let no_writes = Mode::WGRP | Mode::WOTH;
    umask(umask(no_writes) | no_writes);
    let stop = CancellationToken::new();
    let mut tasks = JoinSet::new();
    let (mut machine, mut handle, mut outcome) = (None, None, Ok(()));
    let mut voter_stops_within = Duration::MAX;
    let tls = credentials::load(&settings)?;
    let service = Service::begin(&settings.node.data, control_socket)?;
    tasks.spawn(reload(settings.clone(), file.to_owned()));
    let voter = match settings.node.role {
        Role::Voter | Role::Witness => Some(start_voter(&settings, &tls, &stop, &mut tasks).await?),
        Role::Member => None,
    };
    // Before a watchdog is opened: who is killed beside one has the machine reset.
    let (told, heard) = (CancellationToken::new(), stopped());
    tasks.spawn({
        let told = told.clone();
        async move {
            heard.await;
            told.cancel();
        }
    });
    if settings.is_machine() {
        let mut config = agent_config(&settings)?;
        // On PostgreSQL a node has no log, and a recovery may need the snapshot that it writes last.
        if settings.leasing.backend == leaseward_raft::Backend::Raft {
            voter_stops_within = config.ttl / 10;
        }
        config.blobs = voter.as_ref().map(|voter| voter.content().arrivals().clone());
        answer_load_balancers(&settings, &config, &mut tasks).await?;
        let mut addresses = settings.cluster.join.clone();
        balance::rank(&config.machine, &mut addresses);
        let own = voter.as_ref().map(|voter| (voter.replica().node(), settings.peer_listen().to_string()));
        if let Some((_, address)) = &own {
            addresses.insert(0, address.clone());
        }
        let book = AddressBook::open(&config.data, &settings.cluster.join);
        let mut known = book.after(&addresses);
        balance::rank(&config.machine, &mut known[addresses.len()..]);
        let client = Client::with_connector(known, Connector::Migrating(settings.transport(), tls.clone()));
        let balancer = Balancer::new(&client, config.machine.clone(), own);
        // On a thread of its own: it may be held up by a directory that does not answer.
        let opening = tokio::spawn(Agent::open(config, client.clone()));
        // Who is told to stop meanwhile does not wait for what may never answer.
        let late = async {
            told.cancelled().await;
            sleep(AGENT_STOPS_WITHIN).await;
        };
        tokio::select! {
            opened = opening => {
                let (agent, adopted) = opened.expect("opening the agent does not panic")?;
                let agent = agent.with_gateways(settings.machine.gateways.clone());
                if voter.is_none() {
                    tasks.spawn(enrolment::keep_current(client.clone(), tls.clone()));
                }
                tasks.spawn(book.keep(client, balancer));
                handle = Some(agent.handle());
                let stop = stop.clone();
                machine = Some(tokio::spawn(async move { agent.run(adopted, stop).await }));
            }
            () = late => outcome = Err(not_stopped()),
        }
    }
    if tls.credentials().is_some()
        && let Err(error) = credentials::protect_data(&settings)
    {
        warn!("{}", error.what());
    }
    service.started(voter.as_ref().map(|voter| voter.replica().clone()), handle);
    told.cancelled().await;
    service.stop().await;
    info!("shutting down; servers keep running until their lease deadlines");
    stop.cancel();
    if let Some(machine) = machine {
        outcome = joined(AGENT_STOPS_WITHIN, machine).await;
    }
    // The servers' leases run out until the next agent starts, and the state store's low-priority thread can take
    // seconds on a busy host. Acknowledged writes are durable without it.
    if let Some(voter) = voter
        && timeout(voter_stops_within, voter.stop()).await.is_err()
    {
        info!("exiting before the state store is closed; the next start replays the log");
    }
    tasks.abort_all();
    outcome
}

/// Waits for an agent that was told to stop.
pub(crate) async fn joined(within: Duration, agent: JoinHandle<()>) -> Result<(), Diagnostic> {
    let ended = timeout(within, agent).await.map_err(|_| not_stopped())?;
    ended.map_err(|error| Diagnostic::new(Code::Internal, format!("the agent failed: {error}")))
}

pub(crate) fn not_stopped() -> Diagnostic {
    Diagnostic::new(Code::TimedOut, "timed out waiting for the agent to stop; exiting without it")
        .hint("check for a hung disk, hook or reload; the next agent takes over what is left")
}

/// Starts the consensus thread, which runs until the process ends.
fn consensus_runtime() -> Result<Handle, Diagnostic> {
    let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("leaseward-raft").enable_all().build();
    let runtime =
        runtime.map_err(|error| Diagnostic::new(Code::Io, format!("cannot start the consensus thread: {error}")))?;
    Ok(Box::leak(Box::new(runtime)).handle().clone())
}

async fn start_voter(
    settings: &Settings,
    tls: &Tls,
    stop: &CancellationToken,
    tasks: &mut JoinSet<()>,
) -> Result<Arc<Voter>, Diagnostic> {
    let (listener, _) = listen(settings.node.listen, "node.listen").await?;
    let etcd_port = match settings.etcd.listen {
        Some(address) => Some(listen(address, "etcd.listen").await?),
        None => None,
    };
    let (replica, start) = settings.replica();
    let mut options = StartOptions::default();
    (options.tls, options.form_cluster) = (Some(tls.clone()), settings.cluster.bootstrap_expect.is_some());
    options.database = settings.leasing.database()?;
    options.consensus_runtime = Some(consensus_runtime()?);
    let voter = Arc::new(Voter::start_with(replica, start, options, settings.storage.content_kept.0).await?);
    if let Some(trust) = settings.access.trust_local_users {
        voter.replica().trust_local_users(trust);
    }
    tasks.spawn(warn_of_open_access(voter.replica().clone()));
    let api = Api::new(voter.replica().clone(), Arc::new(voter.content().clone()));
    info!(api = %settings.node.listen, peers = %settings.peer_listen(), node = voter.replica().node(), "voter started");
    if let Some(path) = settings.socket() {
        serve_locally(&path, api.clone(), tasks);
    }
    tasks.spawn(async move {
        if let Err(error) = leaseward_http::serve(listener, api).await {
            error!(%error, "API server failed");
        }
    });
    let replica = voter.replica().clone();
    match etcd_port {
        Some(port) => tasks.spawn(etcd::serve(replica, port, settings.etcd.advertise.clone(), stop.clone())),
        None => tasks.spawn(etcd::withdraw_client_url(replica)),
    };
    Ok(voter)
}

/// Binds the address of the setting `key`, and returns the listener with the port that it got.
async fn listen(address: SocketAddr, key: &str) -> Result<(TcpListener, SocketAddr), Diagnostic> {
    let bound = TcpListener::bind(address).await.and_then(|listener| listener.local_addr().map(|at| (listener, at)));
    bound.map_err(|error| {
        Diagnostic::new(Code::Io, format!("cannot listen on {address}: {error}"))
            .hint(format!("the port may be in use; change {key}"))
    })
}

async fn warn_of_open_access(replica: leaseward_raft::Replica) {
    // Only a current state shows the age of the cluster, and whether it has tokens.
    while replica.read().await.is_err() {
        sleep(Duration::from_secs(1)).await;
    }
    if let Some(warning) = leaseward_http::open_access_warning(&replica) {
        warn!("{warning}");
    }
}

/// Serves the API on a UNIX socket too, if that can be done: nothing else depends on it.
fn serve_locally(path: &Path, api: Api, tasks: &mut JoinSet<()>) {
    match bind(path) {
        Ok(Some(listener)) => {
            let own = rustix::process::geteuid().as_raw();
            info!(socket = %path.display(), "API listening on the local socket");
            tasks.spawn(async move {
                if let Err(error) = leaseward_http::serve_local(listener, api, own).await {
                    error!(%error, "API server on the local socket failed");
                }
            });
        }
        Ok(None) => warn!(socket = %path.display(), "local socket is in use by another agent; continuing without it"),
        Err(error) => warn!(socket = %path.display(), %error, "cannot bind the local socket; continuing without it"),
    }
}

/// Returns the listener, unless somebody listens there already. What a dead agent left there is replaced.
fn bind(path: &Path) -> std::io::Result<Option<UnixListener>> {
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        return Ok(None);
    }
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir)?;
    }
    if std::fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket()) {
        std::fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(Some(listener))
}

/// Tells load balancers whether this machine should get requests, where the settings ask for it.
async fn answer_load_balancers(
    settings: &Settings,
    config: &AgentConfig,
    tasks: &mut JoinSet<()>,
) -> Result<(), Diagnostic> {
    let Some(address) = settings.machine.readiness else { return Ok(()) };
    let (listener, _) = listen(address, "machine.readiness").await?;
    info!(%address, "readiness endpoint listening");
    tasks.spawn(Arc::clone(&config.readiness).serve(listener));
    Ok(())
}

/// Reads the settings again at each SIGHUP: how much is logged counts at once, and of the rest it is said that it does not.
async fn reload(mut known: Settings, file: PathBuf) {
    let mut hangups = signal(SignalKind::hangup()).expect("signal handlers can be installed");
    let url = known.leasing.url().ok();
    while hangups.recv().await.is_some() {
        let new = match Settings::read_strictly(&file) {
            Ok(new) => new,
            Err(why) => {
                error!(file = %file.display(), %why, "cannot reload settings; keeping the current ones");
                continue;
            }
        };
        if new.log.level != known.log.level {
            telemetry::set_level(&new.log.level);
            known.log.level.clone_from(&new.log.level);
        }
        info!(level = new.log.level, "settings reloaded");
        let mut unlike = known.sections_unlike(&new);
        if new.leasing == known.leasing && new.leasing.url().ok() != url {
            unlike.push("leasing");
        }
        if !unlike.is_empty() {
            warn!(changed = unlike.join(", "), "changed settings take effect only after an agent restart");
        }
    }
}

/// Returns once this process is told to stop, by a signal that comes from now on.
pub(crate) fn stopped() -> impl Future<Output = ()> {
    let mut term = signal(SignalKind::terminate()).expect("signal handlers can be installed");
    let mut int = signal(SignalKind::interrupt()).expect("signal handlers can be installed");
    let mut hangup = signal(SignalKind::hangup()).expect("signal handlers can be installed");
    async move {
        tokio::select! {
            _ = term.recv() => {}
            _ = int.recv() => {}
            // Its terminal is closed. Elsewhere somebody wants the settings read again.
            _ = hangup.recv(), if stderr().is_terminal() => {}
        }
    }
}

/// Ends this process when its parent ends. For clusters that somebody plays with.
pub(crate) fn die_with_parent() {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL)).ok();
}
