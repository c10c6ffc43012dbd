//! Begins the next step that one server's order needs.

use std::mem::take;
use std::time::Duration;

use leaseward_machine::{StartOrder, StopMode};
use leaseward_raft::net::wire::MachineView;
use leaseward_state::FencingToken;
use leaseward_state::order::{Action, Order};
use leaseward_state::rules::SafetyRule;
use leaseward_state::server::{Connection, HookStep, ServerSpec, ServerStatus};
use tokio::time::Instant;
use tracing::info;

use super::record::{AfterStop, Drain, Instance, Phase, Start};
use super::{Effect, Facts, Server, Step};
use crate::machine::sets::{Needs, SetAvailability, Sets};
use crate::server::agent::kills::Kill;

/// What one pass over the orders reads.
pub(super) struct Pass<'a> {
    pub(super) now: Instant,
    pub(super) facts: &'a Facts,
    pub(super) view: &'a MachineView,
    pub(super) sets: &'a Sets,
}

impl Server<'_> {
    pub(super) fn follow(&mut self, pass: &Pass<'_>, order: Option<&Order>) {
        self.follow_preparation(order);
        let order = order.filter(|order| !matches!(order.action, Action::Prepare { .. }));

        // What belongs to another placement must be gone first.
        if self.record.phase.token().is_some_and(|token| Some(token) != order.map(|order| order.token)) {
            match self.record.phase {
                Phase::Waiting(_) | Phase::Confirming(_) => self.record.phase = Phase::Idle,
                // A view that is older than a token cannot contain its order, so it says nothing about that instance.
                Phase::Running(Instance { token, .. }) if token.revision() <= pass.view.revision => {
                    return self.stop(token, StopMode::Force, AfterStop::Report);
                }
                _ => return,
            }
        }

        // The view can predate the report of the instance's end.
        let Some(order) = order.filter(|order| !self.record.has_ended(order.token)) else { return };
        // The cluster may count on this instance to take over an earlier one's mounts. Until it has them, a report of
        // its end would free the server for other machines while the disk is mounted here.
        if pass.facts.held_mounts.get(self.name).is_some_and(|token| *token < order.token) {
            return;
        }

        // The log records an operator's kill as an ordinary stop. An announced kill holds back that stop, so that
        // `pre_stop` does not run. A confirmed kill does not wait for a stop in progress.
        let is_stopping = matches!(self.record.phase, Phase::Stopping(..) | Phase::Clearing(_));
        match (pass.facts.kills.get(self.name), &order.action) {
            (Some(Kill::Confirmed), _) => self.stop(order.token, StopMode::Force, AfterStop::Report),
            (Some(Kill::Announced), _) | (_, Action::Prepare { .. }) => {}
            _ if is_stopping => {}
            (None, Action::Run { version, spec, clients, .. }) => {
                self.run(pass, order.token, spec, clients);
                self.revise(pass, *version, spec);
            }
            (None, Action::Stop { .. }) if self.waits_for_drain(pass) => {}
            (None, Action::Stop { grace_ms }) => self.stop(order.token, graceful(*grace_ms), AfterStop::Report),
            (None, Action::Kill) => self.stop(order.token, StopMode::Force, AfterStop::Report),
        }
    }

    /// Prepares once for each instance that this machine may replace, and cancels that when it is no longer ordered.
    fn follow_preparation(&mut self, order: Option<&Order>) {
        let ordered = order.and_then(|order| match &order.action {
            Action::Prepare { spec } => Some((order.token, spec)),
            _ => None,
        });
        let before = std::mem::replace(&mut self.record.prepared, ordered.map(|(token, _)| token));
        match ordered {
            Some((token, spec)) if before != Some(token) => {
                info!(server = %self.name, %token, "preparing to take over the server");
                self.effects.push(Effect::Spawn(Step::Prepare(self.name.clone(), token, spec.clone())));
            }
            None if before.is_some() => self.effects.push(Effect::Spawn(Step::EndPreparation(self.name.clone()))),
            _ => {}
        }
    }

    fn run(&mut self, pass: &Pass<'_>, token: FencingToken, spec: &ServerSpec, clients: &[Connection]) {
        // The order may be stale, so only a renewal that lists its token permits the start.
        let is_confirmed = pass.facts.grants.confirms(self.name, token) || SafetyRule::StartGrant.is_disabled();
        self.record.phase = match take(&mut self.record.phase) {
            Phase::Idle => self.wait(pass, Start::new(token), spec),
            Phase::Waiting(start) => self.wait(pass, start, spec),
            other => other,
        };
        self.record.phase = match take(&mut self.record.phase) {
            Phase::Confirming(start) if is_confirmed => {
                let (server, grants) = (self.name.clone(), &pass.facts.grants);
                let unearned = if SafetyRule::StartGrant.is_disabled() { grants.ttl } else { Duration::ZERO };
                let deadline = grants.deadline + unearned;
                let (clients, is_rolled_back) = (clients.to_vec(), pass.view.addresses.rolled_back.contains(&server));
                let order = StartOrder { server, spec: spec.clone(), token, deadline, clients, is_rolled_back };
                self.effects.push(Effect::Spawn(Step::Start(Box::new(order))));
                Phase::Starting(start, Box::new(spec.clone()))
            }
            other => other,
        };
    }

    /// Gives a running instance the ordered spec, with a restart if that needs one.
    fn revise(&mut self, pass: &Pass<'_>, version: u64, spec: &ServerSpec) {
        let Phase::Running(instance) = &mut self.record.phase else { return };
        // An equal spec proves nothing of the addresses: an adopted instance has the spec with which it was started.
        let version = pass.view.addresses.revised.contains(self.name).then_some(version);
        if *instance.spec == *spec && instance.address_version == version {
            return;
        }

        let (token, may_change_addresses) = (instance.token, version.is_some() && !instance.has_address_hook);
        if instance.spec.runs_alike(spec) || may_change_addresses && instance.spec.changes_only_addresses(spec) {
            (*instance.spec, instance.address_version) = (spec.clone(), version);
            self.effects.push(Effect::Spawn(Step::Revise(self.name.clone(), token, instance.spec.clone(), version)));
        } else {
            info!(server = %self.name, "server spec changed; restarting in place");
            self.stop(token, graceful(spec.stop_grace_ms), AfterStop::Restart);
        }
    }

    /// Returns the next phase of a start that needs the end of its pause, and its config sets.
    fn wait(&mut self, pass: &Pass<'_>, mut start: Start, spec: &ServerSpec) -> Phase {
        if start.backoff.is_some_and(|backoff| pass.now < backoff.until) {
            return Phase::Waiting(start);
        }

        let token = start.token;
        let start_timeout = Some(Duration::from_millis(spec.start_timeout_ms));
        let needs = Needs { server: self.name.as_str(), sets: &spec.needs_sets, start_timeout };
        let (step, phase) = match pass.sets.needed_by(pass.now, &pass.view.sets, &needs, &mut start.config_wait) {
            SetAvailability::Awaited { set, is_new } => {
                (is_new.then(|| format!("waiting for config/{set}")), Phase::Waiting(start))
            }
            // Handled like any failed launch, so that the leader can try another machine. The supervisor must first
            // show that no earlier attempt is alive.
            SetAvailability::Missing(why) => {
                self.effects.push(Effect::Spawn(Step::FailStart(self.name.clone(), token, why)));
                (None, Phase::Starting(start, Box::new(spec.clone())))
            }
            SetAvailability::Available => {
                self.effects.push(Effect::RenewNow);
                (setup_steps(spec).filter(|_| start.backoff.is_none()), Phase::Confirming(start))
            }
        };
        if let Some(step) = step.filter(|_| self.record.failure.stuck != Some(token)) {
            self.announce(token, ServerStatus::Preparing { step });
        }
        phase
    }

    /// Lets a drained machine first leave its load balancers. That takes a bounded time, and never delays a kill or a
    /// stop ahead of the deadline.
    fn waits_for_drain(&mut self, pass: &Pass<'_>) -> bool {
        let Phase::Running(instance) = &mut self.record.phase else { return false };
        if pass.facts.is_probed && instance.drain == Drain::NotBegun {
            instance.drain = Drain::Waiting;
            self.effects.push(Effect::Spawn(Step::Drain(self.name.clone(), instance.token)));
        }
        instance.drain == Drain::Waiting
    }

    /// Begins to stop what runs under `token`. This cancels a start, which can take long.
    pub(super) fn stop(&mut self, token: FencingToken, mode: StopMode, after: AfterStop) {
        debug_assert!(self.record.phase.token().is_none_or(|own| own == token), "another token's phase would be lost");
        self.record.phase = match take(&mut self.record.phase) {
            Phase::Running(instance) | Phase::Stopping(instance, _) => Phase::Stopping(instance, after),
            _ => Phase::Clearing(token),
        };

        let retires = after == AfterStop::Report;
        if self.record.stopped.replace(token) != Some(token) && retires {
            self.announce(token, ServerStatus::Stopping);
        }
        self.effects.push(Effect::Spawn(Step::Stop { server: self.name.clone(), token, mode, retires }));
    }
}

fn graceful(grace_ms: u64) -> StopMode {
    StopMode::Graceful { grace: Duration::from_millis(grace_ms) }
}

/// Lists the resources to set up before a server starts, for its status.
fn setup_steps(spec: &ServerSpec) -> Option<String> {
    let steps = [
        (!spec.mounts.is_empty(), "mount"),
        (!spec.addresses.is_empty(), "address"),
        (spec.hooks.contains_key(&HookStep::PreStart), "pre_start"),
    ];
    let steps: Vec<_> = steps.into_iter().filter(|(is_needed, _)| *is_needed).map(|(_, name)| name).collect();
    (!steps.is_empty()).then(|| steps.join(", "))
}
