//! The specs and the commands of the replicated store. The real service agent decides when the commands run.

use std::sync::atomic::{AtomicU64, Ordering};

use leaseward::{FencingToken, MachineName, ServerName};
use leaseward_core::internal::{HostCommand, HostPhase, ServiceHost, ServiceHosts};
use leaseward_machine::ExecFailure;
use leaseward_state::Command;
use leaseward_state::server::ServerSpec;
use leaseward_state::service::{Position, ReplicaHook, ServiceAction, ServiceCheck, ServiceExtension};
use tokio::time::timeout;

use super::services::{
    Instances, SERVICE, {self},
};
use super::{name, pause};
use crate::checker::{ADDRESS, STORE};

/// Defines the per-machine server. Another `release` begins a rolling update.
pub(crate) fn define_instances(release: u64, candidates: Vec<MachineName>) -> Command {
    let mut spec = Box::new(ServerSpec { candidates, ..ServerSpec::new([format!("store-{release}")]) });
    spec.restart.backoff_ms = vec![100];
    spec.per_machine = true;
    Command::PutServer { server: name(STORE), spec, if_version: None }
}

/// Defines the service. Another `release` activates it again, and other `hooks` run `position` and `follow` again.
pub(crate) fn define_service(release: u64, hooks: u64) -> Command {
    define_limited_service(release, hooks, None)
}

/// As [`define_service`], with a lag limit. Its primary reports so often that the store never settles.
pub(crate) fn define_limited_service(release: u64, hooks: u64, max_lag: Option<u64>) -> Command {
    let mut spec = services::spec(vec![name(STORE)]);
    spec.activate.push(release.to_string());
    let hook = |verb: &str| Some(ReplicaHook { command: vec![verb.into(), hooks.to_string()], timeout_ms: 3_000 });
    let mut added = ServiceExtension::default();
    (added.position, added.follow, added.max_lag) = (hook("position"), hook("follow"), max_lag);
    added.follow_check =
        Some(ServiceCheck { command: vec!["follow-check".into()], interval_ms: 500, timeout_ms: 1_000, misses: 2 });
    ServiceAction::Put { spec, if_version: None }.on(&name(SERVICE)).extended(added, None)
}

pub(crate) fn define_address(apart_from: Vec<ServerName>) -> Command {
    let with_service = Some(name(SERVICE));
    let spec = Box::new(ServerSpec { apart_from, with_service, priority: 5, ..ServerSpec::new(["true"]) });
    Command::PutServer { server: name(ADDRESS), spec, if_version: None }
}

/// The store's instance on one machine, for one agent process.
pub(crate) struct StoreHosts {
    servers: Instances,
    /// The token of the last `activate` that this process saw succeed. Any other may have counted as a failure.
    activated: AtomicU64,
}

impl StoreHosts {
    pub(crate) fn new(servers: Instances) -> Self {
        Self { servers, activated: AtomicU64::new(0) }
    }

    async fn execute(&self, at: &ServiceHost, attempt: u32, command: &HostCommand<'_>) -> Result<String, &'static str> {
        let Instances { host, checker } = &self.servers;
        let alive = || {
            let shim =
                self.servers.find(at).filter(|it| checker.attempt(host.now(), host.id(), *it) == (attempt, true));
            shim.ok_or("the server has exited")
        };
        let (shim, verb) = (alive()?, command.argv[0].as_str());
        if verb == "position" {
            while checker.store_faults(host.id(), |it| it.is_mute) {
                pause(20, 20).await;
            }
            let Position(history, offset) = alive().map(|_| checker.position(host.id()))?;
            let mark = if checker.is_diverged(host.id()) { " diverged" } else { "" };
            pause(1, 30).await;
            return Ok(format!("{history} {offset}{mark}"));
        }
        if verb == "follow-check" {
            let lag = checker.lag(host.now(), host.net(), host.id(), &command.env["LEASEWARD_PRIMARY"]);
            return lag.map(|lag| lag.to_string()).ok_or("it does not replicate");
        }
        let token = FencingToken(command.env["LEASEWARD_TOKEN"].parse().expect("a token"));
        host.log(&format!("runs {verb} under {token} at {}", checker.position(host.id())));
        match verb {
            "activate" => {
                checker.activate(host.now(), shim, token);
                checker.check_service(host.now());
                checker.promote(host.now(), host.id(), token);
                // An address that does not wait for the first activation must overtake it.
                pause(if checker.counted("service activations") == 1 { 250 } else { 10 }, 250).await;
                alive()?;
                checker.set_serving(token, Some(host.id()));
                self.activated.store(token.0, Ordering::Relaxed);
            }
            "deactivate" => {
                checker.set_serving(token, None);
                pause(10, 150).await;
                if !checker.deactivate(alive()?) {
                    return Err("it is stuck");
                }
                checker.demote(host.id(), self.activated.load(Ordering::Relaxed) == token.0);
            }
            _ => {
                pause(50, 150).await;
                alive()?;
                if !checker.follow(host.now(), host.net(), host.id(), &command.env["LEASEWARD_PRIMARY"]) {
                    return Err("the primary is unreachable");
                }
            }
        }
        Ok(String::new())
    }
}

impl ServiceHosts for StoreHosts {
    async fn phase(&self, at: &ServiceHost, claim: Option<u32>) -> HostPhase {
        let Instances { host, checker } = &self.servers;
        match (claim, self.servers.find(at).map(|shim| checker.attempt(host.now(), host.id(), shim))) {
            (Some(claim), Some((attempt, _))) if attempt > claim => HostPhase::Exited(claim),
            (_, Some((attempt, true))) => HostPhase::Running(attempt),
            _ => HostPhase::Unavailable,
        }
    }

    async fn run_command(
        &self,
        at: &ServiceHost,
        attempt: u32,
        command: HostCommand<'_>,
    ) -> Result<Vec<u8>, ExecFailure> {
        let run = command.cancel.run_until_cancelled(self.execute(at, attempt, &command));
        let result = timeout(command.timeout, run).await.ok().flatten().unwrap_or(Err("it was killed"));
        result.map(String::into_bytes).map_err(|reason| ExecFailure::Failed(reason.into()))
    }
}
