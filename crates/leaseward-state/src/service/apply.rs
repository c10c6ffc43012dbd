//! Defines, moves, grants and removes services, and keeps ordinary lease commands away from their leases.

mod activation;
pub(crate) mod rounds;
mod tracking;

use std::collections::BTreeMap;
use std::sync::Arc;

use self::activation::Edit;
use super::companions::update_holds;
use super::{Activation, Service, ServiceAction, ServiceChange, ServiceCommand, ServiceReport, ServiceSpec, Services};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::extension::resolve_extension;
use crate::feature::{SAFE_DEFAULTS, SAFEGUARDS};
use crate::lease::apply::{check_token, end_grant, grant_lease, put_lease};
use crate::lease::{GrantEnd, LeaseState, Waiter};
use crate::limits::SERVICES_MAX;
use crate::name::{LeaseName, ServerName, ServiceName};
use crate::notify::moves::is_shut_down;
use crate::notify::notification::{EventKind, Notification};
use crate::notify::ongoing::{notify_failover, raise};
use crate::record::stored::{DocRow, stored};
use crate::refusal::{Refusal, check_version, not_found};
use crate::rules::SafetyRule;
use crate::server::apply::companions::{check_hosts, stop_companions};
use crate::server::apply::instances::check_nameable;
use crate::server::apply::{require_server, restart_server};
use crate::server::{Cause, Placement, Wanted};
use crate::service::guard::ServiceGuard;
use crate::service::spec::ServiceExtension;
use crate::state::State;
use crate::state::capability::{Capability, Hooks, Orphan};
use crate::token::{FencingToken, Revision};

stored!(Services: all, extensions, holds, guards, replication);

impl Capability for Services {
    const HOOKS: Hooks = Hooks {
        check_invariants: check_services,
        applied: follow_servers,
        lease_orphaned: |state, &Orphan { lease, why, .. }, events| {
            state.service_of(lease).inspect(|_| expire_service_lease(state, lease, why, events)).is_some()
        },
        restored: |state, _, _| rounds::restored(state),
        ..Hooks::NONE
    };
}

impl DocRow for ServiceExtension {
    const TABLE: &str = "service_extensions";
    type Key = ServiceName;
}

impl DocRow for ServiceGuard {
    const TABLE: &str = "service_guards";
    type Key = ServiceName;
}

pub(crate) fn apply_service(
    state: &mut State,
    command: &ServiceCommand,
    extension: Option<&ServiceExtension>,
    events: &mut Vec<Event>,
) -> Outcome {
    let name = &command.service;
    let edit = match &command.action {
        ServiceAction::Put { spec, if_version } => put_service(state, name, spec, extension, *if_version)?,
        ServiceAction::Remove { if_version } => {
            let mut edit = edit_service(state, name)?;
            check_version("service", name.as_str(), Some(edit.service.version), *if_version)?;
            if let Some((other, _)) = state.companions(name).first() {
                return Err(in_use(name, format!("server/{other} names it in `with`: change or remove {other} first")));
            }

            // `store_service` deletes the service once its activation has ended.
            edit.service.removing = true;
            edit.emit(ServiceChange::Removing);
            edit.deactivate(&"the service is being removed".into());
            edit
        }
        ServiceAction::Move { to } => {
            let edit = move_service(state, name, to)?;
            check_following(state, name, to)?;

            // A move to another server withdraws a forced promotion.
            if let Some(record) = state.services.replication.get_mut(name) {
                Arc::make_mut(record).forced.take_if(|run| run.server != *to);
            }
            edit
        }
        ServiceAction::Grant { to, seen, .. } => grant_service(state, edit_unchanged(state, name, *seen)?, to, events)?,
        // The agent has not been ordered to deactivate yet, so the host is not at fault. Safety does not depend on the
        // wait for companions, so only that wait ends.
        ServiceAction::TimeOut { seen, .. } if state.deactivation_blocker(name).is_some() => {
            let mut edit = edit_unchanged(state, name, *seen)?;
            edit.emit(ServiceChange::Deactivating("its companions did not stop in time".into()));
            state.services.holds.remove(name);
            edit
        }
        ServiceAction::TimeOut { seen, .. } => {
            let mut edit = edit_unchanged(state, name, *seen)?;
            edit.time_out(state.activation(name).is_some_and(|at| state.ready_host(&at.server).is_some()))?;
            edit
        }
        ServiceAction::Report { token, attempt, report } => report_service(state, name, *token, *attempt, report)?,
    };

    let version = edit.service.version;
    store_service(state, edit, events);
    Ok(Reply::Version(version))
}

