//! Checks that servers and services stay up, so that exit code 0 means that a start has worked.
//!
//! Invariant: a run is identified by its token and its restart count, so a crash between two checks is not missed.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_http::model::{
    Server, ServerList, ServerOutput, ServerPhase, Service, ServiceList, ServicePhase, StringU64, Wanted,
};
use leaseward_state::Code;
use tokio::time::{Instant, sleep};

use super::specs::Specs;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::note;
use crate::session::Session;

/// How many lines of a failed server's log are printed.
const LOG_LINES: u32 = 20;

/// The longest interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Servers and services, by name.
#[derive(Debug, Clone, Default)]
pub(crate) struct Workload {
    pub(crate) servers: Vec<String>,
    pub(crate) services: Vec<String>,
}

impl Workload {
    pub(crate) fn from_servers(names: impl IntoIterator<Item = String>) -> Self {
        Self { servers: names.into_iter().collect(), services: Vec::new() }
    }
}

/// The token and the restart count of each process that an object consists of.
type Run = Vec<(Option<StringU64>, u32)>;

/// The servers and services at one moment.
struct Snapshot {
    servers: BTreeMap<String, Server>,
    services: BTreeMap<String, Service>,
}

impl Snapshot {
    async fn fetch(session: &Session, workload: &Workload) -> Result<Self, Diagnostic> {
        let route = match (&workload.servers[..], workload.services.is_empty()) {
            ([only], true) => Route::from("/v1/servers").with("prefix", only),
            _ => Route::from("/v1/servers"),
        };
        let ServerList { items, per_machine, .. } = session.api.list(route).await?;
        let services = match workload.services.is_empty() {
            true => Vec::new(),
            false => session.api.list::<ServiceList>("/v1/services").await?.items,
        };
        Ok(Self {
            servers: items.into_iter().chain(per_machine).map(|server| (server.name.clone(), server)).collect(),
            services: services.into_iter().map(|service| (service.name.clone(), service)).collect(),
        })
    }

    fn is_stopped(&self, server: &str) -> bool {
        self.servers.get(server).is_some_and(|server| server.wanted == Wanted::Stopped)
    }

    /// Leaves out what an operator has stopped or suspended.
    fn wanted(&self, workload: &Workload) -> Workload {
        let is_wanted = |name: &&String| {
            self.servers.get(*name).is_some_and(|server| server.wanted == Wanted::Running && !server.suspended)
        };
        let has_host = |name: &&String| {
            let candidates = self.services.get(*name).map_or(&[][..], |service| &service.spec.candidates);
            let is_off =
                |name: &String| self.is_stopped(name) || self.servers.get(name).is_some_and(|server| server.suspended);
            !if candidates.is_empty() { self.servers.keys().all(is_off) } else { candidates.iter().all(is_off) }
        };
        Workload {
            servers: workload.servers.iter().filter(is_wanted).cloned().collect(),
            services: workload.services.iter().filter(has_host).cloned().collect(),
        }
    }

    /// Returns a server's run while it is up. Fails if waiting cannot help.
    fn server_run(&self, name: &str) -> Result<Option<Run>, Diagnostic> {
        let Some(server) = self.servers.get(name).filter(|server| server.wanted == Wanted::Running) else {
            return Err(Diagnostic::new(Code::Superseded, format!("{name} was stopped or removed meanwhile"))
                .hint(format!("leaseward events --for server/{name}      show who did that")));
        };
        if server.phase == ServerPhase::Failed {
            return Err(failed(server));
        }
        let instances = || server.instances.iter().filter_map(|name| self.servers.get(name));
        let is_running = |it: &&Server| it.phase == ServerPhase::Running;
        // The rollout of a paused server has not begun, and its instances keep running.
        let awaits_rollout = server.paused.is_some()
            && instances().next().is_some()
            && instances().all(|instance| is_running(&instance) || instance.wanted == Wanted::Stopped);
        let runs = instances().filter(is_running).chain([server]).map(|instance| (instance.token, instance.restarts));
        Ok((is_running(&server) || awaits_rollout).then(|| runs.collect()))
    }

    fn service_run(&self, name: &str) -> Option<Run> {
        self.services
            .get(name)
            .filter(|service| service.phase == ServicePhase::Active)
            .map(|service| vec![(service.token, 0)])
    }

    fn describe(&self, (kind, name): (&str, &str)) -> String {
        let Some(server) = self.servers.get(name).filter(|_| kind == "server") else {
            return format!("service {name}: {}", self.services.get(name).map_or("removed", |service| &service.status));
        };
        let failure =
            server.failures.last().map_or_else(String::new, |failure| format!("; its last failure: {}", failure.why));
        format!("server {name}: {}{failure}", server.status)
    }
}

