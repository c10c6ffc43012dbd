//! The replicated store and the competing servers, under random faults and random commands of an operator.

use leaseward::MachineName;
use leaseward_state::Command;
use leaseward_state::server::Wanted;

use super::replicas::drain;
use super::{Scenario, machines};
use crate::chaos::Chaos;
use crate::checker::{ADDRESS, STORE, StoreFaults};
use crate::clocks::{MS, SECOND, WorldTime};
use crate::harness::{Harness, Setup};
use crate::workload::services::move_to;
use crate::workload::store::{define_instances, define_service};
use crate::workload::{Workload, name};

/// With every fault of `chaos`, and with a restore in some seeds.
pub(super) const STORE_CHAOS: Scenario = Scenario { name: "store-chaos", setup, script: store_chaos, detects: &[] };

/// Only machines fail, so the leader takes many more steps in the same time.
pub(super) const STORE_CHURN: Scenario =
    Scenario { name: "store-churn", setup: || Setup { voters: 1, ..setup() }, script: store_churn, detects: &[] };

fn setup() -> Setup {
    Setup { agents: 3, servers: 3, workloads: &[Workload::Store, Workload::Placement], ..machines() }
}

fn store_chaos(harness: &mut Harness) {
    harness.limit_ttl();
    harness.back_up_cluster();
    let (mut churn, mut chaos) = (Churn::default(), Chaos::new(harness.world.draw(500, 3_000) * MS));
    for step in 0..14 {
        if step == 7 && harness.world.draw(0, 3) == 0 {
            harness.end_faults();
            harness.restore_cluster();
        }
        churn.step(harness);
        churn.step(harness);
        chaos.run(harness, 1_250 * MS);
    }
    churn.finish(harness);
}

fn store_churn(harness: &mut Harness) {
    let (mut churn, pace, until) = (Churn::default(), harness.world.draw(300, 900), harness.world.now + 25 * SECOND);
    let mut stalls = harness.world.draw(0, 2) == 0;
    while harness.world.now < until && harness.is_passing() {
        if stalls && harness.world.draw(0, 5) == 0 {
            stalls = false;
            churn.stall_replication(harness);
        }
        if let Some(state) = harness.leader_state().filter(|_| harness.world.draw(0, 3) == 0) {
            harness.repair_store(&state);
            // A forced move must be committed before its target can lose its data.
            harness.run_for(100 * MS);
        }
        churn.step(harness);
        let pause = harness.world.draw(1, pace) * MS;
        harness.run_for(pause);
    }
    churn.finish(harness);
}

enum Undo {
    Command(Box<Command>),
    Faults(usize),
    Candidates,
}

#[derive(Default)]
struct Churn {
    release: u64,
    service_release: u64,
    hooks: u64,
    undo: Vec<(WorldTime, Undo)>,
}

impl Churn {
    fn step(&mut self, harness: &mut Harness) {
        let now = harness.world.now;
        self.undo_until(harness, now);
        let any = harness.agents().start + harness.world.draw(0, 2) as usize;
        let host = harness.checker.primary(now).filter(|_| harness.world.draw(0, 3) == 0).unwrap_or(any);
        let duration = harness.world.draw(0, 3_000) * MS;
        let undo =
            if harness.world.draw(0, 1) == 0 { self.operate(harness, host) } else { fault(harness, host, duration) };
        self.undo.extend(undo.map(|undo| (now + duration, undo)));
    }

    /// Acts on the primary while no replica can catch up, for long enough that a planned move is rolled back.
    fn stall_replication(&mut self, harness: &mut Harness) {
        self.undo_until(harness, WorldTime::MAX);
        harness.poll_until(3 * SECOND, |harness| harness.is_store_healthy());
        let Some(primary) = harness.checker.primary(harness.world.now) else { return };
        harness.world.log("replication stalls");
        for host in harness.agents() {
            harness.checker.store_faults(host, |it| it.lags = true);
            self.undo.push((0, Undo::Faults(host)));
        }
        for _ in 0..2 {
            let undo = self.operate(harness, primary);
            self.undo.extend(undo.map(|undo| (0, undo)));
        }
        harness.run_for(11 * SECOND);
    }