/// Applies an agent's report on the activation with this token.
fn report_service(
    state: &State,
    name: &ServiceName,
    token: FencingToken,
    attempt: u32,
    report: &ServiceReport,
) -> Result<Edit, Refusal> {
    let mut edit = edit_service(state, name)?;
    check_token(state, &name.lease(), token)?;

    // A pause suspends the health check, so its failures are refused. With `position`, only the start attempt that won
    // the round may claim the grant.
    let is_paused = state.activation(name).is_some_and(|at| state.is_paused(&at.server));
    let is_active = state.activation(name).is_some_and(|at| at.active_since.is_some());
    let is_check_failure = matches!(report, ServiceReport::Unhealthy(_))
        || is_active && state.feature_level() >= SAFEGUARDS && matches!(report, ServiceReport::ActivateFailed(_));
    let is_first_claim = *report == ServiceReport::Claim && state.activation(name).is_some_and(|at| at.claim.is_none());
    if is_paused && is_check_failure || is_first_claim && !rounds::may_claim(state, name, attempt) {
        return Err(edit.outdated());
    }
    edit.report(attempt, report)?;

    // The next instance may have lost its data, so it must win a round.
    let is_unclaimed = edit.service.activation.as_ref().is_some_and(|at| at.claim.is_none());
    if is_unclaimed && state.has_position(name) && !SafetyRule::RestartVoids.is_disabled() {
        edit.service.recovering = true;
        edit.finish(&"its host exited".into());
    }
    Ok(edit)
}

fn edit_service(state: &State, name: &ServiceName) -> Result<Edit, Refusal> {
    let missing = || not_found("service", name);
    let guard = state.services.guards.get(name).map(|guard| ServiceGuard::clone(guard)).unwrap_or_default();
    Ok(Edit::new(name, state.service(name).ok_or_else(missing)?.clone(), guard, state.elapsed()))
}

fn edit_unchanged(state: &State, name: &ServiceName, seen: Revision) -> Result<Edit, Refusal> {
    let edit = edit_service(state, name)?;
    if edit.service.modified == seen { Ok(edit) } else { Err(edit.outdated()) }
}

fn edit_unless_removing(state: &State, name: &ServiceName) -> Result<Edit, Refusal> {
    let edit = edit_service(state, name)?;
    if edit.service.removing {
        return Err(in_use(name, "the service is being removed: wait until it is gone".into()));
    }
    Ok(edit)
}

