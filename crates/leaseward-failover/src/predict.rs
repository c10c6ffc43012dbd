//! Dry runs: predicts the effect of a command or of machine failures by running the planner on a copy of the state,
//! with machines that execute every order. Concurrent events are not modelled.
//!
//! Invariant: durations are not guessed. They come from the last run in the event history or from a configured
//! limit, and are omitted otherwise. The wait for fencing follows the planner's own rule, and a fence hook succeeds.

mod history;
mod queue;
pub(crate) mod rounds;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leaseward_state::command::ServerReport;
use leaseward_state::order::Action;
use leaseward_state::poll::Respond;
use leaseward_state::server::{
    Cause, Certificate, Exit, FenceProof, HookStep, Placement, Server, ServerStatus, Wanted, server_grace_ms,
};
use leaseward_state::service::{Duty, DutyResult, Position, ReplicaAction, ServiceAction, ServiceReport};
use leaseward_state::standby::{CheckKind, ReportStandby, Standby, check_orders, check_result};
use leaseward_state::unit::{
    ReportMounts, ReportUnits, UnitOrders, UnitsPoll, disk_servers, timed_spec, unit_obstacle, unit_servers,
};
use leaseward_state::{Command, Entry, Event, MachineName, Reply, ServerName, ServiceName, State, Term};

use self::history::History;
pub use self::history::last_stop_ms;
use self::queue::Start;
use crate::limits::{DRY_RUN_QUEUE_MAX, PREDICTION_ROUNDS_MAX};
use crate::obstacle::Obstacles;
use crate::placement::missing_device;
use crate::plan::instances::steps_without_waits;
use crate::plan::service::next_step;
use crate::plan::{LeaderObservations, plan_assuming};

/// The predicted effect on one server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prediction {
    /// The server.
    pub server: ServerName,
    /// Where it is now.
    pub from: Option<MachineName>,
    /// Where it would be.
    pub to: Option<MachineName>,
    /// The longest time from the start of the outage until the next instance may start, in milliseconds; `None` if only
    /// an operator could end the wait.
    pub wait_ms: Option<u64>,
    /// How long it would take to start, in milliseconds, as it did the last time; `None` if it never did.
    pub start_ms: Option<u64>,
    /// Why it would run nowhere, or stay on a machine that it should leave, if so.
    pub why_not: Option<String>,
    /// The part of the wait that a fence hook takes, if the prediction counts on one. It may be that of a member of the
    /// server's group, or of a prerequisite.
    pub fence_hook: Option<Estimate>,
    /// The part of the wait that is spent behind the starts of other servers, if any is.
    pub queue: Option<Estimate>,
}

/// A duration, and where it comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Estimate {
    /// The duration, in milliseconds.
    pub ms: u64,
    /// Whether it follows from a timeout, because the event history has no run to measure.
    pub is_limit: bool,
}

impl Estimate {
    /// Returns the duration of the last run, or else the timeout. A longer time includes runs that failed.
    fn of(last_ms: Option<&u64>, timeout_ms: u64) -> Self {
        let last_ms = last_ms.copied().filter(|ms| *ms <= timeout_ms);
        Self { ms: last_ms.unwrap_or(timeout_ms), is_limit: last_ms.is_none() }
    }
}

impl Prediction {
    /// Returns how long it would be out of service, in milliseconds, as far as that is known.
    #[must_use]
    pub fn gap_ms(&self) -> Option<u64> {
        Some(self.wait_ms? + self.start_ms?)
    }
}

/// Predicts the effect on each affected server if `command` were committed now.
///
/// # Errors
/// The refusal, in its reply.
pub fn predict(state: &State, command: &Command) -> Result<Vec<Prediction>, Reply> {
    let mut dry_run = DryRun::new(state);
    match dry_run.apply(command.clone()) {
        refused @ Reply::Refused(_) => Err(refused),
        _ => Ok(dry_run.settle(state)),
    }
}

/// Predicts the effect on each affected server if these machines failed now without warning.
#[must_use]
pub fn predict_deaths(state: &State, machines: &[MachineName]) -> Vec<Prediction> {
    let mut dry_run = DryRun::new(state);
    dry_run.apply(loss_of(state, machines));
    dry_run.settle(state)
}

/// Returns the command that stands for the loss of these machines in a prediction.
#[must_use]
pub fn loss_of(state: &State, machines: &[MachineName]) -> Command {
    let sessions = machines.iter().filter_map(|machine| state.machine(machine)?.session).collect();
    Command::CloseSessions { sessions, term: TERM }
}