/// Returns the error for a server that has failed.
pub(crate) fn failed(server: &Server) -> Diagnostic {
    let name = &server.name;
    let when = if server.retrying {
        "retry at once, instead of after the backoff"
    } else {
        "try again, once the cause is fixed"
    };
    Diagnostic::new(Code::ServerFailed, format!("{name} failed: {}", server.status))
        .hint(format!("leaseward server start {name}      {when}"))
        .exit(1)
}

/// Waits until everything of `workload` that should run has been up for `stable_for` without a break.
pub(crate) async fn wait_until_steady(
    session: &Session,
    workload: &Workload,
    stable_for: Duration,
) -> Result<(), Diagnostic> {
    if session.global.no_wait || session.api.is_dry_run() || workload.servers.is_empty() && workload.services.is_empty()
    {
        return Ok(());
    }
    let first = Snapshot::fetch(session, workload).await?;
    let wanted = first.wanted(workload);

    // What is down now may need a whole restart. The time to stay up is never taken from the user's timeout.
    let down = wanted.servers.iter().filter(|name| matches!(first.server_run(name), Ok(None)));
    let (down, has_services): (Vec<_>, _) = (down.take(16).collect(), !wanted.services.is_empty());
    let restart = async {
        let specs = if down.is_empty() { Specs::default() } else { Specs::fetch(session).await };
        let activation =
            first.services.values().filter(|_| has_services).map(crate::service::commands::cycle_time).max();
        down.iter().map(|name| specs.restart_time(name)).max().unwrap_or_default() + activation.unwrap_or_default()
    };
    let mut session = session.extended(restart).await;
    session.global.timeout = session.global.timeout.saturating_add(stable_for);

    let (mut up_since, mut unsteady) = (BTreeMap::<_, (Run, Instant)>::new(), Vec::new());
    let is_steady = async || loop {
        let now = Snapshot::fetch(&session, &wanted).await?;
        let mut left = Some(Duration::ZERO);
        unsteady.clear();
        let servers = wanted.servers.iter().map(|name| (("server", name.as_str()), now.server_run(name)));
        let services = wanted.services.iter().map(|name| (("service", name.as_str()), Ok(now.service_run(name))));
        for (object, run) in servers.chain(services) {
            let run = run.inspect_err(|_| unsteady = vec![(object, String::new())])?;
            let since = up_since.remove(&object).filter(|(before, _)| run.as_ref() == Some(before));
            let since = since.or(run.map(|run| (run, Instant::now())));
            let remaining = since.as_ref().map(|(_, at)| stable_for.saturating_sub(at.elapsed()));
            if remaining != Some(Duration::ZERO) {
                unsteady.push((object, now.describe(object)));
            }
            left = left.zip(remaining).map(|(left, remaining)| left.max(remaining));
            up_since.extend(since.map(|since| (object, since)));
        }
        match left {
            Some(left) if !left.is_zero() => sleep(left.min(POLL_INTERVAL)).await,
            _ => return Ok(left.is_some()),
        }
    };
    let Err(error) = session.until(&format!("everything to stay up for {stable_for:?}"), is_steady).await else {
        return Ok(());
    };

    let Some(((kind, name), _)) = unsteady.first() else { return Err(error) };
    let error = match error.code == Code::TimedOut {
        true => error
            .cause_lines(unsteady.iter().map(|(_, reason)| reason.clone()).collect())
            .hint(format!("leaseward explain {kind}/{name}      show the cause")),
        false => error,
    };
    Err(if *kind == "server" { print_log_tail(&session, name, error).await } else { error })
}

/// Prints the end of a server's log, if the error says that the server does not run. Returns the error.
pub(crate) async fn print_log_tail(session: &Session, name: &str, error: Diagnostic) -> Diagnostic {
    if error.code != Code::ServerFailed && error.code != Code::TimedOut {
        return error;
    }
    let Ok(now) = Snapshot::fetch(session, &Workload::from_servers([name.to_owned()])).await else { return error };
    // Of a per-machine server, an instance that is in trouble has the log.
    let instances = now.servers.values().filter(|instance| instance.instance_of.as_deref() == Some(name));
    let worst = instances.max_by_key(|instance| {
        (instance.phase != ServerPhase::Running, instance.failures.last().map(|failure| failure.at))
    });
    let name = worst.map_or(name, |instance| &instance.name);
    let Ok(route) = Route::server(name) else { return error };
    match session.api.get::<ServerOutput>(route.then("logs").with("lines", LOG_LINES)).await {
        Ok(output) if !output.lines.is_empty() => {
            note!("the end of the log of {name}:");
            output.lines.iter().for_each(|line| note!("  | {line}"));
        }
        _ => {}
    }
    error
}
