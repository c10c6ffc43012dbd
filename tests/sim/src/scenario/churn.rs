//! The replicated store and the competing servers, under random faults and random commands of an operator.

use leaseward::MachineName;
use leaseward_state::Command;
use leaseward_state::server::Wanted;

use super::replicas::drain;
use super::{Scenario, machines};
use crate::chaos::Chaos;
use crate::clocks::{At, MS, SECOND};
use crate::judge::{ADDRESS, STORE, StoreFaults};
use crate::stage::{Cast, Stage};
use crate::workload::services::move_to;
use crate::workload::store::{define_instances, define_service};
use crate::workload::{Workload, name};

/// With every fault of `chaos`, and with a restore in some seeds.
pub(super) const STORE_CHAOS: Scenario = Scenario { name: "store-chaos", cast, play: store_chaos, notices: &[] };

/// Only machines fail, so the leader takes many more steps in the same time.
pub(super) const STORE_CHURN: Scenario =
    Scenario { name: "store-churn", cast: || Cast { voters: 1, ..cast() }, play: store_churn, notices: &[] };

fn cast() -> Cast {
    Cast { agents: 3, servers: 3, workloads: &[Workload::Store, Workload::Placement], ..machines() }
}

fn store_chaos(stage: &mut Stage) {
    stage.limit_ttl();
    stage.back_up_cluster();
    let (mut churn, mut chaos) = (Churn::default(), Chaos::new(stage.world.draw(500, 3_000) * MS));
    for step in 0..14 {
        if step == 7 && stage.world.draw(0, 3) == 0 {
            stage.end_faults();
            stage.restore_cluster();
        }
        churn.step(stage);
        churn.step(stage);
        chaos.run(stage, 1_250 * MS);
    }
    churn.finish(stage);
}

fn store_churn(stage: &mut Stage) {
    let (mut churn, pace, until) = (Churn::default(), stage.world.draw(300, 900), stage.world.now + 25 * SECOND);
    let mut stalls = stage.world.draw(0, 2) == 0;
    while stage.world.now < until && stage.goes_on() {
        if stalls && stage.world.draw(0, 5) == 0 {
            stalls = false;
            churn.stall_replication(stage);
        }
        if let Some(state) = stage.leader_state().filter(|_| stage.world.draw(0, 3) == 0) {
            stage.attend_store(&state);
            // A forced move must be committed before its target can lose its data.
            stage.run_for(100 * MS);
        }
        churn.step(stage);
        let pause = stage.world.draw(1, pace) * MS;
        stage.run_for(pause);
    }
    churn.finish(stage);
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
    undo: Vec<(At, Undo)>,
}

impl Churn {
    fn step(&mut self, stage: &mut Stage) {
        let now = stage.world.now;
        self.undo_until(stage, now);
        let any = stage.agents().start + stage.world.draw(0, 2) as usize;
        let host = stage.judge.primary(now).filter(|_| stage.world.draw(0, 3) == 0).unwrap_or(any);
        let lasts = stage.world.draw(0, 3_000) * MS;
        let undo = if stage.world.draw(0, 1) == 0 { self.operate(stage, host) } else { fault(stage, host, lasts) };
        self.undo.extend(undo.map(|undo| (now + lasts, undo)));
    }

    /// Acts on the primary while no replica can catch up, for long enough that a planned move is rolled back.
    fn stall_replication(&mut self, stage: &mut Stage) {
        self.undo_until(stage, At::MAX);
        stage.happens(3 * SECOND, |stage| stage.is_store_whole());
        let Some(primary) = stage.judge.primary(stage.world.now) else { return };
        stage.world.say("replication stalls");
        for host in stage.agents() {
            stage.judge.store_faults(host, |it| it.lags = true);
            self.undo.push((0, Undo::Faults(host)));
        }
        for _ in 0..2 {
            let undo = self.operate(stage, primary);
            self.undo.extend(undo.map(|undo| (0, undo)));
        }
        stage.run_for(11 * SECOND);
    }

