//! Defines, moves, grants and removes services, and keeps ordinary lease commands away from their leases.

mod activation;

use std::collections::BTreeMap;
use std::sync::Arc;

use self::activation::Edit;
use super::{Outcome, own_term};
use crate::command::Reply;
use crate::event::Event;
use crate::feature::SAFEGUARDS;
use crate::lease::{GrantEnd, LeaseState, Waiter};
use crate::limits::SERVICES_MAX;
use crate::name::{LeaseName, ServerName, ServiceName};
use crate::record::RecordKey;
use crate::refusal::Refusal;
use crate::server::{Cause, Placement, Wanted};
use crate::service::{
    Activation, Service, ServiceAction, ServiceChange, ServiceCommand, ServiceGuard, ServiceReport, ServiceSpec,
};
use crate::state::State;
use crate::token::{FencingToken, Revision, Term};

impl State {
    pub(super) fn change_service(&mut self, command: &ServiceCommand, term: Term, events: &mut Vec<Event>) -> Outcome {
        let name = &command.service;
        let edit = match &command.action {
            ServiceAction::Put { spec, if_version } => self.put_service(name, spec, *if_version)?,
            ServiceAction::Remove { if_version } => {
                let mut edit = self.edit_service(name)?;
                self.check_service_version(name, *if_version)?;
                edit.service.removing = true;
                edit.emit(ServiceChange::Removing);
                edit.deactivate("the service is being removed");
                edit
            }
            ServiceAction::Move { to } => self.move_service(name, to)?,
            ServiceAction::Grant { to, seen, term: judged } => {
                own_term(*judged, term)?;
                self.grant_service(self.edit_unchanged(name, *seen)?, to, events)?
            }
            ServiceAction::TimeOut { seen, term: judged } => {
                own_term(*judged, term)?;
                let mut edit = self.edit_unchanged(name, *seen)?;
                edit.time_out(self.activation(name).is_some_and(|at| self.ready_host(&at.server).is_some()))?;
                edit
            }
            ServiceAction::Report { token, attempt, report } => {
                let mut edit = self.edit_service(name)?;
                self.present_token(&name.lease(), *token)?;
                let is_paused = self.activation(name).is_some_and(|at| self.is_paused(&at.server));
                let is_active = self.activation(name).is_some_and(|at| at.active_since.is_some());
                let is_of_check = matches!(report, ServiceReport::Unhealthy(_))
                    || is_active
                        && self.feature_level >= SAFEGUARDS
                        && matches!(report, ServiceReport::ActivateFailed(_));
                if is_paused && is_of_check {
                    return Err(edit.outdated());
                }
                edit.report(*attempt, report)?;
                edit
            }
        };
        let version = edit.service.version;
        self.store_service(edit, events);
        Ok(Reply::Version(version))
    }

    fn edit_service(&self, name: &ServiceName) -> Result<Edit, Refusal> {
        let missing = || Refusal::NotFound { kind: "service".into(), name: name.to_string() };
        let guard = self.service_guards.get(name).map(|guard| ServiceGuard::clone(guard)).unwrap_or_default();
        Ok(Edit::new(name, self.service(name).ok_or_else(missing)?.clone(), guard, self.elapsed))
    }

    fn edit_unchanged(&self, name: &ServiceName, seen: Revision) -> Result<Edit, Refusal> {
        let edit = self.edit_service(name)?;
        if edit.service.modified == seen { Ok(edit) } else { Err(edit.outdated()) }
    }

    fn edit_staying(&self, name: &ServiceName) -> Result<Edit, Refusal> {
        let edit = self.edit_service(name)?;
        if edit.service.removing {
            return Err(in_use(name, "the service is being removed: wait until it is gone".into()));
        }
        Ok(edit)
    }

    fn check_service_version(&self, name: &ServiceName, expected: Option<u64>) -> Result<(), Refusal> {
        let current = self.service(name).map_or(0, |service| service.version);
        let (kind, name) = ("service".into(), name.to_string());
        match expected.filter(|expected| *expected != current) {
            None => Ok(()),
            Some(0) => Err(Refusal::Exists { kind, name }),
            Some(expected) => Err(Refusal::Version { kind, name, expected, current }),
        }
    }

