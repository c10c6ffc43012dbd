//! Activates, checks and deactivates the services that are granted to this machine's servers.
//!
//! Invariants:
//! - A worker exists only for a lease and token that a renewal confirmed.
//! - Each step follows from a linearizable read of the activation, so the next agent can continue at any point.
//! - `activate` runs only after its claim is committed, and only in the host's start attempt that the claim names.
//! - The commands of one service run one at a time in each server.
//!
//! After a failed `deactivate`, the host is killed through its ordinary order.

mod replicas;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_machine::ExecFailure;
use leaseward_os::TaskSet;
use leaseward_raft::net::wire::RpcRequest;
use leaseward_state::service::{Activation, ServiceAction, ServiceCheck, ServiceOrder, ServicePoll, ServiceReport};
use leaseward_state::{Failure, FencingToken, MachineName, ServerName, ServiceName};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::client::Client;
use crate::client::keepalive::SessionStatus;
use crate::client::negotiate::polled;
use crate::error::Error;
use crate::limits::REPORT_RESEND_AFTER;
use crate::machine::AgentContext;
use crate::service::hosts::{HostCommand, HostPhase, ServiceHost, ServiceHosts};

/// How often a worker checks its host. It bounds the delay of an activation after a restart in place.
const HOST_POLL: Duration = Duration::from_millis(100);

/// A node that does not return an order within this time is replaced by the next one.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the services of one session, until it ends or the future is dropped.
pub(crate) fn run(session: &AgentContext<'_>) -> impl Future<Output = ()> + use<> {
    let (client, machine) = (session.client.sharing(), session.config.machine.clone());
    run_services(client, machine, session.supervisor.clone(), session.keepalive.session_status())
}

/// Runs the services of the session with this `status` in `hosts`, until the session ends. Cancel safe.
pub async fn run_services(
    client: Client,
    machine: MachineName,
    hosts: impl ServiceHosts,
    status: watch::Receiver<SessionStatus>,
) {
    let (worker_client, locks) = (Mutex::default(), Mutex::default());
    let services = Arc::new(Services { polls: client, worker_client, machine, hosts, status, locks });
    tokio::join!(replicas::run(&services), Services::run(Arc::clone(&services)));
}

/// Held while a command of one service runs in one server. It keeps the token of the last activation there.
type CommandLock = Arc<tokio::sync::Mutex<Option<FencingToken>>>;

/// The services of one session.
struct Services<H> {
    /// This client may share the connection of the renewals, so it carries one small request at a time.
    polls: Client,
    /// The workers' client, with the turn of `polls` at which it was made.
    worker_client: Mutex<Option<(usize, Client)>>,
    locks: Mutex<BTreeMap<(ServiceName, ServerName), CommandLock>>,
    machine: MachineName,
    hosts: H,
    status: watch::Receiver<SessionStatus>,
}

impl<H: ServiceHosts> Services<H> {
    /// Returns the workers' client. It leaves a node together with the renewals, so that a failover does not wait for a
    /// request to the machine that was lost.
    fn client(&self) -> Client {
        let (mut worker_client, turn) =
            (self.worker_client.lock().expect("the lock is not poisoned"), self.polls.turn());
        worker_client.take_if(|(made_at, _)| *made_at != turn);
        let (_, client) = worker_client.get_or_insert_with(|| (turn, self.polls.another_at_same_node()));
        client.clone()
    }

    fn lock(&self, service: &ServiceName, server: &ServerName) -> CommandLock {
        let mut locks = self.locks.lock().expect("the lock is not poisoned");
        Arc::clone(locks.entry((service.clone(), server.clone())).or_default())
    }

