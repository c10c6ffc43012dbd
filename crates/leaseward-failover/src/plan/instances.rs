//! Plans the instances of per-machine servers: creates, parks and removes them, and rolls out a changed spec.
//!
//! A *parked* instance was stopped by the leader, because its machine is being drained or no longer matches. An
//! updated instance is *on trial* until the rollout finishes; if it fails meanwhile, the rollout halts.
//!
//! Invariants:
//! - A rollout stops a working instance only while every other reachable one is healthy and follows its primary.
//! - A rollout and a drain do not combine to stop every replica, which would block synchronous writes.
//! - The host of a service is last, and hands the service over first.
//! - The instance of a lost machine is kept, because it may have the newest data.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_state::limits::SERVERS_MAX;
use leaseward_state::machine::Machine;
use leaseward_state::rules::SafetyRule;
use leaseward_state::server::{
    INSTANCE_SOAK, Instance, InstanceAction, InstanceCommand, Placement, Server, Wanted, instance_name, mount_pin,
};
use leaseward_state::service::{Duty, Service};
use leaseward_state::{Command, MachineName, Revision, ServerName, ServiceName, State, Term};

use super::Plan;
use super::service::{HandOver, follower_obstacle, hand_over};
use crate::placement::able;

/// The planner of instances, for one term. It tracks since when the updated instances have been healthy.
#[derive(Debug, Clone, Default)]
pub struct InstancePlanner(BTreeMap<ServerName, Soak>);

/// The period for which the updated instances of one server have been healthy.
#[derive(Debug, Clone)]
struct Soak {
    /// The last entry that changed an updated instance or moved a service.
    changed: Revision,
    /// When the period began, on the leader's clock.
    since: Duration,
}

impl InstancePlanner {
    /// Adds the commands for per-machine servers to a plan. `now` is the leader's clock.
    pub fn extend(&mut self, plan: &mut Plan, state: &State, now: Duration, term: Term) {
        let before = std::mem::take(&mut self.0);
        for set in InstanceSet::all(state) {
            plan.commands.extend(set.reconcile(term));
            let Ok((command, _)) = set.next_step(term) else { continue };

            // Updated instances must stay healthy for the soak time before the next step. Any change restarts it.
            if let Some(changed) = set.last_change_on_trial().filter(|_| !SafetyRule::RolloutWaits.is_disabled()) {
                let since = before.get(set.name).filter(|soak| soak.changed == changed).map_or(now, |soak| soak.since);
                self.0.insert(set.name.clone(), Soak { changed, since });
                if now < since + INSTANCE_SOAK {
                    plan.schedule_round(since + INSTANCE_SOAK - now);
                    continue;
                }
            }
            plan.commands.push(command);
        }
    }
}

/// Returns the planner's commands as if every wait had elapsed.
pub(crate) fn steps_without_waits(state: &State, term: Term) -> Vec<Command> {
    let steps = |set: InstanceSet<'_>| {
        set.reconcile(term).into_iter().chain(set.next_step(term).ok().map(|(command, _)| command))
    };
    InstanceSet::all(state).flat_map(steps).collect()
}

/// The status of a rolling update. The texts contain no output of a hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InstanceRollout {
    /// Every reachable instance is up to date.
    Idle,
    /// The update is in progress. The text describes the current step.
    Running(String),
    /// The next step would interrupt a service, for this reason.
    Blocked(String),
    /// This instance failed after its update.
    Halted(ServerName),
}

type Row<'a> = (&'a ServerName, &'a Server, &'a Instance);

/// A per-machine server with its instances, and the services that they may host.
#[derive(Debug)]
pub struct InstanceSet<'a> {
    state: &'a State,
    /// The per-machine server.
    pub name: &'a ServerName,
    definition: &'a Server,
    /// Each instance's name, server record and instance record.
    pub rows: Vec<Row<'a>>,
    services: Vec<(&'a ServiceName, &'a Service)>,
}

impl<'a> InstanceSet<'a> {
    /// Returns the set of a server, if it is per-machine.
    #[must_use]
    pub fn of(state: &'a State, name: &'a ServerName) -> Option<Self> {
        let definition = state.server(name).filter(|_| state.is_per_machine(name))?;
        let services = state.services().filter(|(_, service)| service.spec.candidates.contains(name)).collect();
        Some(Self { state, name, definition, rows: state.instances(name), services })
    }

    /// Returns the sets of all per-machine servers.
    pub fn all(state: &'a State) -> impl Iterator<Item = Self> {
        state.per_machine_servers().filter_map(|(name, _)| Self::of(state, name))
    }

    /// Returns the status of its rolling update.
    #[must_use]
    pub fn rollout(&self) -> InstanceRollout {
        self.next_step(Term(0)).map_or_else(|status| status, |(_, text)| InstanceRollout::Running(text))
    }

