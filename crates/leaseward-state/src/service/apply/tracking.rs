//! Brings a service's replication record in line with its activation and its servers. Repeating that changes nothing.
//!
//! Invariants:
//! - A round opens only when no instance can still be the primary.
//! - A running server loses its bound as soon as an `activate` may run, because it may then receive writes.
//! - A stopped server gets a bound only from a position that was read after it was proven stopped.

use crate::name::{ServerName, ServiceName};
use crate::rules::SafetyRule;
use crate::server::{Cause, Server, ServerStatus};
use crate::service::replication::{Duty, HostRun, Position, Primary, ReplicaRecord, Replication, Switchover};
use crate::service::spec::ServiceExtension;
use crate::service::{Activation, Service};
use crate::state::State;

/// Returns the record as it should be now, or `None` if the service needs none.
pub(super) fn track(state: &State, name: &ServiceName, mut record: Replication) -> Option<Replication> {
    let service = state.service(name)?;
    let added =
        state.service_extension(name).filter(|extension| extension.position.is_some() || extension.follow.is_some())?;

    // After a restore, the service may have moved since the activation that the backup knows.
    let activation =
        service.activation.as_ref().filter(|activation| activation.token.generation() == state.generation());
    let claimed = activation.and_then(|activation| {
        let (server, machine) = (activation.server.clone(), activation.machine.clone());
        Some((activation, HostRun { server, machine, token: activation.server_token, attempt: activation.claim? }))
    });

    // The order matters: later steps read the instances, and the duties name the epoch that earlier steps advance.
    let tracker = Tracker { state, service, added, candidates: state.service_candidates(&service.spec), claimed };
    tracker.instances(&mut record);
    tracker.primary(&mut record);
    tracker.bounds(&mut record);
    tracker.switchover(&mut record);
    tracker.round(&mut record);
    tracker.limits(&mut record);
    tracker.duties(&mut record);

    // A return postpones the old primary's stop, so it lasts only while that server can still get the service.
    let returns = record.returning().is_some_and(|HostRun { server, .. }| {
        let can_win = tracker.candidates.contains(server) && (!record.is_open || record.may_promote(server, 0));
        can_win && !service.recovering && state.stop_awaits_replica(name, server)
    });
    record.switchover.iter_mut().for_each(|switchover| switchover.returns = returns);
    Some(record)
}

struct Tracker<'a> {
    state: &'a State,
    service: &'a Service,
    added: &'a ServiceExtension,
    candidates: Vec<ServerName>,
    /// The activation and its instance, from the claim on.
    claimed: Option<(&'a Activation, HostRun)>,
}