    fn put_service(&self, name: &ServiceName, spec: &ServiceSpec, if_version: Option<u64>) -> Result<Edit, Refusal> {
        spec.validate().map_err(Refusal::Invalid)?;
        self.check_service_version(name, if_version)?;
        spec.candidates.iter().try_for_each(|server| self.known_server(server).map(drop))?;
        if self.services.contains_key(name) {
            let mut edit = self.edit_staying(name)?;
            edit.redefine(spec);
            return Ok(edit);
        }
        // Decoding does not validate a name, and the protection of the lease depends on a valid one.
        ServiceName::new(name.as_str()).map_err(|error| Refusal::Invalid(error.to_string()))?;
        if self.services.len() >= SERVICES_MAX {
            return Err(Refusal::TooMany { what: "services".into(), max: SERVICES_MAX as u64 });
        }
        if self.leases.contains_key(&name.lease()) {
            return Err(in_use(
                name,
                format!("the lease service/{name} is in use: release it, or choose another name"),
            ));
        }
        let service = Service {
            spec: Arc::new(spec.clone()),
            version: 1,
            created: self.revision,
            modified: self.revision,
            home: spec.candidates[0].clone(),
            recovering: false,
            removing: false,
            activation: None,
            failures: BTreeMap::new(),
        };
        let mut edit = Edit::new(name, service, ServiceGuard::of_new_spec(), self.elapsed);
        edit.emit(ServiceChange::Defined(1));
        Ok(edit)
    }

    fn move_service(&self, name: &ServiceName, to: &ServerName) -> Result<Edit, Refusal> {
        let mut edit = self.edit_staying(name)?;
        if !edit.service.spec.candidates.contains(to) {
            return Err(in_use(name, format!("{to} is not a candidate: add the server to `candidates` first")));
        }
        if self.ready_host(to).is_none() {
            return Err(in_use(name, format!("server/{to} is not running and healthy: start it first")));
        }
        (edit.service.home, edit.service.recovering) = (to.clone(), false);
        edit.service.failures.remove(to);
        edit.guard.resume();
        edit.emit(ServiceChange::Moving(to.clone()));
        if self.activation(name).is_some_and(|at| at.server != *to) {
            edit.deactivate(&format!("moving to {to}"));
        }
        Ok(edit)
    }

    fn grant_service(&mut self, mut edit: Edit, to: &ServerName, events: &mut Vec<Event>) -> Result<Edit, Refusal> {
        let is_inactive = edit.service.activation.is_none() && self.unfenced_hosts(&edit.service).next().is_none();
        let host = self
            .ready_host(to)
            .filter(|_| is_inactive && !edit.guard.is_halted && edit.service.spec.candidates.contains(to));
        let host = host.ok_or_else(|| edit.outdated())?.clone();
        let holder = Waiter {
            session: host.session,
            holder: to.to_string(),
            priority: 0,
            queued: self.revision,
            meta: BTreeMap::new(),
            lock_delay_ms: 0,
        };
        self.grant(&edit.name.lease(), holder, Vec::new(), events);
        (edit.service.home, edit.service.recovering) = (to.clone(), false);
        edit.service.activation = Some(Activation {
            server: to.clone(),
            machine: host.machine,
            server_token: host.token,
            token: FencingToken::new(self.generation, self.revision),
            spec: Arc::clone(&edit.service.spec),
            at: self.now,
            claim: None,
            active_since: None,
            ending: None,
            fencing: false,
        });
        edit.emit(ServiceChange::Granted);
        Ok(edit)
    }

