//! Runs the replicated store in the harness, and requires it to settle once the faults have ended.

use leaseward::ServerName;
use leaseward_failover::{InstanceRollout, InstanceSet};
use leaseward_state::server::{Placement, Wanted};
use leaseward_state::service::ReplicaAction;
use leaseward_state::{Command, Revision, State};

use super::{Harness, OperatorRequest};
use crate::checker::{ADDRESS, STORE};
use crate::clocks::{MS, SECOND, WorldTime};
use crate::workload::services::{SERVICE, move_to};
use crate::workload::{Workload, name, placement, store};

/// Covers a whole rolling update, and the minute for which a planned move avoids a target that failed.
const SETTLE_TIMEOUT: WorldTime = 100 * SECOND;

impl Harness {
    pub(super) fn define_store(&mut self) {
        let apart = if self.has(Workload::Placement) { placement::apart_from(ADDRESS) } else { Vec::new() };
        for command in
            [store::define_instances(0, Vec::new()), store::define_service(0, 0), store::define_address(apart)]
        {
            self.submit(OperatorRequest::Write(command));
        }
    }

    pub(crate) fn instance_on(&self, host: usize) -> ServerName {
        name(&format!("{STORE}.{}", self.world.machines[host].host.name()))
    }

    pub(super) fn check_store(&self) {
        let now = self.world.now;
        self.checker.check_service(now);
        self.checker.check_address(now);
        if now.is_multiple_of(10 * MS) {
            self.checker.step_store(now, &self.world.net);
        }
        if let Some(state) = self.leader_state() {
            self.checker.check_rollout(now, &state, self.agents().map(|host| (host, self.instance_on(host))));
        }
    }

    /// Returns whether there is a primary with its address, and every other instance follows it and has caught up.
    pub(crate) fn is_store_healthy(&self) -> bool {
        let Some((primary, state)) = self.checker.addressed_primary(self.world.now).zip(self.leader_state()) else {
            return false;
        };
        self.agents().filter(|host| *host != primary).all(|host| {
            self.checker.position(host) == self.checker.position(primary)
                && state.is_following(&name(SERVICE), &self.instance_on(host))
        })
    }

    /// Waits until the store is healthy and up to date, all servers run, and nothing has been committed for `quiet`.
    pub(crate) fn settle_store(&mut self, quiet: WorldTime) {
        let mut last = (Revision(0), 0);
        let has_settled = self.poll_until(SETTLE_TIMEOUT, |harness| {
            let now = harness.world.now;
            let Some(state) = harness.leader_state().filter(|_| now.is_multiple_of(100 * MS)) else { return false };
            if now.is_multiple_of(SECOND) {
                for (machine, _) in state.machines().filter(|(_, it)| it.cordoned.is_some()) {
                    harness.operate(Command::Cordon { machine: machine.clone(), cordon: None });
                }
                harness.repair_store(&state);
            }
            let is_done = harness.is_store_healthy()
                && harness.checker.executing() == harness.all_servers()
                && rollout(&state) == Some(InstanceRollout::Idle);
            if !is_done || last.0 != state.revision() {
                last = (state.revision(), now);
            }
            now >= last.1 + quiet
        });
        if !has_settled && self.is_passing() {
            if let Some(state) = self.leader_state() {
                for (name, server) in state.servers() {
                    self.world.log(&format!("{name}: {:?}, {:?}", server.wanted, server.placement));
                }
                let service = name(SERVICE);
                self.world
                    .log(&format!("{:?}", (rollout(&state), state.service(&service), state.replication(&service))));
            }
            self.checker.violated(self.world.now, "the store does not settle");
        }
    }

    /// Does what only an operator can: ends halts, starts failed servers, resumes those that a restore has paused,
    /// and accepts a loss of data.
    pub(crate) fn repair_store(&mut self, state: &State) {
        let role = name(SERVICE);
        let (Some(service), Some(round)) = (state.service(&role), state.replication(&role)) else { return };
        let failed = state.servers().filter(|(_, it)| matches!(it.placement, Placement::Failed { .. }));
        let halted = matches!(rollout(state), Some(InstanceRollout::Halted(_))).then(|| name(STORE));
        let down = failed.map(|(server, _)| server.clone()).chain(halted);
        let mut commands: Vec<_> = down.map(|server| Command::SetWanted { server, wanted: Wanted::Running }).collect();
        let paused = state.servers().filter(|(_, it)| it.paused.is_some());
        commands.extend(paused.map(|(server, _)| Command::Pause { server: server.clone(), pause: None }));

        let rank = |host: &usize| (self.checker.position(*host), !self.checker.is_diverged(*host));
        let best = self.agents().max_by_key(rank).unwrap_or_default();
        let is_blocked = matches!(rollout(state), Some(InstanceRollout::Blocked(_)));
        // After a failed `activate`, a position counts for less than the instance has.
        let position = round.position(&self.instance_on(best)).unwrap_or_else(|| self.checker.position(best));
        if round.is_open && position < round.floor && self.checker.counted("store logs lost") > 0 {
            self.checker.accept_divergence(best);
            commands.push(ReplicaAction::Force { to: self.instance_on(best) }.on(&role));
        } else if round.is_open && self.checker.is_diverged(best) && self.checker.counted("store logs lost") > 0 {
            self.checker.accept_divergence(best);
        } else if state.service_halt(&role).is_some() {
            commands.push(move_to(self.instance_on(best).as_str()));
        } else if let Some((server, _)) = service.failures.iter().find(|(_, it)| it.blocked || is_blocked) {
            commands.push(move_to(server.as_str()));
        }
        for command in commands {
            self.operate(command);
        }
    }

    /// Has the operator send a command, and logs it in the trace.
    pub(crate) fn operate(&mut self, command: Command) {
        self.world.log(&format!("ops: {:.140}", format!("{command:?}").as_str()));
        self.submit(OperatorRequest::Write(command));
    }
}

fn rollout(state: &State) -> Option<InstanceRollout> {
    InstanceSet::of(state, &name(STORE)).map(|set| set.rollout())
}