fn put_service(
    state: &mut State,
    name: &ServiceName,
    spec: &ServiceSpec,
    extension: Option<&ServiceExtension>,
    if_version: Option<u64>,
) -> Result<Edit, Refusal> {
    extension.map_or_else(|| spec.validate(), |added| added.validate(spec)).map_err(Refusal::Invalid)?;
    check_version("service", name.as_str(), state.service(name).map(|service| service.version), if_version)?;
    let (extension, is_same) = resolve_extension("service", name.as_str(), state.service_extension(name), extension)?;
    spec.candidates.iter().try_for_each(|server| require_server(state, server).map(drop))?;
    spec.candidates.iter().try_for_each(|server| check_nameable(state, "candidates", server))?;

    // `with` can name only an existing service, so only a redefinition can form a cycle.
    if state.service(name).is_some() {
        check_hosts(state, name, &spec.candidates)?;
        let mut edit = edit_unless_removing(state, name)?;
        edit.redefine(spec, &state.service_candidates(spec), is_same);
        rounds::redefine(state, name, &extension);
        state.services.extensions.set(name, extension);
        return Ok(edit);
    }

    // Decoding does not validate a name, and the protection of the lease depends on a valid one.
    ServiceName::new(name.as_str()).map_err(|error| Refusal::Invalid(error.to_string()))?;
    if state.services.all.len() >= SERVICES_MAX {
        return Err(Refusal::TooMany { what: "services".into(), max: SERVICES_MAX as u64 });
    }
    if state.lease(&name.lease()).is_some() {
        return Err(in_use(name, format!("the lease service/{name} is in use: release it, or choose another name")));
    }

    let service = Service {
        spec: Arc::new(spec.clone()),
        version: 1,
        created: state.revision(),
        modified: state.revision(),
        home: state.service_candidates(spec).first().unwrap_or(&spec.candidates[0]).clone(),
        recovering: false,
        removing: false,
        activation: None,
        failures: BTreeMap::new(),
    };
    let mut edit = Edit::new(name, service, ServiceGuard::for_new_spec(), state.elapsed());
    edit.emit(ServiceChange::Defined(1));
    state.services.extensions.set(name, extension);
    Ok(edit)
}

fn move_service(state: &State, name: &ServiceName, to: &ServerName) -> Result<Edit, Refusal> {
    let mut edit = edit_unless_removing(state, name)?;
    if !state.service_candidates(&edit.service.spec).contains(to) {
        return Err(in_use(name, format!("{to} is not a candidate: add the server to `candidates` first")));
    }
    if state.ready_host(to).is_none() {
        return Err(in_use(name, format!("server/{to} is not running and healthy: start it first")));
    }

    // A move is also a retry: it unblocks the target, and ends a halt.
    (edit.service.home, edit.service.recovering) = (to.clone(), false);
    edit.service.failures.remove(to);
    edit.guard.resume();
    edit.emit(ServiceChange::Moving(to.clone()));
    if state.activation(name).is_some_and(|at| at.server != *to) {
        edit.deactivate(&format!("moving to {to}").into());
    }
    Ok(edit)
}

/// Refuses to interrupt a primary for a target that could not catch up with it.
fn check_following(state: &State, name: &ServiceName, to: &ServerName) -> Result<(), Refusal> {
    let interrupts = |at: &Activation| at.server != *to && at.ending.is_none() && at.claim.is_some();
    if state.has_position(name) && state.activation(name).is_some_and(interrupts) && !state.is_following(name, to) {
        let fix =
            format!("wait until `follow` has succeeded there; `leaseward explain service/{name}` shows its state");
        return Err(in_use(name, format!("{to} does not follow the primary: {fix}")));
    }
    Ok(())
}

