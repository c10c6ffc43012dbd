//! Scenarios: random faults, and scripts that target the critical instants of a guarantee.

mod aimed;
mod canaries;
mod capabilities;
mod churn;
mod disk_users;
mod disks;
mod divergence;
mod elections;
mod endurance;
mod fencing;
mod forwarding;
mod inputs;
mod keys;
mod links;
mod liveness;
mod notifications;
mod pair;
mod proofs;
mod recovery;
mod replicas;
mod servers;
mod sites;
mod tolerated;
mod voters;
mod write_path;

use std::time::Duration;

use leaseward_raft::net::wire::{MemberChange, RpcRequest};
use leaseward_raft::rules::Rule;
use leaseward_state::feature::FEATURE_LEVEL;

use crate::chaos::Chaos;
use crate::clocks::{MS, SECOND};
use crate::harness::{Harness, OperatorRequest, Setup};
use crate::mutant::Mutant;
use crate::voter::Backend;
use crate::workload::Workload;

/// A scenario.
pub struct Scenario {
    /// Its name.
    pub name: &'static str,
    /// Its hosts and workloads.
    setup: fn() -> Setup,
    /// The script, which starts once the cluster is running.
    script: fn(&mut Harness),
    /// The rules whose absence it detects.
    pub detects: &'static [Mutant],
}

pub use aimed::ALL;

/// Returns a setup with voters, agents and clients.
fn full_cluster() -> Setup {
    Setup {
        voters: 3,
        agents: 2,
        clients: 2,
        servers: 2,
        mounts: 0,
        leases: 1,
        registers: 1,
        ttl: Duration::from_millis(1_500),
        holds: (Duration::from_millis(300), Duration::from_secs(6)),
        keeps_renewing: false,
        old_release: false,
        backend: Backend::FastRaft,
        workloads: &[],
        effect_delay_max: Duration::from_secs(2),
    }
}

/// Returns a setup of voters and two programs that want the same lease, and keep it for as long as they can.
fn contenders() -> Setup {
    Setup {
        agents: 0,
        servers: 0,
        registers: 0,
        ttl: Duration::from_secs(1),
        holds: (Duration::from_secs(60), Duration::from_secs(60)),
        effect_delay_max: Duration::ZERO,
        ..full_cluster()
    }
}

/// Returns a setup of voters and two machines for one server.
fn machines() -> Setup {
    Setup { clients: 0, leases: 0, servers: 1, registers: 0, ttl: Duration::from_secs(1), ..full_cluster() }
}

const CALM: Scenario = Scenario {
    name: "calm",
    setup: full_cluster,
    script: calm,
    detects: &[Mutant::Lease(Rule::R3), Mutant::Panic, Mutant::Newest],
};

/// Without faults, no lease is lost.
fn calm(harness: &mut Harness) {
    harness.checker.keep_sessions(true);
    harness.run_for(10 * SECOND);
    harness.checker.keep_sessions(false);
}

/// Random faults, dense or sparse.
fn chaos(harness: &mut Harness) {
    let pace = harness.world.draw(150, 3_000) * MS;
    Chaos::new(pace).run(harness, 20 * SECOND);
}

/// As chaos, with clocks that violate the assumptions: virtual machines are paused, and rates differ by 5%. Invariants
/// that do not depend on clocks must still hold.
fn broken_clocks(harness: &mut Harness) {
    let pace = harness.world.draw(150, 1_500) * MS;
    harness.checker.break_clocks(true);
    // The holder's clocks stop until another client has the lease.
    harness.until("a client has the lease", 20 * SECOND, |harness| harness.checker.holder().is_some());
    if let Some(before) = harness.checker.holder() {
        harness.world.machines[before].pause(harness.world.now, true);
        harness.poll_until(8 * SECOND, |harness| harness.checker.holder().is_some_and(|holder| holder != before));
        harness.world.machines[before].pause(harness.world.now, false);
    }
    Chaos::new(pace).with_broken_clocks().run(harness, 20 * SECOND);
}

/// A cluster of the previous release is upgraded voter by voter, under random faults.
fn upgrade(harness: &mut Harness) {
    let pace = harness.world.draw(300, 3_000) * MS;
    let mut chaos = Chaos::new(pace);
    let mut old: Vec<usize> = harness.voters().collect();
    while !old.is_empty() && harness.is_passing() {
        let time = harness.world.draw(200, 4_000) * MS;
        chaos.run(harness, time);
        // Too early: some node cannot read the new level yet. In half of the runs all nodes are up, and report their
        // levels.
        let all_up = harness.world.draw(0, 1) == 0;
        if all_up {
            harness.end_faults();
            harness.until("there is a leader", 20 * SECOND, |harness| harness.leader().is_some());
        }
        harness.submit(OperatorRequest::Rpc(RpcRequest::Members(MemberChange::FinishUpgrade)));
        if all_up {
            harness.run_for(2 * SECOND);
        }
        let next = harness.world.draw(0, old.len() as u64 - 1) as usize;
        harness.upgrade(old.swap_remove(next));
    }
    let time = harness.world.draw(200, 4_000) * MS;
    chaos.run(harness, time);
    harness.end_faults();
    let finished = |harness: &mut Harness| {
        if harness.world.now.is_multiple_of(SECOND) {
            harness.submit(OperatorRequest::Rpc(RpcRequest::Members(MemberChange::FinishUpgrade)));
        }
        harness.feature_level() == Some(FEATURE_LEVEL)
    };
    harness.until("the upgrade is finished", 60 * SECOND, finished);
}

impl Scenario {
    /// Returns the scenario of this name.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Self> {
        ALL.iter().find(|scenario| scenario.name == name)
    }

    /// Runs the scenario, and then heals all faults, unless it is in the liveness mode or has several sites.
    #[must_use]
    pub fn run(&self, seed: u64, mutant: Option<Mutant>, print: bool) -> Harness {
        let mut harness = Harness::open(seed, (self.setup)(), mutant, print);
        if harness.is_passing() {
            (self.script)(&mut harness);
        }
        if !harness.has(Workload::Liveness) && !matches!(harness.setup.backend, Backend::RaftWithWitness) {
            harness.heal();
        }
        harness.run_for(10 * MS);
        harness
    }
}