/// Returns the state once all effects of a command have taken place, in order to predict those on services. `None` if
/// there are no services.
#[must_use]
pub fn settled_state(state: &State, command: &Command) -> Option<State> {
    let mut dry_run = DryRun::new(state);
    dry_run.apply(command.clone());
    state.services().chain(dry_run.state.services()).next()?;
    dry_run.run(state, &History::of(state));
    Some(dry_run.state)
}

/// Returns the state as it would be directly after a command, unless that is refused.
pub(crate) fn state_after(state: &State, command: Command) -> Option<State> {
    let mut dry_run = DryRun::new(state);
    (!matches!(dry_run.apply(command), Reply::Refused(_))).then_some(dry_run.state)
}

/// Returns the state once a machine has been lost and proven dead, and its servers have moved where they can.
pub(crate) fn state_after_failover(state: &State, machine: &MachineName) -> State {
    let mut dry_run = DryRun::new(state);
    dry_run.apply(loss_of(state, std::slice::from_ref(machine)));
    dry_run.apply(Command::ConfirmDead { machine: machine.clone(), by: String::new() });
    dry_run.run(state, &History::of(state));
    dry_run.state
}

/// The term of the leader's commands in a dry run.
const TERM: Term = Term(u64::MAX);

struct DryRun {
    state: State,
    waits: BTreeMap<ServerName, Option<u64>>,
    why_not: BTreeMap<ServerName, String>,
    fence_hooks: BTreeMap<ServerName, Estimate>,
    queued: BTreeMap<ServerName, Estimate>,
}

impl DryRun {
    fn new(state: &State) -> Self {
        let (fence_hooks, queued) = (BTreeMap::new(), BTreeMap::new());
        Self { state: state.clone(), waits: BTreeMap::new(), why_not: BTreeMap::new(), fence_hooks, queued }
    }

    fn apply(&mut self, command: Command) -> Reply {
        let (revision, at, elapsed) = (self.state.revision().next(), self.state.now(), self.state.elapsed());
        self.state.apply(&Entry { revision, term: TERM, at, elapsed, request: command.into() }).reply
    }

    /// Lets all effects take place, and returns those on servers.
    fn settle(&mut self, before: &State) -> Vec<Prediction> {
        let history = &History::of(before);
        self.run(before, history);
        self.add_displacement_waits(before);
        self.add_related_waits(before, history);
        self.add_queue_waits(before, history);

        // The change may add or remove servers, so both states supply names.
        let names: BTreeSet<_> = before.servers().chain(self.state.servers()).map(|(name, _)| name).collect();
        let misplaced = self.newly_misplaced(before);
        names.into_iter().filter_map(|name| self.difference(before, history, name, misplaced.get(name))).collect()
    }

    /// Runs the planner and the simulated machines until the state stops changing.
    fn run(&mut self, before: &State, history: &History<'_>) {
        self.pass_new_checks();
        self.state.assume_addresses_released();
        for _ in 0..PREDICTION_ROUNDS_MAX {
            let mut changed = self.simulate_services() | self.simulate_machines(history);
            changed |= self.simulate_fencing(before, history);

            // All waits count as elapsed. Their lengths are computed instead.
            let mut observed = LeaderObservations::default();
            observed.observe(&self.state, Duration::ZERO, self.state.now());
            let late = Duration::from_secs(366 * 86_400);
            let planned = plan_assuming(self.has_long_queue(), &self.state, &observed, late, TERM);
            self.why_not = planned.waiting;

            for command in planned.commands.into_iter().chain(steps_without_waits(&self.state, TERM)) {
                if is_caused_by_time(&command) {
                    continue;
                }
                changed = !matches!(self.apply(command), Reply::Refused(_)) || changed;
            }
            if !changed {
                break;
            }
        }
    }

    /// Returns whether many servers wait to start. Starts take no time here, so limits on them would only make the
    /// planner visit every server once for each few that it places.
    fn has_long_queue(&self) -> bool {
        let is_queued = |server: &Server| server.wanted == Wanted::Running && server.assignment().is_none();
        self.state.servers().filter(|(_, server)| is_queued(server)).count() > DRY_RUN_QUEUE_MAX
    }