    /// Stores an edit, and brings the lease, the host and its machine's orders in line with it.
    fn store_service(&mut self, mut edit: Edit, events: &mut Vec<Event>) {
        if edit.events.is_empty() {
            return;
        }
        if self.feature_level < SAFEGUARDS {
            edit.guard = ServiceGuard::default();
        }
        if edit.guard.is_halted {
            edit.service.recovering = true;
            edit.deactivate("it is halted, because its hosts crash");
        }
        let is_removed = edit.service.removing && edit.service.activation.is_none();
        if is_removed {
            edit.emit(ServiceChange::Removed);
        }
        events.append(&mut edit.events);
        let Edit { name, service, guard, .. } = edit;
        let stored = if is_removed || guard == ServiceGuard::default() {
            self.service_guards.remove(&name).is_some()
        } else {
            self.service_guards.insert(name.clone(), Arc::new(guard));
            true
        };
        self.touched.extend(stored.then(|| RecordKey::ServiceGuard(name.clone())));
        if let Some(machine) = service.activation.as_ref().or(self.activation(&name)).map(|at| at.machine.clone()) {
            self.orders_changed(&machine);
        }
        match &service.activation {
            // The restart keeps the killed host on its machine. It is refused if the host is leaving anyway.
            Some(at) if at.fencing => drop(self.restart_server(&at.server, events)),
            Some(_) => {}
            None => {
                self.end_grant(&name.lease(), GrantEnd::Released, 0, events);
                self.leases.remove(&name.lease());
                self.touched.insert(RecordKey::Lease(name.lease()));
            }
        }
        self.touched.insert(RecordKey::Service(name.clone()));
        if is_removed {
            self.services.remove(&name);
        } else {
            self.services.insert(name, Arc::new(Service { modified: self.revision, ..service }));
        }
    }

    /// Ends the activations whose hosts are fenced, and deactivates those whose hosts are due to stop.
    pub(super) fn follow_hosts(&mut self, events: &mut Vec<Event>) {
        if self.services.is_empty() || !events.iter().any(|event| event.kind() == "server") {
            return;
        }
        let edits: Vec<_> = self.activations().filter_map(|(name, at)| self.follow_host(name, at)).collect();
        for edit in edits {
            self.store_service(edit, events);
        }
    }

    fn follow_host(&self, name: &ServiceName, at: &Activation) -> Option<Edit> {
        let host = self.server(&at.server)?;
        match &host.placement {
            Placement::Assigned(now) if now.token == at.server_token => {
                let cause = now.moving.as_ref().map(|to| to.cause);
                if at.ending.is_some() || host.wanted == Wanted::Running && cause.is_none() {
                    return None;
                }
                let mut edit = self.edit_service(name).ok()?;
                edit.service.recovering = matches!(cause, Some(Cause::NetworkLost | Cause::Dependency));
                edit.deactivate("its host is stopping");
                Some(edit)
            }
            Placement::Expired(lost) if lost.token == at.server_token && lost.fence.is_none() => None,
            // A server leaves the two placements above only with a proof of death.
            _ => {
                let mut edit = self.edit_service(name).ok()?;
                edit.service.recovering |= at.ending.is_none();
                // The report of the host's failure can overtake that of the service.
                let has_crashed = host.failures.last().is_some_and(|last| {
                    (last.token, Some(last.attempt)) == (at.server_token, at.claim) && !last.machine_lost
                });
                if has_crashed && at.ending.is_none() {
                    edit.host_crashed();
                }
                edit.finish("its host is fenced");
                Some(edit)
            }
        }
    }

    /// Closes a service's lease whose session has ended. No timer reopens it, only the end of the activation.
    pub(super) fn expire_service_lease(&mut self, name: &LeaseName, why: GrantEnd, events: &mut Vec<Event>) {
        let (Some(mut lease), Some(token)) = (self.lease(name).cloned(), self.token(name)) else { return };
        lease.state = LeaseState::Delayed { token, delay_ms: 0 };
        self.put_lease(name, lease);
        events.push(Event::LeaseEnded { lease: name.clone(), token, why });
    }

    pub(super) fn check_not_of_service(&self, lease: &LeaseName) -> Result<(), Refusal> {
        let Some(service) = self.service_of(lease) else { return Ok(()) };
        let why = format!("it belongs to the service {service}: use `leaseward service move` or `rm`");
        Err(Refusal::InUse { kind: "lease".into(), name: lease.to_string(), why })
    }

    pub(super) fn check_not_a_candidate(&self, server: &ServerName) -> Result<(), Refusal> {
        let user = self.services().find(|(_, service)| service.spec.candidates.contains(server));
        let Some((service, _)) = user else { return Ok(()) };
        let why = format!("service/{service} names it in `candidates`: change or remove the service first");
        Err(Refusal::InUse { kind: "server".into(), name: server.to_string(), why })
    }
}

fn in_use(name: &ServiceName, why: String) -> Refusal {
    Refusal::InUse { kind: "service".into(), name: name.to_string(), why }
}
