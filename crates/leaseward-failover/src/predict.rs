//! Dry runs: predicts the effect of a command or of machine failures by running the planner on a copy of the state,
//! with machines that execute every order. Concurrent events are not modelled.
//!
//! Invariant: durations are not guessed. They come from the last run in the event history or from a configured
//! limit, and are omitted otherwise. The wait for fencing follows the planner's own rule.

pub(crate) mod rounds;

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_state::command::ServerReport;
use leaseward_state::internal::{CheckKind, ReportStandby, Standby, check_orders, check_result};
use leaseward_state::internal::{
    Duty, DutyResult, Position, ReplicaAction, ReportMounts, ReportUnits, Respond, UnitOrders, UnitsPoll, disk_servers,
    server_grace_ms, timed_spec, unit_obstacle, unit_servers,
};
use leaseward_state::order::Action;
use leaseward_state::server::{Cause, Certificate, Exit, Placement, Server, ServerStatus, Wanted};
use leaseward_state::service::{ServiceAction, ServiceReport};
use leaseward_state::{Command, Entry, Event, MachineName, Reply, ServerName, ServiceName, State, Term};

use crate::limits::{DRY_RUN_QUEUE_MAX, PREDICTION_ROUNDS_MAX};
use crate::obstacle::Obstacles;
use crate::plan::instances::steps_without_waits;
use crate::plan::service::next_step;
use crate::plan::{LeaderObservations, plan_assuming};

#[doc(hidden)]
pub use {Prediction as Foreseen, predict as foresee, predict_deaths as foresee_deaths};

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
    dry_run.settle(state);
    Some(dry_run.state)
}

/// Returns the state as it would be directly after a command, unless that is refused.
pub(crate) fn state_after(state: &State, command: Command) -> Option<State> {
    let mut dry_run = DryRun::new(state);
    (!matches!(dry_run.apply(command), Reply::Refused(_))).then_some(dry_run.state)
}

/// The term of the leader's commands in a dry run.
const TERM: Term = Term(u64::MAX);

struct DryRun {
    state: State,
    waits: BTreeMap<ServerName, Option<u64>>,
    why_not: BTreeMap<ServerName, String>,
}

impl DryRun {
    fn new(state: &State) -> Self {
        Self { state: state.clone(), waits: BTreeMap::new(), why_not: BTreeMap::new() }
    }

    fn apply(&mut self, command: Command) -> Reply {
        let (revision, at, elapsed) = (self.state.revision().next(), self.state.now(), self.state.elapsed());
        self.state.apply(&Entry { revision, term: TERM, at, elapsed, request: command.into() }).reply
    }