    /// Returns the instances that should be running on a connected machine.
    pub fn live(&self) -> impl Iterator<Item = Row<'a>> {
        self.rows.iter().copied().filter(|(_, server, instance)| {
            server.wanted == Wanted::Running
                && self.state.machine(&instance.machine).is_some_and(|machine| machine.session.is_some())
        })
    }

    /// Returns the matching machines in service that have no instance, each with the reason if it cannot get one.
    #[must_use]
    pub fn missing(&self) -> Vec<(&'a MachineName, Option<String>)> {
        let state = self.state;
        let lacking = state.machines().filter(|(name, machine)| {
            state.instance_on(self.name, name).is_none() && is_in_service(machine) && selects(state, self.name, name)
        });
        let is_full =
            std::cell::LazyCell::new(|| state.servers().chain(state.per_machine_servers()).count() >= SERVERS_MAX);
        let obstacle = |name, machine: &Machine| {
            let unfit = able(&self.definition.spec, &machine.profile).err().map(|reason| reason.to_string());
            unfit
                .or_else(|| instance_name(self.name, name).err().map(|error| error.to_string()))
                .or_else(|| is_full.then(|| format!("the limit of {SERVERS_MAX} servers has been reached")))
        };
        lacking.map(|(name, machine)| (name, obstacle(name, machine))).collect()
    }

    fn machines_needing_instance(&self) -> Vec<MachineName> {
        self.missing().into_iter().filter(|(_, reason)| reason.is_none()).map(|(name, _)| name.clone()).collect()
    }

    fn is_surplus(&self, instance: &Instance) -> bool {
        !selects(self.state, self.name, &instance.machine)
    }

    fn failed(&self) -> Option<&'a ServerName> {
        self.rows.iter().find(|(.., instance)| instance.status.has_failed).map(|&(name, ..)| name)
    }

    fn command(&self, action: InstanceAction, term: Term) -> Command {
        InstanceCommand { server: self.name.clone(), action, seen: self.state.revision(), term }.into()
    }

    /// Returns the commands that reconcile the instances with the machines, outside the rollout's steps.
    fn reconcile(&self, term: Term) -> Vec<Command> {
        let state = self.state;
        let step = |&(name, server, instance): &Row<'_>| {
            let machine = state.machine(&instance.machine);
            let (is_surplus, is_wanted) = (self.is_surplus(instance), server.wanted == Wanted::Running);
            let action: fn(ServerName) -> InstanceAction = match server.placement {
                _ if state.pause_of(server).is_some() => return None,
                // A failed instance is what keeps the rollout halted.
                Placement::Unplaced { .. } | Placement::Failed { .. } if is_surplus && !instance.status.has_failed => {
                    InstanceAction::Remove
                }
                // A lost instance may still be alive, so it cannot be removed yet.
                Placement::Expired(_) if is_surplus && is_wanted => InstanceAction::Park,
                _ if self.is_draining(instance) && is_wanted && self.drain_obstacle(name).is_none() => {
                    InstanceAction::Park
                }
                _ if instance.status.is_parked && !is_surplus && machine.is_some_and(is_in_service) => {
                    InstanceAction::Unpark
                }
                _ => return None,
            };
            Some(action(name.clone()))
        };

        // A new instance would get the spec that halted the rollout.
        let machines =
            Some(self.machines_needing_instance()).filter(|machines| !machines.is_empty() && self.failed().is_none());
        let actions = machines.map(InstanceAction::Create).into_iter().chain(self.rows.iter().filter_map(step));
        actions.map(|action| self.command(action, term)).collect()
    }

    /// Returns why a drain cannot stop an instance yet.
    pub(crate) fn drain_obstacle(&self, name: &ServerName) -> Option<String> {
        let state = self.state;
        state.server(name)?.assignment()?;
        if let Some((service, _)) = self.hosted(name).next() {
            return Some(format!("waiting for service {service} to move"));
        }
        let mut dependents = state.dependents(name).into_iter();
        let local = dependents.find(|(other, _)| {
            state.instance(other).is_none()
                && state.local_prerequisites(other).any(|prerequisite| prerequisite == self.name)
        });
        local
            .map(|(other, _)| format!("waiting for {other} to move"))
            .or_else(|| self.primary_obstacle())
            .or_else(|| self.update_obstacle(name))
            .or_else(|| follower_obstacle(state, name))
    }

    /// Returns the wait for an instance that a rollout has restarted, if this one is the only other replica.
    fn update_obstacle(&self, name: &ServerName) -> Option<String> {
        let (updating, ..) = self.live().find(|&(other, _, instance)| {
            let status = &instance.status;
            (status.replaces.is_some() || status.is_on_trial && !status.has_failed)
                && self.hosted(other).next().is_none()
                && !self.is_draining(instance)
        })?;
        self.is_last_replica(name).then(|| format!("waiting for {updating} to follow the primary after its update"))
    }

    fn is_draining(&self, instance: &Instance) -> bool {
        self.state
            .machine(&instance.machine)
            .and_then(|machine| machine.cordoned.as_ref())
            .is_some_and(|cordon| cordon.drains)
    }

    /// Returns whether stopping an instance leaves a primary without a working replica, once all drains are done.
    fn is_last_replica(&self, name: &ServerName) -> bool {
        self.services.iter().filter(|(service, _)| self.is_replicated(service)).any(|(service, _)| {
            let serves = |row @ (other, ..): Row<'_>| {
                self.is_healthy(row)
                    && (self.state.service_holder(service) == Some(other) || self.state.is_following(service, other))
            };
            let remaining = self.live().filter(|&(other, _, instance)| other != name && !self.is_draining(instance));
            // Two must remain: the primary and one replica.
            remaining.filter(|&row| serves(row)).count() < 2
        })
    }

    fn hosted(&self, name: &ServerName) -> impl Iterator<Item = (&'a ServiceName, &'a Service)> {
        self.services.iter().copied().filter(move |(service, _)| self.state.service_holder(service) == Some(name))
    }

    fn is_replicated(&self, service: &ServiceName) -> bool {
        self.state.service_extension(service).is_some_and(|extension| extension.position.is_some())
    }

    /// While a replicated service has no primary, any instance may have the only copy of its data.
    fn primary_obstacle(&self) -> Option<String> {
        let is_active = |service: &Service| {
            service.activation.as_ref().is_some_and(|at| at.active_since.is_some() && at.ending.is_none())
        };
        let (service, _) =
            self.services.iter().find(|(name, service)| self.is_replicated(name) && !is_active(service))?;
        Some(format!("waiting for service {service} to have a primary"))
    }

    fn is_healthy(&self, (name, _, instance): Row<'_>) -> bool {
        self.state.ready_host(name).is_some()
            && self.state.machine(&instance.machine).is_some_and(|machine| machine.suspected.is_none())
    }

    /// Returns whether restarting an instance takes nothing away.
    fn is_broken(&self, name: &ServerName) -> bool {
        let cannot_follow = self.services.iter().any(|(service, _)| {
            let replica = self.state.replication(service).and_then(|record| record.replicas.get(name));
            replica.is_some_and(|replica| matches!(replica.duty, Some(Duty::Follow(_))) && replica.error.is_some())
        });
        self.hosted(name).next().is_none() && (self.state.ready_host(name).is_none() || cannot_follow)
    }

    fn following_obstacle(&self, name: &ServerName) -> Option<String> {
        let (service, _) = self.services.iter().find(|(service, _)| {
            self.state.service_holder(service).is_some_and(|host| host != name)
                && !self.state.is_following(service, name)
        })?;
        Some(format!("waiting for {name} to follow the primary of service {service}"))
    }

    /// Returns the last entry that changed an updated instance or moved a service, unless none is on trial.
    fn last_change_on_trial(&self) -> Option<Revision> {
        let on_trial = self.live().filter(|(.., instance)| instance.status.is_on_trial);
        let changed = on_trial.map(|(_, server, _)| server.modified).max()?;
        let grants =
            self.services.iter().filter_map(|(_, service)| Some(service.activation.as_ref()?.token.revision()));
        Some(grants.fold(changed, Revision::max))
    }

    /// Returns the rollout's next command with a description, or else why there is none.
    fn next_step(&self, term: Term) -> Result<(Command, String), InstanceRollout> {
        if let Some(name) = self.failed() {
            return Err(InstanceRollout::Halted(name.clone()));
        }

        // One instance is replaced at a time.
        let is_stopping = |(_, server, instance): &&Row<'_>| {
            !server.is_staying() && server.assignment().is_some_and(|at| Some(at.token) == instance.status.replaces)
        };
        wait_for(self.rows.iter().find(is_stopping).map(|(name, ..)| format!("stopping {name}")))?;

        // Hosts of services go last. Broken instances go first, because restarting them takes nothing away.
        let due = self.live().filter(|(.., instance)| instance.status.is_outdated || self.is_surplus(instance));
        let next = due.min_by_key(|(name, server, _)| {
            (
                self.hosted(name).next().is_some(),
                !self.is_broken(name),
                // An instance in a crash loop looks healthy between its crashes, so a failed last run counts too.
                server.failures.last().map(|failure| failure.token) != server.last_token,
            )
        });

        let on_trial = || self.live().filter(|(.., instance)| instance.status.is_on_trial);
        let unhealthy =
            |row @ (name, ..): Row<'_>| (!self.is_healthy(row)).then(|| format!("waiting for {name} to be healthy"));
        let Some((name, server, instance)) = next else {
            // `Finish` passes the spec on to disconnected instances, so a live instance must have proven it first.
            // Otherwise they are updated in steps when they return.
            on_trial().next().ok_or(InstanceRollout::Idle)?;
            wait_for(on_trial().find_map(|row @ (name, ..)| unhealthy(row).or_else(|| self.following_obstacle(name))))?;
            return Ok((self.command(InstanceAction::Finish, term), "checking that the instances stay healthy".into()));
        };

        wait_for(self.state.pause_of(server).map(|pause| format!("{name} is paused: {}", pause.why)))?;

        // The instance may be the volume under a busy mount, which cancels its restart.
        if let Some(pin) = mount_pin(self.state, name).filter(|pin| pin.server != name) {
            return Err(InstanceRollout::Blocked(pin.to_string()));
        }

        // A broken instance waits only for the updated ones. If it waited for all, two broken instances would block the
        // update that repairs them.
        if self.is_broken(name) {
            wait_for(on_trial().filter(|&(other, ..)| other != name).find_map(unhealthy))?;
        } else if !SafetyRule::RolloutWaits.is_disabled() {
            let others = || self.live().filter(|&(other, ..)| other != name);
            wait_for(
                self.machines_needing_instance().first().map(|machine| format!("waiting for an instance on {machine}")),
            )?;
            wait_for(others().find_map(unhealthy).or_else(|| self.primary_obstacle()))?;
            wait_for(others().find_map(|(other, ..)| self.following_obstacle(other)))?;
            let drained = self.rows.iter().find(|&&(other, _, instance)| other != name && self.is_draining(instance));
            if let Some((.., Instance { machine, .. })) = drained.filter(|_| self.is_last_replica(name)) {
                return Err(InstanceRollout::Blocked(format!(
                    "stopping {name} would leave no replica while {machine} is drained: resume or remove that machine"
                )));
            }
        }

        // Services leave before their host stops, one per step.
        let is_surplus = self.is_surplus(instance);
        for (service_name, service) in self.hosted(name) {
            if let Some(command) = self.vacate(name, (service_name, service), is_surplus, term)? {
                return Ok((command, format!("service {service_name} leaves {name} next")));
            }
        }

        Ok(match is_surplus {
            true => (self.command(InstanceAction::Park(name.clone()), term), format!("{name} is removed next")),
            false => (self.command(InstanceAction::Update(name.clone()), term), format!("{name} restarts next")),
        })
    }

    /// Returns the command that moves a service off its host, or `None` if the host may restart with the service.
    fn vacate(
        &self,
        host: &ServerName,
        (name, service): (&ServiceName, &Service),
        is_surplus: bool,
        term: Term,
    ) -> Result<Option<Command>, InstanceRollout> {
        let blocked = |reason| Err(InstanceRollout::Blocked(format!("service {name} cannot leave {host}: {reason}")));
        // Each further attempt would interrupt the service again.
        let rejects_service = |(other, server, instance): &Row<'_>| {
            instance.status.is_on_trial
                && service.failures.get(*other).is_some_and(|failure| failure.token > server.last_token)
        };
        if let Some((other, ..)) = self.live().find(rejects_service) {
            return blocked(format!("it failed in the updated instance {other}"));
        }

        match hand_over(self.state, name, term) {
            HandOver::Propose(command) => Ok(Some(command)),
            HandOver::InProgress => Err(InstanceRollout::Running(format!("service {name} is leaving {host}"))),
            // A surplus host does not come back, and a primary that has replicas is not interrupted for an update.
            HandOver::Impossible(reason) if is_surplus || self.is_replicated(name) && self.rows.len() > 1 => {
                blocked(reason)
            }
            HandOver::Impossible(_) => Ok(None),
        }
    }
}

fn wait_for(obstacle: Option<String>) -> Result<(), InstanceRollout> {
    obstacle.map(InstanceRollout::Running).map_or(Ok(()), Err)
}

/// A quarantine protects servers that could run elsewhere, so it does not count.
fn is_in_service(machine: &Machine) -> bool {
    machine.session.is_some() && machine.cordoned.as_ref().is_none_or(|cordon| cordon.quarantine && !cordon.drains)
}

/// Returns whether a machine matches a per-machine server, and has instances of those that it needs beside it.
fn selects(state: &State, name: &ServerName, machine: &MachineName) -> bool {
    state.server(name).is_some_and(|server| state.selects(&server.spec, machine))
        && state.local_prerequisites(name).all(|other| state.instance_on(other, machine).is_some())
}