    /// Keeps one worker for each service lease of the session. Cancelling kills their running commands.
    async fn run(shared: Arc<Self>) {
        let mut status = shared.status.clone();
        let mut workers: BTreeMap<(ServiceName, FencingToken), TaskSet<Infallible>> = BTreeMap::new();
        loop {
            // Dropping a worker cancels it, so none outlives its token.
            let held = Arc::clone(&status.borrow_and_update().held);
            workers.retain(|(name, token), _| held.get(&name.lease()) == Some(token));
            for (name, token) in held.iter().filter_map(|(lease, token)| Some((lease.service()?, *token))) {
                workers.entry((name.clone(), token)).or_insert_with(|| {
                    let worker = Worker {
                        shared: Arc::clone(&shared),
                        name,
                        token,
                        checked: Instant::now(),
                        misses: 0,
                        passed: None,
                    };
                    TaskSet::from_iter([worker.run()])
                });
            }

            if status.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Carries out one activation.
struct Worker<H> {
    shared: Arc<Services<H>>,
    name: ServiceName,
    token: FencingToken,
    checked: Instant,
    misses: u32,
    /// The check command that has passed since `activate`. A spec whose check never passes has never worked.
    passed: Option<Vec<String>>,
}

impl<H: ServiceHosts> Worker<H> {
    async fn run(mut self) -> Infallible {
        let mut status = self.shared.status.clone();
        loop {
            // The revision is read before the order, so that a change during the read causes another read.
            let seen_revision = status.borrow().orders;
            let order = self.read_order().await;
            while status.borrow_and_update().orders == seen_revision {
                if let Some(order) = &order
                    && self.step(order).await
                {
                    break;
                }
                if let Ok(Err(_)) = timeout(HOST_POLL, status.changed()).await {
                    std::future::pending::<!>().await;
                }
            }
        }
    }

    /// Returns `None` if there is nothing to do under this token.
    async fn read_order(&self) -> Option<ServiceOrder> {
        let machine = &self.shared.machine;
        let request = RpcRequest::Poll(ServicePoll(machine.clone(), self.name.clone()).into());
        loop {
            let client = self.shared.client();
            let turn = client.turn();
            // A silent node is left quickly. The read itself waits for the same commits as a renewal, which may be slow.
            if client.is_responsive(READ_TIMEOUT).await {
                let timeout = READ_TIMEOUT.max(self.shared.status.borrow().remaining() / 2);
                if let Ok(response) = client.ask_once(&request, timeout).await
                    && let Ok(orders) = polled::<ServicePoll>(response)
                {
                    let (_, order) = orders.read();
                    return order
                        .map(|order| *order)
                        .filter(|order| order.activation.token == self.token && !order.activation.fencing);
                }
            }

            debug!(service = %self.name, "cannot read the service's order; retrying");
            client.rotate(turn).await;
            sleep(REPORT_RESEND_AFTER).await;
        }
    }

    /// Does what is due. Returns whether that has outdated the order.
    async fn step(&mut self, order: &ServiceOrder) -> bool {
        let at = &order.activation;
        debug_assert_eq!(at.token, self.token, "a worker acts only under the token that a renewal confirmed");
        debug_assert!(!at.fencing, "no command runs in a host that is being fenced");

        let (attempt, report) = match self.shared.hosts.phase(&host_of(at), at.claim).await {
            HostPhase::Unavailable => return false,
            HostPhase::Exited(attempt) => (attempt, Some(ServiceReport::HostExited)),
            HostPhase::Running(attempt) if at.claim.is_none() => (attempt, self.activate(at, attempt).await),
            HostPhase::Running(attempt) if at.ending.is_some() => (attempt, self.deactivate(at, attempt).await),
            // The claim has no result, so `activate` may have run in part. It is not run a second time.
            HostPhase::Running(attempt) if at.active_since.is_none() => {
                (attempt, Some(ServiceReport::ActivateFailed("the agent restarted during activate".into())))
            }
            HostPhase::Running(attempt) => {
                let Some(check) = at.spec.check.as_ref().filter(|_| !order.paused) else { return false };
                let Some(report) = self.check(at, attempt, check).await else { return false };
                (attempt, Some(report))
            }
        };

        if let Some(report) = report {
            self.report(attempt, report).await;
        }
        true
    }

    async fn activate(&mut self, at: &Activation, attempt: u32) -> Option<ServiceReport> {
        // The claim is committed first, so that the cluster and the next agent know that `activate` may have run.
        if !self.report(attempt, ServiceReport::Claim).await {
            return None;
        }

        info!(service = %self.name, server = %at.server, token = %self.token, "activating the service");
        let result = self.execute(at, attempt, command(&at.spec.activate, at.spec.activate_timeout_ms)).await?;
        (self.checked, self.misses, self.passed) = (Instant::now(), 0, None);
        Some(match result {
            Ok(()) => ServiceReport::Activated,
            Err(ExecFailure::NotStarted(reason)) => {
                ServiceReport::NotStarted(format!("cannot run activate: {reason}").into())
            }
            Err(ExecFailure::Failed(reason)) => {
                ServiceReport::ActivateFailed(format!("activate failed: {reason}").into())
            }
        })
    }

    async fn deactivate(&self, at: &Activation, attempt: u32) -> Option<ServiceReport> {
        debug_assert!(at.claim.is_some(), "only a claimed activation is deactivated");
        info!(service = %self.name, server = %at.server, token = %self.token, "deactivating the service");
        Some(match self.execute(at, attempt, command(&at.spec.deactivate, at.spec.deactivate_timeout_ms)).await? {
            Ok(()) => ServiceReport::Deactivated,
            Err(reason) => ServiceReport::DeactivateFailed(format!("deactivate failed: {reason}").into()),
        })
    }

    /// Runs the check if it is due. Returns a report if the service has failed.
    async fn check(&mut self, at: &Activation, attempt: u32, check: &ServiceCheck) -> Option<ServiceReport> {
        if self.checked.elapsed() < Duration::from_millis(check.interval_ms) {
            return None;
        }

        let command = HostCommand { is_check: true, ..command(&check.command, check.timeout_ms) };
        let result = self.execute(at, attempt, command).await?;
        (self.checked, self.misses) = (Instant::now(), if result.is_ok() { 0 } else { self.misses.saturating_add(1) });
        if result.is_ok() {
            self.passed = Some(check.command.clone());
        }

        // If this check has never passed, the activation did not work, and that is what is reported.
        let reason = result.err().filter(|_| self.misses >= check.misses)?;
        Some(match self.passed.as_ref() == Some(&check.command) {
            true => ServiceReport::Unhealthy(format!("health check failed: {reason}").into()),
            false => ServiceReport::ActivateFailed(format!("health check failed: {reason}").into()),
        })
    }

    /// Runs a command in the host. Returns `None` if it failed because the host is exiting.
    async fn execute(
        &self,
        at: &Activation,
        attempt: u32,
        command: HostCommand<'_>,
    ) -> Option<Result<(), ExecFailure>> {
        let host = host_of(at);
        let mut env = variables(&self.name, &host, &at.spec.environment);
        env.insert("LEASEWARD_TOKEN".to_owned(), at.token.to_string());

        // The recorded token keeps an outdated `follow` from running here after this command.
        let mut activated = self.shared.lock(&self.name, &at.server).lock_owned().await;
        *activated = Some(at.token);
        let result = self.shared.hosts.run_command(&host, attempt, HostCommand { env, ..command }).await.map(drop);
        drop(activated);

        if let Err(error) = &result {
            // The supervisor learns of an exit a little later than the command's caller.
            sleep(HOST_POLL).await;
            if self.shared.hosts.phase(&host, Some(attempt)).await != HostPhase::Running(attempt) {
                return None;
            }
            warn!(service = %self.name, server = %at.server, error = Failure::from(error.to_string()).public(), "a command of the service failed");
        }
        Some(result)
    }

    /// Repeats a report until it is committed. Returns whether it was accepted.
    async fn report(&self, attempt: u32, report: ServiceReport) -> bool {
        let command = ServiceAction::Report { token: self.token, attempt, report }.on(&self.name);
        while let Err(error) = self.shared.client().write(command.clone()).await {
            debug!(service = %self.name, %error, "the service report was not accepted");
            sleep(REPORT_RESEND_AFTER).await;
            if matches!(error, Error::Refused(_)) {
                return false;
            }
        }
        true
    }
}

fn command(argv: &[String], timeout_ms: u64) -> HostCommand<'_> {
    let timeout = Duration::from_millis(timeout_ms);
    HostCommand { argv, timeout, is_check: false, env: BTreeMap::new(), cancel: CancellationToken::new() }
}

fn host_of(at: &Activation) -> ServiceHost {
    ServiceHost { server: at.server.clone(), token: at.server_token }
}

/// Returns the variables that every command of a service gets.
fn variables(
    service: &ServiceName,
    host: &ServiceHost,
    spec_env: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let mut variables = spec_env.clone();
    variables.insert("LEASEWARD_SERVICE".to_owned(), service.to_string());
    variables.insert("LEASEWARD_LEASE".to_owned(), service.lease().to_string());
    variables.insert("LEASEWARD_SERVER_TOKEN".to_owned(), host.token.to_string());
    variables
}
