//! Scenarios for scheduled backups, for voters that return after a recovery, and for a rehearsed restore.

use leaseward_state::internal::SafetyRule::{AskPeers, BackupDurable, RehearsalApart, StandDown};

use super::{Scenario, machines};
use crate::chaos::Chaos;
use crate::clocks::{MS, SECOND};
use crate::mutant::Mutant::Capability;
use crate::stage::{Cast, Stage};
use crate::workload::Workload;
use crate::workload::backups;

pub(super) const BACKUPS: Scenario = Scenario {
    name: "backups",
    cast: || Cast { workloads: &[Workload::Backups], ..machines() },
    play: scheduled_backups,
    notices: &[Capability(BackupDurable)],
};

pub(super) const OLD_VOTERS: Scenario =
    Scenario { name: "old-voters", cast: machines, play: old_voters, notices: &[Capability(StandDown)] };

pub(super) const LIVE_MAJORITY: Scenario = Scenario {
    name: "live-majority",
    cast: machines,
    play: |stage| stage.recover_by_mistake(0),
    notices: &[Capability(AskPeers)],
};

pub(super) const REHEARSAL: Scenario =
    Scenario { name: "rehearsal", cast: machines, play: rehearsal, notices: &[Capability(RehearsalApart)] };

/// A voter that has reported a backup still has it after a power loss. In the end, one of them restores the cluster.
fn scheduled_backups(stage: &mut Stage) {
    let newest = |stage: &Stage, id| Some(stage.replica(id)?.local_health().backups?.files.first()?.at);
    for id in stage.voters().chain(stage.voters()) {
        let before = newest(stage, id);
        stage.until("a voter takes a backup", 30 * SECOND, |stage| newest(stage, id) > before);
        let reported = newest(stage, id);
        stage.crash(id, true);
        if backups::kept(&stage.world.machines[id].host).last().map(|(at, _)| *at) < reported {
            stage.judge.violated(stage.world.now, &format!("a power loss took the newest backup of n{id}"));
        }
        stage.boot(id);
    }

    Chaos::new(stage.world.draw(300, 2_000) * MS).run(stage, 8 * SECOND);
    stage.end_faults();
    let file = |stage: &Stage| backups::kept(&stage.world.machines[0].host).pop();
    stage.until("the first voter has a backup", 30 * SECOND, |stage| file(stage).is_some());
    if let Some((_, file)) = file(stage) {
        stage.restore_from(&file);
    }
}

/// Two voters lose power, and the third is recovered. The two return beside a machine that cannot reach the third.
fn old_voters(stage: &mut Stage) {
    stage.limit_ttl();
    stage.back_up_cluster();
    let (old, cut_off) = (1..stage.cast.voters, stage.agents().start);
    old.clone().for_each(|id| stage.crash(id, true));
    stage.isolate(cut_off, 0..1, true);
    stage.restore_first_voter();
    stage.until_counted(&["servers started"]);

    // The judge fails the run if the old voters start the server a second time.
    stage.rolled_back.extend(old.clone());
    old.clone().for_each(|id| stage.boot(id));
    let have_stood_down = |stage: &mut Stage| {
        old.clone().all(|id| {
            stage.replica(id).and_then(|it| it.status().quarantined).is_some_and(|it| it.contains("stood down"))
        })
    };
    stage.until("the old voters stand down", 10 * SECOND, have_stood_down);

    // They stay out after a power loss, although they no longer reach the recovered voter.
    for id in old.clone() {
        stage.isolate(id, 0..1, true);
        stage.crash(id, true);
        stage.boot(id);
    }
    stage.run_for(8 * SECOND);
    stage.until("the old voters stay out", SECOND, have_stood_down);

    stage.rolled_back.clear();
    old.clone().for_each(|id| stage.isolate(id, 0..1, false));
    stage.replace_voters(old);
}

/// A restore is rehearsed at an address that the live voters and agents keep calling.
fn rehearsal(stage: &mut Stage) {
    stage.back_up_cluster();
    let spare = stage.voters().rev().find(|id| Some(*id) != stage.leader()).unwrap_or_default();
    stage.judge.keep_sessions(true);
    let started = stage.judge.counted("servers started");
    stage.rehearse_on(spare);
    stage.run_for(8 * SECOND);
    if stage.judge.counted("servers started") != started {
        stage.judge.violated(stage.world.now, "a rehearsal started or moved a server");
    }
    stage.judge.keep_sessions(false);
    stage.replace_voters(spare..spare + 1);
}
