//! The end of a scenario: all faults are removed, and the cluster must recover within a bound.

use std::sync::Arc;

use leaseward::{MachineName, ServerName};
use leaseward_state::Command;
use leaseward_state::server::Wanted;

use super::{Errand, Stage};
use crate::clocks::{At, MS, SECOND};
use crate::host::Lost;
use crate::judge::StoreFaults;

/// How often the operator checks whether the servers run, once all faults have ended: for a minute in all.
const OPERATOR_CHECKS: usize = 12;

/// The time for members to get a version without faults. They poll a possibly lagging voter for two seconds, and then
/// another.
const FOLLOW_WITHIN: At = 15 * SECOND;

impl Stage {
    /// Ends every fault.
    pub fn end_faults(&mut self) {
        self.world.say("every fault ends");
        let count = self.world.machines.len();
        for from in 0..count {
            for to in 0..count {
                self.world.net.link(from, to, |link| {
                    link.cut = false;
                    link.delay = (MS, 2 * MS);
                    link.carries = None;
                });
            }
        }
        self.agents().for_each(|id| self.judge.store_faults(id, |it| *it = StoreFaults::default()));
        let now = self.world.now;
        for id in 0..count {
            let machine = &mut self.world.machines[id];
            machine.hold(false);
            machine.sleep(now, false);
            machine.pause(now, false);
            machine.host.stall_disk(0);
            machine.host.stick_workers(false);
            machine.host.disk().break_syncs(None);
            machine.host.disk().leave_room(None);
            machine.host.disk().keep_power();
            machine.host.forgive_writes();
            self.judge.stick(id, false);
            self.judge.set_fit(id, true);
            // Its process may live on, where it has written nothing since that it must die of.
            if let Some(lost) = machine.host.take_end_at_disk() {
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
        if !self.goes_on() {
            return;
        }
        self.end_faults();
        self.trust_clocks_again();
        if let Some(by) = self.voters().find(|id| !self.rolled_back.contains(id)) {
            for id in self.rolled_back.clone() {
                self.replace(id, by);
            }
        }
        self.judge.hurry();
        let (leases, publishes) = (self.judge.counted("leases taken"), self.judge.counted("publishes"));
        let clients = if self.cast.leases == 0 { 0 } else { self.cast.clients as u64 };
        let writers = if self.cast.registers == 0 { 0 } else { self.cast.clients as u64 };
        let servers = self.all_servers();
        self.until("a leader", 30 * SECOND, |stage| stage.leader().is_some());
        // The operator checks repeatedly, because the leader may evaluate earlier losses only now.
        for _ in 0..OPERATOR_CHECKS {
            self.forgive();
            if self.happens(5 * SECOND, |stage| stage.judge.executing() == servers) {
                break;
            }
        }
        self.until("servers run", SECOND, |stage| stage.judge.executing() == servers);
        self.until("leases can be had", 60 * SECOND, |stage| stage.judge.counted("leases taken") >= leases + clients);
        self.until("registers can be written", 60 * SECOND, |stage| {
            stage.judge.counted("publishes") >= publishes + writers
        });
        self.heal_workloads();
        self.judge.stop();
        self.until("all voters are there", 60 * SECOND, |stage| {
            stage.voters().all(|id| stage.replica(id).is_some_and(|replica| replica.reign().is_some()))
        });
        self.until("members have the newest versions", FOLLOW_WITHIN, |stage| stage.are_members_current());
        self.until("everybody agrees", 60 * SECOND, Self::agree);
        self.compare();
    }

    /// Restores all clocks. The checks that depend on them resume once every lease from before has run out.
    fn trust_clocks_again(&mut self) {
        if !self.judge.are_clocks_broken() {
            return;
        }
        for machine in &self.world.machines {
            machine.host.change_clocks(|clocks, now| clocks.set_rates(now, 0, 0));
        }
        self.run_for(self.cast.ttl.as_nanos() as At * 2);
        self.judge.break_clocks(false);
    }

    /// Clears what only an operator can: the quarantines of machines that were lost repeatedly, and the failures of
    /// their servers.
    pub fn forgive(&mut self) {
        for id in self.agents() {
            let Ok(machine) = MachineName::new(self.world.machines[id].host.name()) else { continue };
            self.errand(Errand::Write(Command::Cordon { machine, cordon: None }));
        }
        for i in 0..self.cast.servers {
            let Ok(server) = ServerName::new(format!("s{i}")) else { continue };
            self.errand(Errand::Write(Command::SetWanted { server, wanted: Wanted::Running }));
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
        revisions.len() == self.cast.voters && revisions.iter().all(|revision| *revision == revisions[0])
    }

    fn compare(&mut self) {
        if !self.goes_on() {
            return;
        }
        let now = self.world.now;
        let states: Vec<_> = self
            .voters()
            .filter_map(|id| Some((id, Arc::clone(&self.replica(id)?.published().borrow().state))))
            .collect();
        let Some((_, first)) = states.first() else { return };
        for (id, state) in &states {
            if let Err(why) = state.check_invariants() {
                self.judge.violated(now, &format!("the state of n{id} contradicts itself: {why}"));
            }
            if !state.records().eq(first.records()) {
                self.judge.violated(now, &format!("n{id} has another state than n0 at {}", state.revision()));
            }
        }
        self.judge.check_registers(now, first);
    }
}