    /// Returns the servers that the change leaves on a machine which violates their rules, with the reasons.
    fn newly_misplaced(&self, before: &State) -> BTreeMap<&ServerName, String> {
        let (old, new) = (before.misplacements(), self.state.misplacements());
        let version = |state: &State, name: &ServerName| state.server(name).map(|server| server.version);
        let mut misplaced = Obstacles::new(&self.state).misplaced();
        misplaced
            .retain(|name, _| old.get(*name) != new.get(*name) || version(before, name) != version(&self.state, name));
        misplaced
    }

    /// Assumes that the checks of standbys, units and disks whose first results are not due yet will pass.
    fn pass_new_checks(&mut self) {
        self.state.assume_disks_checked();
        let start = self.state.clone();
        for (machine, session) in start.machines().filter_map(|(name, machine)| Some((name, machine.session?))) {
            let is_new = |name| unit_obstacle(&start, name, machine).is_some_and(|reason| reason.is_pending());
            if unit_servers(&start).any(|(name, _)| is_new(name)) || disk_servers(&start).any(is_new) {
                let (_, UnitOrders { units, mut recorded, devices, mut recorded_mounts, .. }) =
                    UnitsPoll(machine.clone()).respond(&start);
                units.into_iter().for_each(|unit| _ = recorded.entry(unit).or_default());
                self.apply(ReportUnits { machine: machine.clone(), session, statuses: recorded }.into());
                if !devices.is_empty() {
                    devices.into_keys().for_each(|device| _ = recorded_mounts.entry(device).or_default());
                    self.apply(ReportMounts { machine: machine.clone(), session, statuses: recorded_mounts }.into());
                }
            }

            for kind in [CheckKind::Standby, CheckKind::Preference] {
                for order in check_orders(&start, kind, machine) {
                    if check_result(&start, kind, &order.server, machine) == Some(Standby::Pending) {
                        let (machine, server, epoch) = (machine.clone(), order.server, order.epoch);
                        self.apply(ReportStandby { machine, session, server, epoch, failure: None, kind }.into());
                    }
                }
            }
        }
    }

    /// Lengthens the wait of a server that is down by the slowest stop among those that it displaces.
    fn add_displacement_waits(&mut self, before: &State) {
        let (state, base_waits) = (&self.state, self.waits.clone());
        for recorded in state.event_history().rev().take_while(|event| event.revision > before.revision()) {
            let Event::ServerMoving { server: victim, .. } = &recorded.event else { continue };
            let Some((name, _)) =
                state.planned_move(victim, recorded.revision).and_then(|planned| planned.room_for.as_ref())
            else {
                continue;
            };
            let machine = before.server(name).and_then(|server| state.machine(&server.assignment()?.machine));
            if machine.is_none_or(|machine| machine.session.is_none()) {
                let stop = base_waits.get(victim).copied().flatten().unwrap_or(0);
                let total = base_waits.get(name).copied().unwrap_or(Some(0)).map(|wait| wait.saturating_add(stop));
                let wait = self.waits.entry(name.clone()).or_insert(total);
                *wait = total.max(*wait);
            }
        }
    }

    /// Lengthens each wait by those for the server's group, its prerequisites and its service's lost host.
    fn add_related_waits(&mut self, before: &State, history: &History<'_>) {
        let base_waits = self.waits.clone();

        // Prerequisites come first, so that their waits are final when their dependents read them.
        let mut names: Vec<_> = base_waits.keys().collect();
        names.sort_by_cached_key(|name| self.state.prerequisites(name).len());
        for name in names {
            let group = self.state.group(name).into_iter().filter_map(|(member, _)| base_waits.get(member).copied());

            // An orderly stop precedes those of the prerequisites. Lost servers are fenced at the same time.
            let machine = before.server(name).and_then(|server| self.state.machine(&server.assignment()?.machine));
            let stop =
                base_waits[name].filter(|_| machine.is_some_and(|machine| machine.session.is_some())).unwrap_or(0);
            let prerequisites = self.state.prerequisites(name).into_iter().filter_map(|(other, server)| {
                // A server moves only to an instance that is already running.
                let origin = before.server(name).and_then(|server| server.last_machine.as_ref());
                let is_awaited = self.state.instance(other).is_none_or(|instance| Some(&instance.machine) == origin);
                let wait = self.waits.get(other).filter(|_| is_awaited)?;
                let start = history.starts.get(other).copied().unwrap_or(server.spec.start_timeout_ms);
                Some(wait.map(|wait| wait.saturating_add(start).saturating_add(stop)))
            });

            let service = self.state.companion_of(name).and_then(|service| before.service(service));
            let is_lost = |machine| self.state.machine(machine).is_some_and(|machine| machine.session.is_none());
            let host = service.and_then(|service| service.activation.as_ref()).filter(|at| is_lost(&at.machine));
            let group = group.chain(host.and_then(|at| base_waits.get(&at.server).copied()));

            // `None` means that only an operator can end a wait, so it outweighs every duration.
            let longest = group
                .chain(prerequisites)
                .chain([base_waits[name]])
                .try_fold(0, |longest, wait| Some(wait?.max(longest)));
            self.waits.insert(name.clone(), longest);
        }
    }

