//! The end of a scenario: all faults are removed, and the cluster must recover within a bound.

use std::sync::Arc;

use leaseward::{MachineName, ServerName};
use leaseward_state::Command;
use leaseward_state::server::Wanted;

use super::{Harness, OperatorRequest};
use crate::checker::StoreFaults;
use crate::clocks::{MS, SECOND, WorldTime};
use crate::host::Lost;

/// How often the operator checks whether the servers run, once all faults have ended: for a minute in all.
const OPERATOR_CHECKS: usize = 12;

/// The time for members to get a version without faults. They poll a possibly lagging voter for two seconds, and then
/// another.
const FOLLOW_TIMEOUT: WorldTime = 15 * SECOND;

impl Harness {
    /// Ends every fault.
    pub fn end_faults(&mut self) {
        self.world.log("every fault ends");
        self.repair(&Vec::from_iter(0..self.world.machines.len()));
    }

    /// Ends the faults of these hosts, and of the links between them.
    pub(crate) fn repair(&mut self, hosts: &[usize]) {
        for &from in hosts {
            for &to in hosts {
                self.world.net.link(from, to, |link| {
                    link.cut = false;
                    link.delay = (MS, 2 * MS);
                    link.bytes_per_ms = None;
                });
            }
        }
        self.agents()
            .filter(|id| hosts.contains(id))
            .for_each(|id| self.checker.store_faults(id, |it| *it = StoreFaults::default()));
        let now = self.world.now;
        for &id in hosts {
            let machine = &mut self.world.machines[id];
            machine.hold(false);
            machine.sleep(now, false);
            machine.pause(now, false);
            machine.host.stall_disk(0);
            machine.host.set_workers_stuck(false);
            machine.host.disk().break_syncs(None);
            machine.host.disk().leave_room(None);
            machine.host.disk().keep_power();
            machine.host.clear_write_fault();
            self.checker.set_stuck(id, false);
            self.checker.set_fit(id, true);
            // The process may have survived its disk's failure, if it has not written since.
            if let Some(lost) = machine.host.take_disk_crash() {
                self.crash(id, lost == Lost::Power);
            }
            if !self.world.machines[id].is_up() {
                self.boot(id);
            }
        }
    }

    /// Ends every fault, and checks the recovery: there is a leader, every acknowledged write exists, all replicas
    /// agree, leases can be acquired, and servers run.
    pub fn heal(&mut self) {
        if !self.is_passing() {
            return;
        }
        self.end_faults();
        self.restore_clocks();
        if let Some(via) = self.voters().find(|id| !self.rolled_back.contains(id)) {
            for id in self.rolled_back.clone() {
                self.replace(id, via);
            }
        }
        self.checker.request_release();
        let (leases, publishes) = (self.checker.counted("leases taken"), self.checker.counted("publishes"));
        let clients = if self.setup.leases == 0 { 0 } else { self.setup.clients as u64 };
        let writers = if self.setup.registers == 0 { 0 } else { self.setup.clients as u64 };
        let servers = self.all_servers();
        self.until("a leader", 30 * SECOND, |harness| harness.leader().is_some());
        // The operator checks repeatedly, because the leader may evaluate earlier losses only now.
        for _ in 0..OPERATOR_CHECKS {
            self.clear_failures();
            if self.poll_until(5 * SECOND, |harness| harness.checker.executing() == servers) {
                break;
            }
        }
        self.until("servers run", SECOND, |harness| harness.checker.executing() == servers);
        self.until("leases can be had", 60 * SECOND, |harness| {
            harness.checker.counted("leases taken") >= leases + clients
        });
        self.until("registers can be written", 60 * SECOND, |harness| {
            harness.checker.counted("publishes") >= publishes + writers
        });
        self.heal_workloads();
        self.checker.stop();
        self.until("all voters are there", 60 * SECOND, |harness| {
            harness.voters().all(|id| harness.replica(id).is_some_and(|replica| replica.leadership().is_some()))
        });
        self.until("members have the newest versions", FOLLOW_TIMEOUT, |harness| harness.are_members_current());
        self.until("everybody agrees", 60 * SECOND, Self::agree);
        self.compare();
    }

    /// Restores all clocks. The checks that depend on them resume once every lease from before has run out.
    fn restore_clocks(&mut self) {
        if !self.checker.are_clocks_broken() {
            return;
        }
        for machine in &self.world.machines {
            machine.host.change_clocks(|clocks, now| clocks.set_rates(now, 0, 0));
        }
        self.run_for(self.setup.ttl.as_nanos() as WorldTime * 2);
        self.checker.break_clocks(false);
    }

    /// Clears what only an operator can: the quarantines of machines that were lost repeatedly, and the failures of
    /// their servers.
    pub fn clear_failures(&mut self) {
        for id in self.agents() {
            let Ok(machine) = MachineName::new(self.world.machines[id].host.name()) else { continue };
            self.submit(OperatorRequest::Write(Command::Cordon { machine, cordon: None }));
        }
        for i in 0..self.setup.servers {
            let Ok(server) = ServerName::new(format!("s{i}")) else { continue };
            self.submit(OperatorRequest::Write(Command::SetWanted { server, wanted: Wanted::Running }));
        }
    }

    /// Returns whether a reader finds the newest version of each set on each member.
    fn are_members_current(&self) -> bool {
        let Some(replica) = self.leader().and_then(|id| self.replica(id)) else { return false };
        let state = Arc::clone(&replica.published().borrow().state);
        self.agents().all(|id| {
            let host = &self.world.machines[id].host;
            state.sets().all(|(name, set)| host.member_disk(name, |disk| disk.read()) == Ok(Some(set.head)))
        })
    }

    fn agree(&mut self) -> bool {
        let revisions: Vec<_> =
            self.voters().filter_map(|id| Some(self.replica(id)?.published().borrow().state.revision())).collect();
        revisions.len() == self.setup.voters && revisions.iter().all(|revision| *revision == revisions[0])
    }

    fn compare(&mut self) {
        if !self.is_passing() {
            return;
        }
        let now = self.world.now;
        let states: Vec<_> = self
            .voters()
            .filter_map(|id| Some((id, Arc::clone(&self.replica(id)?.published().borrow().state))))
            .collect();
        let Some((_, first)) = states.first() else { return };
        for (id, state) in &states {
            if let Err(reason) = state.check_invariants() {
                self.checker.violated(now, &format!("the state of n{id} contradicts itself: {reason}"));
            }
            if !state.records().eq(first.records()) {
                self.checker.violated(now, &format!("n{id} has another state than n0 at {}", state.revision()));
            }
        }
        self.checker.check_registers(now, first);
    }
}