fn grant_service(state: &mut State, mut edit: Edit, to: &ServerName, events: &mut Vec<Event>) -> Result<Edit, Refusal> {
    // After a restore, the service may be active in a lost host although no activation is recorded.
    let is_inactive = edit.service.activation.is_none() && state.unfenced_hosts(&edit.service).next().is_none();
    let is_halted = edit.guard.halts(state.feature_level());

    // After an abandoned move, the old primary may take the service back although it is due to stop.
    let returning = state.replication(&edit.name).and_then(|record| record.returning().filter(|run| run.server == *to));
    let host = state
        .ready_host(to)
        .or_else(|| state.server(&returning?.server)?.assignment())
        .filter(|_| is_inactive && !is_halted && state.service_candidates(&edit.service.spec).contains(to));
    let host = host.ok_or_else(|| edit.outdated())?.clone();
    rounds::promote(state, &mut edit, to)?;

    // A planned move has made its target the home already, so it is not announced as a failover.
    let home_machine = state.server(&edit.service.home).and_then(|server| server.last_machine.as_ref());
    if edit.service.home != *to
        && (edit.service.recovering || home_machine.is_some_and(|home| is_shut_down(state, home)))
    {
        let failover = Notification::new(EventKind::Failover, "service", edit.name.as_str());
        notify_failover(state, failover.moved(edit.service.home.as_str(), to.as_str()));
    }

    // The host's session holds the lease, so the service and its host expire together. Nothing runs until the agent has
    // claimed the grant.
    let holder = Waiter {
        session: host.session,
        holder: to.to_string(),
        priority: 0,
        queued: state.revision(),
        meta: BTreeMap::new(),
        lock_delay_ms: 0,
    };
    grant_lease(state, &edit.name.lease(), holder, Vec::new(), events);
    (edit.service.home, edit.service.recovering) = (to.clone(), false);
    edit.service.activation = Some(Activation {
        server: to.clone(),
        machine: host.machine,
        server_token: host.token,
        token: FencingToken::new(state.generation(), state.revision()),
        spec: Arc::clone(&edit.service.spec),
        at: state.now(),
        claim: None,
        active_since: None,
        ending: None,
        fencing: false,
    });
    edit.emit(ServiceChange::Granted);
    Ok(edit)
}

/// Stores an edit, and brings the lease, the host and its machine's orders in line with it.
fn store_service(state: &mut State, mut edit: Edit, events: &mut Vec<Event>) {
    // Every change emits an event. Storing no change would still advance `modified`, and void the leader's plans.
    if edit.events.is_empty() {
        return;
    }

    edit.guard.restrict_to(state.feature_level());
    if edit.guard.is_halted {
        // The state still has the previous guard, so a halt is announced once.
        if state.service_halt(&edit.name).is_none() {
            raise(state, Notification::new(EventKind::ServiceHalted, "service", edit.name.as_str()));
        }
        edit.service.recovering = true;
        edit.deactivate(&"it is halted, because its hosts crash".into());
    }

    let is_removed = edit.service.removing && edit.service.activation.is_none();
    if is_removed {
        edit.emit(ServiceChange::Removed);
    }
    events.append(&mut edit.events);

    // If the activation has just ended, only the stored service still names the machine to wake.
    let Edit { name, service, guard, .. } = edit;
    if let Some(machine) =
        service.activation.as_ref().or(state.activation(&name)).map(|activation| activation.machine.clone())
    {
        state.machines.orders_changed(&machine, state.revision());
    }
    match &service.activation {
        // The restart keeps the killed host on its machine. It is refused if the host is leaving anyway.
        Some(activation) if activation.fencing => drop(restart_server(state, &activation.server, events)),
        Some(_) => {}
        None => {
            end_grant(state, &name.lease(), GrantEnd::Released, 0, events);
            state.leases.free(&name.lease());
        }
    }

    if is_removed {
        state.services.all.remove(&name);
        state.services.extensions.remove(&name);
        state.services.guards.remove(&name);
    } else {
        state.services.guards.set(&name, guard);
        state.services.all.insert(name, Arc::new(Service { modified: state.revision(), ..service }));
    }
}

/// Keeps services, their hosts and their companions in line. A companion may itself host another service.
fn follow_servers(state: &mut State, events: &mut Vec<Event>) {
    follow_hosts(state, events);
    if events.iter().any(|event| matches!(event.kind(), "server" | "service")) {
        while stop_companions(state, events) {
            follow_hosts(state, events);
        }
        rounds::follow_replicas(state, events);
        update_holds(state);
    } else if events.iter().any(|event| matches!(event, Event::FeatureLevelRaised { level: SAFE_DEFAULTS.. })) {
        // The primaries begin to report their positions.
        rounds::follow_replicas(state, events);
    }
}