    /// Lengthens the waits after the loss of a machine by the time in the start queues. In a planned move, a server
    /// keeps running while it waits for its turn.
    fn add_queue_waits(&mut self, before: &State, history: &History<'_>) {
        let state = &self.state;
        let is_connected = |state: &State, name| state.machine(name).is_some_and(|machine| machine.session.is_some());
        if before.machines().all(|(name, _)| !is_connected(before, name) || is_connected(state, name)) {
            return;
        }

        // The order of the tokens is the order in which the planner takes the servers. A companion waits in no queue.
        let restarted = state.servers().filter_map(|(name, server)| {
            let (old, new) = (before.server(name)?.assignment()?, server.assignment()?);
            let ready_ms = (*self.waits.get(name)?)?;
            let takes = Estimate::of(history.starts.get(name), server.spec.start_timeout_ms);
            (old.token != new.token && state.companion_of(name).is_none()).then_some((name, new, ready_ms, takes))
        });
        let mut restarted: Vec<_> = restarted.collect();
        restarted.sort_by_key(|(_, at, ..)| at.token);

        let positions: BTreeMap<_, _> = restarted.iter().map(|(name, ..)| *name).zip(0..).collect();
        let machines: BTreeMap<_, _> = state.machines().map(|(name, _)| name).zip(0..).collect();
        let slots: Vec<_> = state.machines().map(|(_, machine)| machine.profile.start_slots).collect();
        let starts = restarted.iter().map(|&(name, at, ready_ms, takes)| Start {
            machine: machines[&at.machine],
            ready_ms,
            takes_ms: takes.ms,
            after: state.prerequisites(name).iter().filter_map(|(other, _)| positions.get(other).copied()).collect(),
        });
        let delays = queue::delays(&starts.collect::<Vec<_>>(), &slots, state.policy().concurrent_starts);

        let is_limit = restarted.iter().any(|(.., takes)| takes.is_limit);
        for ((name, _, ready_ms, _), ms) in restarted.into_iter().zip(delays).filter(|(_, ms)| *ms > 0) {
            self.waits.insert(name.clone(), Some(ready_ms.saturating_add(ms)));
            self.queued.insert(name.clone(), Estimate { ms, is_limit });
        }
    }

    /// Takes all steps of services that need no change of a server. Their commands succeed.
    fn simulate_services(&mut self) -> bool {
        let (mut changed, start) = (false, self.state.clone());
        for (name, _) in start.services() {
            while let Some(service) = self.state.service(name) {
                let action = match &service.activation {
                    None => next_step(&self.state, name, service, TERM).map(|(_, grant)| grant),
                    Some(activation) => {
                        let report = match activation.claim {
                            None => Some(ServiceReport::Claim),
                            Some(_) if activation.ending.is_some() => Some(ServiceReport::Deactivated),
                            Some(_) => activation.active_since.is_none().then_some(ServiceReport::Activated),
                        };
                        let restarts = self.state.ready_host(&activation.server).map_or(0, |host| host.restarts);
                        let (token, attempt) = (activation.token, activation.claim.unwrap_or(restarts));
                        report.map(|report| ServiceAction::Report { token, attempt, report }.on(name))
                    }
                };

                // Replicas report first, because the leader's next step depends on their positions.
                let action = replica_report(&self.state, name).or(action);
                if action.is_none_or(|action| matches!(self.apply(action), Reply::Refused(_))) {
                    break;
                }
                changed = true;
            }
        }
        changed
    }