    /// Runs the planner and the simulated machines until the state stops changing.
    fn settle(&mut self, before: &State) -> Vec<Prediction> {
        self.pass_new_checks();
        for _ in 0..PREDICTION_ROUNDS_MAX {
            let mut changed = self.simulate_services() | self.simulate_machines(before);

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

        // The change may add or remove servers, so both states supply names.
        let names = before.servers().map(|(name, _)| name).chain(self.state.servers().map(|(name, _)| name));
        let names: std::collections::BTreeSet<_> = names.cloned().collect();
        self.add_displacement_waits(before);
        self.add_related_waits(before);
        let misplaced = self.newly_misplaced(before);
        names.into_iter().filter_map(|name| self.difference(before, &name, misplaced.get(&name))).collect()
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
    fn add_related_waits(&mut self, before: &State) {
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
                let start = last_start_ms(before, other).unwrap_or(server.spec.start_timeout_ms);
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
    fn simulate_machines(&mut self, before: &State) -> bool {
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
                        let took = last_stop_ms(before, &order.server).unwrap_or(limit);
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

        self.add_fencing_waits(before);
        changed
    }

    /// Records the waits of the servers on lost machines: for the session to expire, and then for the grace period.
    fn add_fencing_waits(&mut self, before: &State) {
        let expired: Vec<_> = self
            .state
            .servers()
            .filter_map(|(name, server)| match &server.placement {
                Placement::Expired(expired) => Some((name.clone(), expired.clone())),
                _ => None,
            })
            .collect();

        for (name, expired) in expired {
            let ttl = before
                .machine(&expired.machine)
                .and_then(|machine| before.session(machine.session?))
                .map_or(0, |session| session.ttl_ms + session.ttl_ms.div_ceil(500));
            let grace = server_grace_ms(&self.state, &name, expired.earned);
            let wait = if expired.fence.is_some() { Some(0) } else { grace.map(|grace| ttl + grace) };
            self.waits.entry(name).or_insert(wait);
        }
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

    fn difference(&self, before: &State, name: &ServerName, misplaced: Option<&String>) -> Option<Prediction> {
        let (old, new) = (before.server(name), self.state.server(name));
        let machine_of = |server: Option<&Server>| Some(server?.assignment()?.machine.clone());
        let token = |server: Option<&Server>| Some(server?.assignment()?.token);

        // The server should leave its machine, but cannot.
        if let Some(why) = self.why_not.get(name).filter(|_| self.fails_to_leave(before, name)).or(misplaced) {
            let (from, to) = (machine_of(old), machine_of(new));
            let why_not = Some(why.clone());
            return Some(Prediction { server: name.clone(), from, to, wait_ms: Some(0), start_ms: None, why_not });
        }

        // The agent restarts such a server under the same token.
        let restarts_in_place = old.zip(new).is_some_and(|(old, new)| is_up(old) && !old.spec.runs_alike(&new.spec));
        let stays = new.is_some_and(|new| is_up(new) && !restarts_in_place || token(Some(new)).is_none());
        if old.is_some() && token(old) == token(new) && stays {
            return None;
        }

        let stop_ms = || restarts_in_place.then(|| last_stop_ms(before, name).or(Some(new?.spec.stop_grace_ms)));
        let should_run = new.is_some_and(|new| new.wanted == Wanted::Running);
        let to = machine_of(new);
        Some(Prediction {
            server: name.clone(),
            from: machine_of(old),
            wait_ms: self.waits.get(name).copied().or_else(stop_ms).unwrap_or(Some(0)),
            start_ms: old.and_then(|_| last_start_ms(before, name)),
            why_not: match (&to, should_run) {
                (None, true) => {
                    let failed = new.and_then(|new| match &new.placement {
                        Placement::Failed { why } => Some(why.clone()),
                        _ => None,
                    });
                    failed
                        .or_else(|| self.why_not.get(name).cloned())
                        .or_else(|| Some("the server would not be placed".to_owned()))
                }
                _ => None,
            },
            to,
        })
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

/// Returns how long the last orderly stop of a server took, if the event history has one.
#[must_use]
pub fn last_stop_ms(state: &State, name: &ServerName) -> Option<u64> {
    let mut began: Option<u64> = None;
    let mut took = None;
    for recorded in state.event_history() {
        match &recorded.event {
            Event::ServerReported { server, status: ServerStatus::Stopping, .. } if server == name => {
                began = Some(state.age_ms(recorded.at, recorded.revision));
            }
            Event::ServerStopped { server, .. } if server == name => {
                took = began
                    .take()
                    .map(|began| began.saturating_sub(state.age_ms(recorded.at, recorded.revision)))
                    .or(took);
            }
            _ => {}
        }
    }
    took
}

/// Returns how long the last start of a server took, from its grant to its first passed check, if the event history has
/// one.
#[must_use]
pub fn last_start_ms(state: &State, name: &ServerName) -> Option<u64> {
    let mut began: Option<u64> = None;
    let mut took = None;
    for recorded in state.event_history() {
        match &recorded.event {
            Event::ServerAssigned { server, .. } if server == name => {
                began = Some(state.age_ms(recorded.at, recorded.revision));
            }
            Event::ServerReported { server, status: ServerStatus::Running { .. }, .. } if server == name => {
                took = began
                    .take()
                    .map(|began| began.saturating_sub(state.age_ms(recorded.at, recorded.revision)))
                    .or(took);
            }
            _ => {}
        }
    }
    took
}
