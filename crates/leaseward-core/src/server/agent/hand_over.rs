//! Stops a machine's servers before a shutdown, and releases each to the cluster as soon as it has stopped.
//!
//! The agent first declares a capacity of zero, so that the planner does not send the servers back. Unlike a cordon,
//! that needs no administrative right, leaves an operator's cordon alone, and is undone by the next agent's profile.
//!
//! Invariants:
//! - Stopping a server never waits for the cluster, once the primaries have had their limited time to move.
//! - A server stops after its dependents on this machine, unless its lease is about to run out.
//! - A token is retired before its instance is reported gone.
//! - The session ends only after the reports. Otherwise the leader would run fence hooks against this machine.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leaseward_machine::supervisor::Phase;
use leaseward_machine::{StopMode, Supervisor};
use leaseward_os::TaskSet;
use leaseward_state::command::{OpenMachine, ServerReport};
use leaseward_state::server::{ServerSpec, ServerStatus, instance_name};
use leaseward_state::{Command, FencingToken, MachineName, ServerName};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::grants::{extend_deadlines, retire};
use crate::client::Client;
use crate::client::keepalive::Keeper;
use crate::error::Error;
use crate::machine::handle::Requests;
use crate::machine::update_profile;
use crate::service::step_down::step_down;

/// Time for a server's addresses and mounts to be released, beyond its stop grace and hook timeouts.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for one request to the cluster; enough for an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

type Instance = (ServerName, FencingToken);

/// Waits for a request to hand over, and then moves this machine's primaries to their replicas, so that no write is
/// lost.
pub(super) async fn prepare_hand_over(requests: &Requests, client: Client, machine: &MachineName, keepalive: &Keeper) {
    requests.hand_over_requested().await;
    let hosts_service = keepalive.session_status().borrow().held.keys().any(|lease| lease.service().is_some());
    if hosts_service {
        step_down(&client, machine, None).await;
    }
}

/// One hand-over. No start may be in flight when it begins.
pub(crate) struct HandOver<'a> {
    supervisor: &'a Supervisor,
    client: &'a Client,
    specs: BTreeMap<ServerName, ServerSpec>,
    seen: BTreeSet<Instance>,
    stops: TaskSet<Result<Command, String>>,
    /// Cancelled when there is no time left to stop in order.
    out_of_time: CancellationToken,
    /// The instances that wait for their dependents.
    delayed: Vec<Instance>,
}

impl<'a> HandOver<'a> {
    pub(crate) fn new(supervisor: &'a Supervisor, client: &'a Client, specs: BTreeMap<ServerName, ServerSpec>) -> Self {
        Self {
            supervisor,
            client,
            specs,
            seen: BTreeSet::new(),
            stops: TaskSet::new(),
            out_of_time: CancellationToken::new(),
            delayed: Vec::new(),
        }
    }

    /// Hands over all servers. `session` is the machine's session, if any, with the command that opened it.
    pub(crate) async fn run(mut self, session: Option<(Keeper, OpenMachine)>) -> Result<(), String> {
        // The stops begin before any request, so that an unreachable cluster cannot delay them.
        let servers = self.supervisor.status().await.map_err(|error| error.to_string())?;
        let live = servers.into_iter().filter(|server| server.phase != Phase::Over);
        self.stop(live.map(|server| (server.server, server.token)).collect());
        info!(servers = self.seen.len(), "handing over this machine's servers");
        let Some((keepalive, mut open)) = session else {
            // Nothing extends the deadlines without a session, so no server waits for its dependents.
            self.out_of_time.cancel();
            return self.report().await;
        };

        // A graceful stop can take longer than the TTL, so deadlines are still extended. If renewals fail, the last
        // third of the TTL is reserved for stopping all servers at once.
        let mut renewals = TaskSet::new();
        renewals.spawn(extend_deadlines(self.supervisor.clone(), keepalive.session_status()));
        let (status, out_of_time, reserve) =
            (keepalive.session_status(), self.out_of_time.clone(), keepalive.ttl() / 3);
        renewals.spawn(async move {
            let spare = || status.borrow().remaining().checked_sub(reserve);
            while let Some(spare) = spare() {
                sleep(spare).await;
            }
            out_of_time.cancel();
        });
        keepalive.renew_now();

        // The capacity is withdrawn before any end is reported, or the planner could send the servers back.
        open.profile.capacity = Some(0);
        let withdraw = update_profile(
            self.client.another(),
            Command::OpenMachine(open),
            keepalive.session_status(),
            keepalive.ttl(),
        );
        let is_connected = self.client.within(REQUEST_TIMEOUT + self.client.allowance(), withdraw).await.is_some();
        if is_connected {
            // Otherwise their dependents would be started elsewhere while they still seem to run.
            for (server, token) in std::mem::take(&mut self.delayed) {
                let report = ServerReport::Status { status: ServerStatus::Stopping, restarts: 0 };
                if self.write(Command::ReportServer { server, token, report }).await.is_err() {
                    break;
                }
            }
            // Servers that were assigned, but not started yet.
            self.stop(assigned(&keepalive).await);
        }

        self.report().await?;
        if !is_connected && self.seen.is_empty() {
            return Ok(());
        }

        // A server of weight 0 fits any capacity, so it may have been sent back.
        self.stop(assigned(&keepalive).await);
        self.write(Command::EndSession { session: keepalive.session() }).await?;
        self.report().await
    }

