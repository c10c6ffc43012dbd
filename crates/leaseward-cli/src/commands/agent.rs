//! `leaseward agent`: the daemon. Runs a voter, a machine agent or both, depending on the settings.

pub(crate) mod credentials;
pub(crate) mod founding;
pub(crate) mod inherited;
mod machine;
mod notify;
mod ports;
mod service;
mod voter;

use std::io::{IsTerminal, stderr};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_core::internal::OwnNode;
use leaseward_os::{TaskSet, spawn};
use leaseward_raft::Backend;
use leaseward_raft::net::{ADDRESSES_FILE, keep_addresses_in};
use leaseward_raft::tls::Tls;
use leaseward_state::Code;
use leaseward_sync::format::secret::Key;
use rustix::fs::Mode;
use rustix::process::umask;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use self::machine::Machine;
use self::service::{Service, control};
use self::voter::LocalVoter;
use crate::args::AgentArguments;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer;
use crate::settings::{Role, Settings};
use crate::telemetry;

/// The exit status after a fatal error of the voter: `EX_SOFTWARE`.
const EXIT_FATAL: u8 = 70;

/// How long a machine's part that cannot open waits for the voter's error, which may explain its own.
const VOTER_ERROR_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the machine's part may take to stop. A stalled disk must not block the rest of the shutdown.
const AGENT_STOP_TIMEOUT: Duration = Duration::from_secs(5);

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
        settings.backup.ca_lock().map(|lock| lock.load()?.check()).transpose()?;
        printer::line(&format!("{} is valid", arguments.config.display()));
        return Ok(());
    }
    let inherited = if arguments.inherit_listeners { inherited::receive() } else { Ok(Vec::new()) };
    let inherited =
        inherited.map_err(|error| Diagnostic::new(Code::Io, format!("cannot inherit listeners: {error}")))?;
    run(settings, &arguments.config, arguments.control_socket.as_deref(), inherited).await
}

/// Runs until SIGTERM or SIGINT. Servers keep running then, until their shims stop them at the end of their leases.
/// SIGHUP reloads `file`.
async fn run(
    settings: Settings,
    file: &Path,
    control_socket: Option<&Path>,
    inherited: Vec<TcpListener>,
) -> Result<(), Diagnostic> {
    telemetry::init(&settings.log);
    leaseward_machine::os::file_limit::raise();
    // Whatever the caller's umask, other users write nothing of the agent's.
    let no_writes = Mode::WGRP | Mode::WOTH;
    umask(umask(no_writes) | no_writes);

    let (stop_requested, stop_signal, mut tasks) = (CancellationToken::new(), stopped(), TaskSet::new());
    let request_stop = stop_requested.clone();
    tasks.spawn(async move {
        stop_signal.await;
        request_stop.cancel();
    });
    let tls = credentials::load(&settings)?;
    let service = Service::begin(control_socket)?;
    tasks.spawn(reload(settings.clone(), file.to_owned()));
    tasks.spawn(keep_addresses_in(settings.node.data.join(ADDRESSES_FILE)));

    // A new node has no servers to keep, and its machine must not join a cluster that refuses the node.
    let is_new = !voter::has_identity(&settings) && !settings.agent_dir().join("session.json").exists();
    let (stop, own_node) = (CancellationToken::new(), OwnNode::default());
    let voter = (settings.node.role != Role::Member)
        .then(|| LocalVoter::start(settings.clone(), tls.clone(), own_node.clone(), stop.clone(), inherited));
    if let Some(voter) = voter.as_ref().filter(|_| is_new) {
        let Some(started) = stop_requested.run_until_cancelled(voter.first_run()).await else { return Ok(()) };
        started.map_err(|failure| failure.error)?;
    }

    let (mut running, mut handle, mut keep_running) = (None, None, KeepRunning::Never);
    if settings.is_machine() {
        let Machine { agent, adopted, has_peers, background_tasks } =
            open_machine(&settings, &tls, voter.as_ref(), own_node, &stop_requested).await?;
        keep_running = KeepRunning::new(!adopted.is_empty(), has_peers);
        handle = Some(agent.handle());
        running = Some((spawn(agent.run(adopted, stop.clone())), background_tasks));
    }
    service.started(voter.as_ref().map(|voter| voter.phase.clone()), handle);

    let mut outcome = Ok(());
    if let Some(voter) = &voter
        && let Some(Err(failure)) = stop_requested.run_until_cancelled(voter.first_run()).await
    {
        match keep_running.after(&failure) {
            true => voter::report(&failure),
            false => outcome = Err(failure.error),
        }
    }
    if outcome.is_ok() {
        // Without servers to keep, the daemon leaves the voter's restart to its service manager.
        match voter.as_ref().filter(|_| running.is_none()) {
            Some(voter) => {
                if let Some(failure) = stop_requested.run_until_cancelled(voter.failure()).await {
                    return Err(failure.error.hint("repair the cause, then start the agent again").exit(EXIT_FATAL));
                }
            }
            None => stop_requested.cancelled().await,
        }
        info!("shutting down; servers keep running until their lease deadlines");
    }

    // While the machine still renews its session, so that the handover takes no time from the servers' leases.
    if let Some(voter) = &voter {
        voter.prepare_stop().await;
    }

    // The machine's part stops first, because its last renewal may need this voter.
    service.stop().await;
    stop.cancel();
    if let Some((agent, _background_tasks)) = running {
        outcome = outcome.and(join_agent(AGENT_STOP_TIMEOUT, agent).await);
    }
    if let Some(voter) = voter
        && timeout(voter_stop_timeout(&settings), voter.stop()).await.is_err()
    {
        info!("exiting before the state store is closed; the next start replays the log");
    }
    outcome
}