impl Tracker<'_> {
    fn activated(&self) -> Option<&(&Activation, HostRun)> {
        self.claimed.as_ref().filter(|(at, _)| at.active_since.is_some())
    }

    fn may_run(&self, server: &ServerName) -> bool {
        self.state.server(server).and_then(Server::assignment).is_some() || self.state.unfenced_since(server).is_some()
    }

    /// Adds the new candidates, and voids what was reported for an instance that has ended.
    fn instances(&self, record: &mut Replication) {
        // Without a known primary, any candidate may have data. One that is added later starts with none.
        for name in &self.candidates {
            record.replicas.entry(name.clone()).or_default().may_have_data |= record.primary.is_none();
        }

        for (name, replica) in &mut record.replicas {
            let run = self.state.server(name).and_then(Server::assignment).and_then(|assignment| {
                let run = HostRun {
                    server: name.clone(),
                    machine: assignment.machine.clone(),
                    token: assignment.token,
                    attempt: assignment.restarts,
                };
                match assignment.status {
                    _ if assignment.status.is_started() => Some(run),
                    // An agent that adopts a server reports it as starting.
                    ServerStatus::Starting { .. } if replica.run.as_ref() == Some(&run) => Some(run),
                    _ => None,
                }
            });

            // A server may lose its data in a restart.
            if replica.run != run {
                (replica.run, replica.error) = (run, None);
                replica.reset_following();
                if !SafetyRule::RestartVoids.is_disabled() {
                    replica.reset_position();
                }
            }
        }
        record.forced = record.forced.take().filter(|run| record.is_running(run));
    }

    /// Starts over under a new primary.
    fn primary(&self, record: &mut Replication) {
        let Some((activation, run)) = self.activated() else { return };
        if record.primary.as_ref().is_some_and(|primary| primary.token == activation.token && primary.run == *run) {
            return;
        }

        // The winning position is the floor until the primary reports its own. A forced promotion may lower it.
        let won_with = record.replicas.get(&run.server).and_then(|replica| replica.won_with);
        if record.forced.take_if(|forced| forced == run).is_some() || won_with.is_some() {
            record.floor = won_with.unwrap_or_default();
        }

        // A former candidate is not told of another primary, so it receives nothing more.
        let has_moved = record.primary.as_ref().is_none_or(|primary| primary.run.server != run.server);
        record.replicas.retain(|name, _| !has_moved || *name == run.server || self.candidates.contains(name));
        for replica in record.replicas.values_mut() {
            replica.reset_following();
            replica.won_with = None;
        }

        (record.reached, record.reached_earlier) = (None, None);
        record.primary = Some(Primary { run: run.clone(), token: activation.token, since: self.state.revision() });
        (record.is_recorded, record.is_restored, record.epoch) = (false, false, self.state.revision());
    }

    /// Tracks which servers may receive writes, and drops the former candidates that need no more waiting for.
    fn bounds(&self, record: &mut Replication) {
        let is_active = self.activated().is_some();
        for (name, replica) in &mut record.replicas {
            let Some((activation, _)) = &self.claimed else { break };
            if self.may_run(name) {
                replica.may_have_data |= replica.run.is_some() || self.added.follow.is_none();
                replica.is_stopped = false;
                replica.is_stale &= !is_active || replica.run.is_none();
                // Like a last primary, a winner that dies during `activate` is not awaited for its own writes.
                replica.bound.take_if(|_| is_active || *name != activation.server);
            } else if is_active && !replica.is_stopped {
                // Its bound must be read after the stop, so the new epoch voids earlier reads.
                (replica.is_stopped, record.epoch) = (true, self.state.revision());
            }
        }

        record.replicas.retain(|name, replica| match replica.bound {
            _ if self.candidates.contains(name) => true,
            _ if !replica.may_have_data || self.added.position.is_none() => false,
            // It can receive no more writes, so the floor can stand in for it.
            Some(bound) if !self.may_run(name) => {
                record.floor = record.floor.max(bound);
                false
            }
            _ => true,
        });
    }

    /// Begins a planned move when a sound primary is deactivated, and ends it with the next claim or with its host.
    fn switchover(&self, record: &mut Replication) {
        let assigned = |server: &ServerName, token| {
            self.state.server(server).and_then(Server::assignment).filter(|host| host.token == token)
        };
        if let Some((activation, run)) = &self.claimed {
            let cause = assigned(&run.server, run.token).and_then(|host| Some(host.moving.as_ref()?.cause));
            let is_healthy = !self.service.recovering || cause == Some(Cause::Dependency);
            let is_planned =
                is_healthy && activation.active_since.is_some() && activation.ending.is_some() && !activation.fencing;
            record.switchover =
                is_planned.then(|| Switchover { from: run.clone(), is_abandoned: false, returns: false });
        }

        record.switchover = record.switchover.take().filter(|Switchover { from, is_abandoned, .. }| {
            let is_ongoing = assigned(&from.server, from.token).is_some() && (!is_abandoned || record.is_running(from));
            is_ongoing && self.added.position.is_some() && !SafetyRule::MoveCatchUp.is_disabled()
        });

        // The old spec is needed only while that instance waits for its restart.
        record.held_spec.take_if(|(server, token, _)| {
            assigned(server, *token).is_none() || self.state.server(server).is_some_and(Server::is_staying)
        });
    }

    fn round(&self, record: &mut Replication) {
        let is_fenced = self.state.unfenced_hosts(self.service).next().is_none();
        let is_inactive = match &self.service.activation {
            None => is_fenced,
            Some(activation) => {
                SafetyRule::RoundAfterFence.is_disabled() && (activation.ending.is_some() || !is_fenced)
            }
        };
        let is_open = is_inactive && self.added.position.is_some();
        if record.is_open == is_open {
            return;
        }

        // A position counts only in the round in which it was read.
        (record.is_open, record.epoch) = (is_open, self.state.revision());
        record.replicas.values_mut().for_each(ReplicaRecord::reset_position);
        // An operator accepts a loss for one attempt.
        if is_open && record.winner.take() == record.forced {
            record.forced = None;
        }
    }

    /// Applies the current `max_lag`, so that an operator can raise it while a round waits. Drops what a removed key
    /// left.
    fn limits(&self, record: &mut Replication) {
        record.reached.take_if(|_| self.added.sampling(self.state).is_none());
        let is_default = record.reached.is_some() && self.added.max_lag.is_none();
        record.reached_earlier = record.reached_earlier.or(record.reached).filter(|_| is_default);
        let limit = record.reached.zip(self.added.max_lag);
        record.lag_floor = limit.map(|(Position(history, offset), lag)| Position(history, offset.saturating_sub(lag)));

        for replica in record.replicas.values_mut().filter(|_| self.added.follow_check.is_none()) {
            (replica.fault, replica.lag) = (None, None);
        }
    }

    fn duties(&self, record: &mut Replication) {
        let activated = self.activated().filter(|(_, run)| record.is_running(run));
        let must_record =
            self.added.position.is_some() && record.awaits_record() || self.added.sampling(self.state).is_some();
        let recorder = activated.filter(|(at, _)| must_record && at.ending.is_none()).map(|(at, _)| &at.server);
        // A replica that has only just started must still connect to the old primary, or it could not catch up.
        let is_feeding = record.is_open && record.leaving().is_some_and(|from| record.is_running(from));
        // A deactivation breaks every follower's link, which needs no repair.
        let must_check = self.added.follow_check.is_some() && activated.is_some_and(|(at, _)| at.ending.is_none());

        for (name, replica) in &mut record.replicas {
            let is_follower = self.added.follow.is_some() && self.candidates.contains(name);
            let primary = record.primary.as_ref().filter(|primary| is_follower && primary.run.server != *name);
            let follow = primary.filter(|_| !replica.has_followed).map(|primary| Duty::Follow(primary.since));
            let check = primary.filter(|_| must_check).map(|primary| Duty::Check(primary.since));
            let duty = if replica.run.is_none() {
                None
            } else if record.is_open {
                let unfinished = follow.filter(|_| is_feeding && replica.duty == follow && replica.error.is_none());
                unfinished.or(Some(Duty::Compete(record.epoch)))
            } else if recorder == Some(name) {
                Some(Duty::Record(record.epoch))
            } else {
                follow.filter(|_| activated.is_some()).or(check)
            };
            if replica.duty != duty {
                (replica.duty, replica.error) = (duty, None);
            }
        }
    }
}