    fn operate(&mut self, stage: &mut Stage, host: usize) -> Option<Undo> {
        let machine = |stage: &Stage, id: usize| name::<MachineName>(stage.world.machines[id].host.name());
        let server = stage.instance_on(host);
        match stage.world.draw(0, 15) {
            0..=3 => stage.operate(move_to(server.as_str())),
            4 | 5 => stage.operate(Command::Restart { server }),
            6 => stage.operate(Command::Restart { server: name(ADDRESS) }),
            7 => stage.operate(Command::Restart { server: name(STORE) }),
            8 => {
                self.release += 1;
                stage.operate(define_instances(self.release, Vec::new()));
            }
            choice @ (9 | 10) => {
                *(if choice == 9 { &mut self.service_release } else { &mut self.hooks }) += 1;
                stage.world.say(&format!("the service has release {} and hooks {}", self.service_release, self.hooks));
                stage.operate(define_service(self.service_release, self.hooks));
            }
            11 => {
                stage.world.say(&format!("{server} is no longer wanted"));
                let others = stage.agents().filter(|id| *id != host).map(|id| machine(stage, id)).collect();
                stage.operate(define_instances(self.release, others));
                return Some(Undo::Candidates);
            }
            12 | 13 => {
                stage.operate(Command::SetWanted { server, wanted: Wanted::Stopped });
                return Some(Undo::Command(Box::new(start_all())));
            }
            _ => {
                drain(stage, host);
                return Some(Undo::Command(Box::new(Command::Cordon { machine: machine(stage, host), cordon: None })));
            }
        }
        None
    }

    fn undo_until(&mut self, stage: &mut Stage, now: At) {
        for (_, undo) in self.undo.extract_if(.., |(at, _)| *at <= now) {
            match undo {
                Undo::Command(command) => stage.operate(*command),
                Undo::Candidates => stage.operate(define_instances(self.release, Vec::new())),
                Undo::Faults(host) => {
                    stage.world.say(&format!("the faults of host {host} end"));
                    stage.judge.store_faults(host, |it| *it = StoreFaults::default());
                    stage.judge.set_fit(host, true);
                    stage.isolate(host, stage.voters(), false);
                }
            }
        }
    }

    fn finish(self, stage: &mut Stage) {
        stage.end_faults();
        // The operator's earlier commands may have been lost.
        stage.until("a leader", 30 * SECOND, |stage| stage.leader().is_some());
        stage.operate(define_instances(self.release, Vec::new()));
        stage.operate(start_all());
        // Longer than the leader waits before it moves a service for its companion.
        stage.settle_store(2_500 * MS);
    }
}

fn start_all() -> Command {
    Command::SetWanted { server: name(STORE), wanted: Wanted::Running }
}

fn fault(stage: &mut Stage, host: usize, lasts: At) -> Option<Undo> {
    let choice = stage.world.draw(0, 15);
    let what = match choice {
        // No rule can stop a promotion by hand after the instance has reported its position.
        0 if stage.is_store_whole() && stage.judge.primary(stage.world.now) != Some(host) => {
            stage.judge.promote_by_hand(host);
            "is promoted by hand"
        }
        0..=4 => {
            stage.judge.store_faults(host, |it| it.lags = true);
            "lags"
        }
        5 => {
            stage.judge.store_faults(host, |it| it.is_mute = true);
            "reports no position"
        }
        6..=8 => {
            stage.judge.set_fit(host, false);
            "fails its standby check"
        }
        9 => {
            stage.isolate(host, stage.voters(), true);
            "is cut off from the voters"
        }
        10..=12 => {
            stage.judge.crash_instance(host, stage.world.now + lasts / 4, choice == 10);
            if choice == 10 { "restarts its instance without data" } else { "restarts its instance" }
        }
        _ => {
            stage.crash(host, choice > 13);
            stage.boot_after(host, if choice > 13 { lasts } else { lasts / 5 });
            return None;
        }
    };
    stage.world.say(&format!("host {host} {what}"));
    Some(Undo::Faults(host))
}