/// Whether the daemon keeps running if its voter cannot start.
#[derive(Clone, Copy)]
enum KeepRunning {
    /// The machine has servers to keep.
    Always,
    /// The machine can take servers through other nodes, but a mistake in the setup should fail the start.
    AfterFaults,
    /// Nothing works without the voter.
    Never,
}

impl KeepRunning {
    fn new(has_servers: bool, has_peers: bool) -> Self {
        match (has_servers, has_peers) {
            (true, _) => Self::Always,
            (false, true) => Self::AfterFaults,
            (false, false) => Self::Never,
        }
    }

    fn after(self, failure: &voter::Failure) -> bool {
        matches!((self, failure.is_setup), (Self::Always, _) | (Self::AfterFaults, false))
    }
}

/// Opens the machine's part. After a request to stop, it does not wait long for a directory that does not respond.
async fn open_machine(
    settings: &Settings,
    tls: &Tls,
    voter: Option<&LocalVoter>,
    own_node: OwnNode,
    stop_requested: &CancellationToken,
) -> Result<Machine, Diagnostic> {
    let stop_deadline = async {
        stop_requested.cancelled().await;
        sleep(AGENT_STOP_TIMEOUT).await;
    };
    let opened = tokio::select! {
        opened = machine::open(settings, tls, voter, own_node) => opened,
        () = stop_deadline => return Err(stop_timeout_error()),
    };
    // A second agent fails in both parts, and the voter names the port or directory that is in use.
    if let (Err(_), Some(voter)) = (&opened, voter)
        && let Ok(Err(failure)) = timeout(VOTER_ERROR_TIMEOUT, voter.first_run()).await
    {
        return Err(failure.error);
    }
    opened
}

/// The servers' leases run out until the next agent starts, and the state store's low-priority thread can take seconds
/// on a busy host. Acknowledged writes are durable without it. On PostgreSQL a node has no log, and a recovery may need
/// the snapshot that it writes last.
fn voter_stop_timeout(settings: &Settings) -> Duration {
    let is_urgent = settings.is_machine() && settings.leasing.backend == Backend::Raft;
    if is_urgent { settings.timing.lease_ttl.0 / 10 } else { Duration::MAX }
}

/// Waits for an agent that was told to stop.
pub(crate) async fn join_agent(time_limit: Duration, agent: JoinHandle<()>) -> Result<(), Diagnostic> {
    let ended = timeout(time_limit, agent).await.map_err(|_| stop_timeout_error())?;
    ended.map_err(|error| Diagnostic::new(Code::Internal, format!("the agent failed: {error}")))
}

pub(crate) fn stop_timeout_error() -> Diagnostic {
    Diagnostic::new(Code::TimedOut, "timed out waiting for the agent to stop; exiting without it")
        .hint("check for a hung disk, hook or reload; the next agent takes over what is left")
}

/// Reloads the settings at each SIGHUP. The log level takes effect at once, and other changes are reported as not
/// applied.
async fn reload(mut current: Settings, file: PathBuf) {
    let mut hangups = signal(SignalKind::hangup()).expect("signal handlers can be installed");
    let url = current.leasing.url().ok();
    while hangups.recv().await.is_some() {
        let new = match Settings::read_strictly(&file) {
            Ok(new) => new,
            Err(error) => {
                error!(file = %file.display(), why = %error, "cannot reload settings; keeping the current ones");
                continue;
            }
        };
        if new.log.level != current.log.level {
            telemetry::set_level(&new.log.level);
            current.log.level.clone_from(&new.log.level);
        }
        info!(log_level = new.log.level, "settings reloaded");
        let mut changed = current.differing_sections(&new);
        if new.leasing == current.leasing && new.leasing.url().ok() != url {
            changed.push("leasing");
        }
        if !changed.is_empty() {
            warn!(changed = changed.join(", "), "changed settings take effect only after an agent restart");
        }
    }
}

/// Returns a future that completes at the next signal to stop. The handlers are installed at once.
pub(crate) fn stopped() -> impl Future<Output = ()> {
    let mut term = signal(SignalKind::terminate()).expect("signal handlers can be installed");
    let mut int = signal(SignalKind::interrupt()).expect("signal handlers can be installed");
    let mut hangup = signal(SignalKind::hangup()).expect("signal handlers can be installed");
    async move {
        tokio::select! {
            _ = term.recv() => {}
            _ = int.recv() => {}
            // On a terminal, SIGHUP means that it was closed. Otherwise it requests a reload.
            _ = hangup.recv(), if stderr().is_terminal() => {}
        }
    }
}

/// Ends this process when its parent ends. For development clusters.
pub(crate) fn die_with_parent() {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL)).ok();
}