    fn operate(&mut self, harness: &mut Harness, host: usize) -> Option<Undo> {
        let machine = |harness: &Harness, id: usize| name::<MachineName>(harness.world.machines[id].host.name());
        let server = harness.instance_on(host);
        match harness.world.draw(0, 15) {
            0..=3 => harness.operate(move_to(server.as_str())),
            4 | 5 => harness.operate(Command::Restart { server }),
            6 => harness.operate(Command::Restart { server: name(ADDRESS) }),
            7 => harness.operate(Command::Restart { server: name(STORE) }),
            8 => {
                self.release += 1;
                harness.operate(define_instances(self.release, Vec::new()));
            }
            choice @ (9 | 10) => {
                *(if choice == 9 { &mut self.service_release } else { &mut self.hooks }) += 1;
                harness
                    .world
                    .log(&format!("the service has release {} and hooks {}", self.service_release, self.hooks));
                harness.operate(define_service(self.service_release, self.hooks));
            }
            11 => {
                harness.world.log(&format!("{server} is no longer wanted"));
                let others = harness.agents().filter(|id| *id != host).map(|id| machine(harness, id)).collect();
                harness.operate(define_instances(self.release, others));
                return Some(Undo::Candidates);
            }
            12 | 13 => {
                harness.operate(Command::SetWanted { server, wanted: Wanted::Stopped });
                return Some(Undo::Command(Box::new(start_all())));
            }
            _ => {
                drain(harness, host);
                return Some(Undo::Command(Box::new(Command::Cordon {
                    machine: machine(harness, host),
                    cordon: None,
                })));
            }
        }
        None
    }

    fn undo_until(&mut self, harness: &mut Harness, now: WorldTime) {
        for (_, undo) in self.undo.extract_if(.., |(at, _)| *at <= now) {
            match undo {
                Undo::Command(command) => harness.operate(*command),
                Undo::Candidates => harness.operate(define_instances(self.release, Vec::new())),
                Undo::Faults(host) => {
                    harness.world.log(&format!("the faults of host {host} end"));
                    harness.checker.store_faults(host, |it| *it = StoreFaults::default());
                    harness.checker.set_fit(host, true);
                    harness.isolate(host, harness.voters(), false);
                }
            }
        }
    }

    fn finish(self, harness: &mut Harness) {
        harness.end_faults();
        // The operator's earlier commands may have been lost.
        harness.until("a leader", 30 * SECOND, |harness| harness.leader().is_some());
        harness.operate(define_instances(self.release, Vec::new()));
        harness.operate(start_all());
        // Longer than the leader waits before it moves a service for its companion.
        harness.settle_store(2_500 * MS);
    }
}

fn start_all() -> Command {
    Command::SetWanted { server: name(STORE), wanted: Wanted::Running }
}

fn fault(harness: &mut Harness, host: usize, duration: WorldTime) -> Option<Undo> {
    let choice = harness.world.draw(0, 15);
    let description = match choice {
        // No rule can stop a promotion by hand after the instance has reported its position.
        0 if harness.is_store_healthy() && harness.checker.primary(harness.world.now) != Some(host) => {
            harness.checker.promote_by_hand(host);
            "is promoted by hand"
        }
        0..=4 => {
            harness.checker.store_faults(host, |it| it.lags = true);
            "lags"
        }
        5 => {
            harness.checker.store_faults(host, |it| it.is_mute = true);
            "reports no position"
        }
        6..=8 => {
            harness.checker.set_fit(host, false);
            "fails its standby check"
        }
        9 => {
            harness.isolate(host, harness.voters(), true);
            "is cut off from the voters"
        }
        10..=12 => {
            harness.checker.crash_instance(host, harness.world.now + duration / 4, choice == 10);
            if choice == 10 { "restarts its instance without data" } else { "restarts its instance" }
        }
        _ => {
            harness.crash(host, choice > 13);
            harness.boot_after(host, if choice > 13 { duration } else { duration / 5 });
            return None;
        }
    };
    harness.world.log(&format!("host {host} {description}"));
    Some(Undo::Faults(host))
}