    /// Simulates that every connected machine carries out its orders. Returns whether any report was accepted.
    fn simulate_machines(&mut self, history: &History<'_>) -> bool {
        let machines: Vec<_> = self
            .state
            .machines()
            .filter(|(_, machine)| machine.session.is_some())
            .map(|(name, _)| name.clone())
            .collect();

        let mut changed = false;
        for machine in machines {
            for order in self.state.orders(&machine) {
                let report = match order.action {
                    Action::Prepare { .. } => continue,
                    Action::Run { .. } if self.is_up(&order.server) => continue,
                    Action::Run { .. } if self.awaits_service(&order.server) => continue,
                    Action::Run { .. } if self.state.stop_blocker(&order.server).is_some() => continue,
                    Action::Run { .. } => {
                        ServerReport::Status { status: ServerStatus::Running { pid: 0 }, restarts: 0 }
                    }
                    Action::Stop { grace_ms } => {
                        let timed = |server| timed_spec(&self.state, &order.server, server).stop_grace_ms;
                        let limit = self.state.server(&order.server).map_or(grace_ms, timed);
                        let took = history.stops.get(&order.server).copied().unwrap_or(limit);
                        self.waits.insert(order.server.clone(), Some(took));
                        self.death_report(&order)
                    }
                    Action::Kill => {
                        self.waits.insert(order.server.clone(), Some(0));
                        self.death_report(&order)
                    }
                };
                let command = Command::ReportServer { server: order.server, token: order.token, report };
                changed = !matches!(self.apply(command), Reply::Refused(_)) || changed;
            }
        }
        changed
    }

    /// Records the waits of the servers on lost machines: for the session to expire, and then for the grace period or
    /// the fence hook. Returns whether a hook has succeeded.
    fn simulate_fencing(&mut self, before: &State, history: &History<'_>) -> bool {
        let expired: Vec<_> = self
            .state
            .servers()
            .filter_map(|(name, server)| match &server.placement {
                Placement::Expired(expired) => Some((name.clone(), expired.clone())),
                _ => None,
            })
            .collect();

        let mut changed = false;
        for (name, expired) in expired {
            let ttl = before
                .machine(&expired.machine)
                .and_then(|machine| before.session(machine.session?))
                .map_or(0, |session| session.ttl_ms + session.ttl_ms.div_ceil(500));
            let grace = server_grace_ms(&self.state, &name, expired.earned);

            // The hook of an instance that was lost before the change has had its chance.
            let hook = self.state.server(&name).filter(|server| self.state.pause_of(server).is_none());
            let hook = hook.and_then(|server| server.spec.hooks.get(&HookStep::Fence));
            let hook = hook
                .filter(|_| expired.fence.is_none() && before.unfenced_since(&name).is_none())
                .map(|hook| Estimate::of(history.fence_hooks.get(&name), hook.timeout_ms))
                .filter(|hook| grace.is_none_or(|grace| hook.ms < grace));
            if let Some(hook) = hook {
                let (server, proof) = (name.clone(), FenceProof::Hook(String::new()));
                changed |=
                    self.apply(Command::ProveDead { server, token: expired.token, proof, term: TERM }) == Reply::Done;
                self.fence_hooks.insert(name.clone(), hook);
            }

            let proof_ms = hook.map(|hook| hook.ms).or(grace);
            let wait = if expired.fence.is_some() { Some(0) } else { proof_ms.map(|ms| ttl.saturating_add(ms)) };
            self.waits.entry(name).or_insert(wait);
        }
        changed
    }

    fn death_report(&self, order: &leaseward_state::order::Order) -> ServerReport {
        let certificate =
            Certificate { token: order.token, boot_id: String::new(), proven_at_boottime_ns: 0, exit: Exit::Code(0) };
        ServerReport::Dead { certificate, failure: None }
    }

    fn awaits_service(&self, name: &ServerName) -> bool {
        !self.state.server(name).is_some_and(Server::is_staying)
            && self.state.activations().any(|(_, at)| at.server == *name)
    }

    fn is_up(&self, name: &ServerName) -> bool {
        self.state.server(name).is_some_and(is_up)
    }

    /// Whether a server should leave its machine from now on, and stays.
    fn fails_to_leave(&self, before: &State, name: &ServerName) -> bool {
        let drains = |state: &State, machine| {
            state.machine(machine).and_then(|found| found.cordoned.as_ref()).is_some_and(|cordon| cordon.drains)
        };
        let (Some(old), Some(new)) = (before.server(name), self.state.server(name)) else { return false };
        old.assignment().zip(new.assignment()).is_some_and(|(old, new)| {
            old.token == new.token && drains(&self.state, &new.machine) && !drains(before, &new.machine)
        })
    }