/// Ends the activations whose hosts are fenced, and deactivates those whose hosts are due to stop.
fn follow_hosts(state: &mut State, events: &mut Vec<Event>) {
    if state.services.all.is_empty() || !events.iter().any(|event| event.kind() == "server") {
        return;
    }
    let edits: Vec<_> = state.activations().filter_map(|(name, at)| follow_host(state, name, at)).collect();
    for edit in edits {
        store_service(state, edit, events);
    }
}

fn follow_host(state: &State, name: &ServiceName, activation: &Activation) -> Option<Edit> {
    let host = state.server(&activation.server)?;
    match &host.placement {
        Placement::Assigned(now) if now.token == activation.server_token => {
            let cause = now.moving.as_ref().map(|to| to.cause);
            if activation.ending.is_some() || host.wanted == Wanted::Running && cause.is_none() {
                return None;
            }

            // The leader begins the move once a replica can take over.
            let is_primary = activation.claim.is_some()
                || state.replication(name).is_some_and(|record| record.returning().is_some());
            if is_primary
                && state.stop_awaits_replica(name, &activation.server)
                && state.successor(name, |_| true).is_err()
            {
                return None;
            }

            // These two causes are failures. Any other stop is deliberate.
            let mut edit = edit_service(state, name).ok()?;
            edit.service.recovering = matches!(cause, Some(Cause::NetworkLost | Cause::Dependency));
            edit.deactivate(&"its host is stopping".into());
            Some(edit)
        }
        // The service may still run in the lost host, so the activation stays and blocks another grant.
        Placement::Expired(lost)
            if lost.token == activation.server_token
                && lost.fence.is_none()
                && !SafetyRule::ServiceFence.is_disabled() =>
        {
            None
        }
        // A server leaves the two placements above only with a proof of death.
        _ => {
            let mut edit = edit_service(state, name).ok()?;
            edit.service.recovering |= activation.ending.is_none();
            // The report of the host's failure can overtake that of the service.
            let has_crashed = host.failures.last().is_some_and(|last| {
                (last.token, Some(last.attempt)) == (activation.server_token, activation.claim) && !last.machine_lost
            });
            if has_crashed && activation.ending.is_none() {
                edit.host_crashed();
            }
            edit.finish(&"its host is fenced".into());
            Some(edit)
        }
    }
}

/// Closes a service's lease whose session has ended. No timer reopens it, only the end of the activation.
fn expire_service_lease(state: &mut State, name: &LeaseName, why: GrantEnd, events: &mut Vec<Event>) {
    let (Some(mut lease), Some(token)) = (state.lease(name).cloned(), state.token(name)) else { return };
    lease.state = LeaseState::Delayed { token, delay_ms: 0 };
    put_lease(state, name, lease);
    events.push(Event::LeaseEnded { lease: name.clone(), token, why });
}

fn in_use(name: &ServiceName, why: String) -> Refusal {
    Refusal::InUse { kind: "service".into(), name: name.to_string(), why }
}

fn check_services(state: &State) -> Result<(), String> {
    for (name, service) in state.services() {
        let activation = service.activation.as_ref();
        let host = activation.and_then(|activation| state.server(&activation.server)).map(|host| &host.placement);
        let ok = match (activation, host, state.lease(&name.lease()).map(|lease| &lease.state)) {
            (Some(activation), Some(Placement::Assigned(host)), Some(LeaseState::Held(grant))) => {
                host.token == activation.server_token
                    && grant.token == activation.token
                    && grant.session == host.session
            }
            (Some(activation), Some(Placement::Expired(host)), Some(LeaseState::Delayed { token, delay_ms: 0 })) => {
                host.token == activation.server_token && host.fence.is_none() && *token == activation.token
            }
            (None, _, None) => !service.removing,
            _ => false,
        };
        if !ok {
            return Err(format!("service/{name}, its host and its lease contradict each other"));
        }
    }

    let orphan = state
        .services
        .guards
        .keys()
        .chain(state.services.replication.keys())
        .find(|name| state.service(name).is_none());
    orphan.map_or(Ok(()), |name| Err(format!("service/{name} has a side record, but does not exist")))
}