    /// Begins to stop those instances that are not stopping yet.
    fn stop(&mut self, instances: Vec<Instance>) {
        let mut blockers: BTreeMap<ServerName, Vec<CancellationToken>> = BTreeMap::new();
        let new = instances.into_iter().filter(|instance| self.seen.insert(instance.clone()));
        let mut new: Vec<_> = new.map(|instance| (prerequisites(&self.specs, &instance.0), instance)).collect();
        // Dependents come first, and a stop waits only for earlier ones. So outdated specs cannot cause a deadlock.
        new.sort_by_key(|(prerequisites, _)| Reverse(prerequisites.len()));

        for (prerequisites, (server, token)) in new {
            let (dependents, stopped) = (blockers.remove(&server).unwrap_or_default(), self.out_of_time.child_token());
            for prerequisite in prerequisites {
                blockers.entry(prerequisite).or_default().push(stopped.clone());
            }
            if !dependents.is_empty() {
                self.delayed.push((server.clone(), token));
            }

            let spec = self.specs.get(&server);
            let grace = Duration::from_millis(spec.map_or(0, |spec| spec.stop_grace_ms));
            let hooks = spec.into_iter().flat_map(|spec| &spec.hooks).filter(|(step, _)| step.is_stop_side());
            let hooks: Duration = hooks.map(|(_, hook)| Duration::from_millis(hook.timeout_ms)).sum();
            let (supervisor, time_limit) = (self.supervisor.clone(), grace + hooks + TEARDOWN_TIMEOUT);

            self.stops.spawn(async move {
                // The guard releases the prerequisites even if this stop fails or times out.
                let _stopped = stopped.drop_guard();
                for dependent in dependents {
                    dependent.cancelled().await;
                }

                retire(&supervisor, &server, token).await;
                let report =
                    match timeout(time_limit, supervisor.stop(&server, token, StopMode::Graceful { grace })).await {
                        Ok(Ok(certificate)) => ServerReport::Dead { certificate, failure: None },
                        Ok(Err(leaseward_machine::Error::NotHere { .. })) => ServerReport::Absent,
                        Ok(Err(error)) => return Err(format!("cannot stop server/{server}: {error}")),
                        Err(_) => return Err(format!("server/{server} did not stop within {}s", time_limit.as_secs())),
                    };
                Ok(Command::ReportServer { server, token, report })
            });
        }
    }

    /// Waits for every stop, and reports each as it completes.
    async fn report(&mut self) -> Result<(), String> {
        let (mut failures, mut delivery) = (Vec::new(), Ok(()));
        while let Some(stopped) = self.stops.join_next().await {
            match stopped.unwrap_or_else(|error| Err(error.to_string())) {
                Ok(report) if delivery.is_ok() => delivery = self.write(report).await,
                // An unreachable cluster delays the shutdown once, not once for each server.
                Ok(_) => {}
                Err(reason) => failures.push(reason),
            }
        }
        failures.extend(delivery.err());
        if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    }

    async fn write(&self, command: Command) -> Result<(), String> {
        match self.client.write_within(command, REQUEST_TIMEOUT + self.client.allowance()).await {
            // A refusal means that the instance or session has already ended.
            Ok(_) | Err(Error::Refused(_)) => Ok(()),
            Err(error) => Err(format!("cannot report the stopped servers: {error}")),
        }
    }
}

/// Returns the servers that start before this one, as far as the specs on this machine tell.
fn prerequisites(specs: &BTreeMap<ServerName, ServerSpec>, server: &ServerName) -> BTreeSet<ServerName> {
    // The instance of a per-machine server has its machine as its only candidate.
    let local_instance = |server_name: &ServerName| {
        specs.iter().find_map(|(name, spec)| {
            instance_name(server_name, spec.candidates.first()?).ok().filter(|instance| instance == name)
        })
    };

    let (mut visited, mut to_visit) = (BTreeSet::new(), vec![server.clone()]);
    while let Some(server) = to_visit.pop() {
        let Some(spec) = specs.get(&server) else { continue };
        let instances: Vec<_> = spec.after.iter().chain(&spec.with).filter_map(local_instance).collect();
        let after = spec.after.iter().cloned().chain(instances);
        to_visit.extend(after.filter(|other| visited.insert(other.clone())));
    }
    visited
}

/// Returns the instances that the cluster has assigned to this session.
async fn assigned(keepalive: &Keeper) -> Vec<Instance> {
    keepalive.renewed(REQUEST_TIMEOUT).await;
    keepalive
        .session_status()
        .borrow()
        .held
        .iter()
        .filter_map(|(lease, token)| Some((lease.server()?, *token)))
        .collect()
}