    fn difference(
        &self,
        before: &State,
        history: &History<'_>,
        name: &ServerName,
        misplaced: Option<&String>,
    ) -> Option<Prediction> {
        let (old, new) = (before.server(name), self.state.server(name));
        let machine_of = |server: Option<&Server>| Some(server?.assignment()?.machine.clone());
        let token = |server: Option<&Server>| Some(server?.assignment()?.token);
        let immediate = || Prediction {
            server: name.clone(),
            from: machine_of(old),
            to: machine_of(new),
            wait_ms: Some(0),
            start_ms: None,
            why_not: None,
            fence_hook: None,
            queue: None,
        };

        // The server should leave its machine, but cannot.
        if let Some(why) = self.why_not.get(name).filter(|_| self.fails_to_leave(before, name)).or(misplaced) {
            return Some(Prediction { why_not: Some(why.clone()), ..immediate() });
        }

        // The agent restarts such a server under the same token.
        let restarts_in_place =
            old.zip(new).is_some_and(|(old, new)| is_up(old) && before.restarts_for(name, &new.spec));
        let stays = new.is_some_and(|new| is_up(new) && !restarts_in_place || token(Some(new)).is_none());
        if old.is_some() && token(old) == token(new) && stays {
            return None;
        }

        let stop_ms = || restarts_in_place.then(|| history.stops.get(name).copied().or(Some(new?.spec.stop_grace_ms)));
        let why_not = new.and_then(|new| self.why_down(name, new, machine_of(old).as_ref()));
        let awaited = self.state.group(name).into_iter().chain(self.state.prerequisites(name)).map(|(other, _)| other);
        Some(Prediction {
            to: machine_of(new).filter(|_| why_not.is_none()),
            wait_ms: self.waits.get(name).copied().or_else(stop_ms).unwrap_or(Some(0)),
            start_ms: old.and_then(|_| history.starts.get(name).copied()),
            why_not,
            fence_hook: awaited.chain([name]).filter_map(|other| self.fence_hooks.get(other).copied()).max(),
            queue: self.queued.get(name).copied(),
            ..immediate()
        })
    }

    /// Returns why a server that should run would not. `from` is its machine before the change.
    fn why_down(&self, name: &ServerName, server: &Server, from: Option<&MachineName>) -> Option<String> {
        match &server.placement {
            _ if server.wanted != Wanted::Running => None,
            // The simulated machines start every server, even without its disk.
            Placement::Assigned(at) if from == Some(&at.machine) => None,
            Placement::Assigned(at) => {
                missing_device(&self.state, name, &at.machine).map(|why| format!("{}: {why}", at.machine))
            }
            Placement::Failed { why } => Some(why.to_string()),
            Placement::Expired(lost)
                if lost.fence.is_none()
                    && self.state.pause_of(server).is_none()
                    && server_grace_ms(&self.state, name, lost.earned).is_none() =>
            {
                let machine = &lost.machine;
                Some(format!(
                    "it waits for proof that its instance on {machine} is dead, which no fence hook or watchdog gives: \
                     until {machine} returns, or you run `leaseward machine confirm-dead {machine}`"
                ))
            }
            _ => Some(self.why_not.get(name).cloned().unwrap_or_else(|| "the server would not be placed".to_owned())),
        }
    }
}

/// Returns the next report of a service's candidates. Each has every write, unless it is known not to follow.
fn replica_report(state: &State, name: &ServiceName) -> Option<Command> {
    let record = state.replication(name)?;
    let newest = record.replicas.values().filter_map(|replica| replica.bound).fold(record.needed(), Position::max);
    record.replicas.iter().filter(|(_, it)| it.error.is_none() && it.position.is_none()).find_map(|(server, it)| {
        let is_current =
            state.is_following(name, server) || record.primary.iter().all(|primary| primary.run.server == *server);
        let result = match it.duty? {
            Duty::Follow(_) => DutyResult::Followed,
            // These repeat without end.
            Duty::Check(_) => return None,
            Duty::Record(_) if !record.awaits_record() => return None,
            _ => DutyResult::At(if is_current { newest } else { Position::default() }),
        };
        Some(ReplicaAction::Report(it.run.clone()?, it.duty?, result).on(name))
    })
}

/// Returns whether time alone would cause the command, so that it is not an effect of the predicted change.
fn is_caused_by_time(command: &Command) -> bool {
    match command {
        Command::EndPauses { .. } | Command::Quarantine { .. } => true,
        Command::Relocate { to, .. } => to.cause == Cause::FailedBack,
        _ => false,
    }
}

fn is_up(server: &Server) -> bool {
    server.assignment().is_some_and(|at| matches!(at.status, ServerStatus::Running { .. }) && at.moving.is_none())
}
