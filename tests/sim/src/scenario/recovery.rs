//! Scenarios for scheduled backups, for voters that return after a recovery, for two recoveries, and for a rehearsed restore.

use leaseward_state::rules::SafetyRule::{AskPeers, BackupDurable, RehearsalApart, StandDown};

use super::{Scenario, machines};
use crate::chaos::Chaos;
use crate::clocks::{MS, SECOND};
use crate::harness::{Harness, Setup};
use crate::mutant::Mutant::Capability;
use crate::workload::{Workload, backups};

pub(super) const BACKUPS: Scenario = Scenario {
    name: "backups",
    setup: || Setup { workloads: &[Workload::Backups], ..machines() },
    script: scheduled_backups,
    detects: &[Capability(BackupDurable)],
};

pub(super) const OLD_VOTERS: Scenario =
    Scenario { name: "old-voters", setup: machines, script: old_voters, detects: &[Capability(StandDown)] };

pub(super) const TWO_RECOVERIES: Scenario =
    Scenario { name: "two-recoveries", setup: machines, script: two_recoveries, detects: &[Capability(StandDown)] };

pub(super) const LIVE_MAJORITY: Scenario = Scenario {
    name: "live-majority",
    setup: machines,
    script: |harness| harness.recover_by_mistake(0),
    detects: &[Capability(AskPeers)],
};

pub(super) const REHEARSAL: Scenario =
    Scenario { name: "rehearsal", setup: machines, script: rehearsal, detects: &[Capability(RehearsalApart)] };

/// A voter that has reported a backup still has it after a power loss. In the end, one of them restores the cluster.
fn scheduled_backups(harness: &mut Harness) {
    let newest = |harness: &Harness, id| Some(harness.replica(id)?.local_health().backups?.files.first()?.at);
    for id in harness.voters().chain(harness.voters()) {
        let before = newest(harness, id);
        harness.until("a voter takes a backup", 30 * SECOND, |harness| newest(harness, id) > before);
        let reported = newest(harness, id);
        harness.crash(id, true);
        if backups::intact_backups(&harness.world.machines[id].host).last().map(|(at, _)| *at) < reported {
            harness.checker.violated(harness.world.now, &format!("a power loss took the newest backup of n{id}"));
        }
        harness.boot(id);
    }

    Chaos::new(harness.world.draw(300, 2_000) * MS).run(harness, 8 * SECOND);
    harness.end_faults();
    let file = |harness: &Harness| backups::intact_backups(&harness.world.machines[0].host).pop();
    harness.until("the first voter has a backup", 30 * SECOND, |harness| file(harness).is_some());
    if let Some((_, file)) = file(harness) {
        harness.restore_from(&file);
    }
}

/// Two voters lose power, and the third is recovered. The two return beside a machine that cannot reach the third.
fn old_voters(harness: &mut Harness) {
    harness.limit_ttl();
    harness.back_up_cluster();
    let (old, cut_off) = (1..harness.setup.voters, harness.agents().start);
    old.clone().for_each(|id| harness.crash(id, true));
    harness.isolate(cut_off, 0..1, true);
    harness.restore_first_voter();
    harness.until_counted(&["servers started"]);

    // The checker fails the run if the old voters start the server a second time.
    harness.rolled_back.extend(old.clone());
    old.clone().for_each(|id| harness.boot(id));
    let have_stood_down = |harness: &mut Harness| {
        old.clone().all(|id| {
            harness.replica(id).and_then(|it| it.status().quarantined).is_some_and(|it| it.contains("stood down"))
        })
    };
    harness.until("the old voters stand down", 10 * SECOND, have_stood_down);

    // They stay out after a power loss, although they no longer reach the recovered voter.
    for id in old.clone() {
        harness.isolate(id, 0..1, true);
        harness.crash(id, true);
        harness.boot(id);
    }
    harness.run_for(8 * SECOND);
    harness.until("the old voters stay out", SECOND, have_stood_down);

    harness.rolled_back.clear();
    old.clone().for_each(|id| harness.isolate(id, 0..1, false));
    harness.replace_voters(old);
}

/// An operator recovers two survivors, and starts both at nearly the same time. Exactly one may continue the cluster.
fn two_recoveries(harness: &mut Harness) {
    harness.limit_ttl();
    harness.run_for(SECOND);
    harness.voters().for_each(|id| harness.crash(id, false));
    [0, 1].into_iter().for_each(|id| harness.recover_on(id));

    harness.rolled_back.extend([0, 1]);
    harness.boot(0);
    // The shortest gaps are the likeliest, because both nodes then decide together.
    let gap = (1 << harness.world.draw(0, 13)) - 1;
    harness.run_for(gap * MS);
    harness.boot(1);
    let stood_down = |harness: &Harness| {
        Vec::from_iter((0..2).filter(|id| harness.replica(*id).is_some_and(|it| it.status().quarantined.is_some())))
    };
    harness.until("one stands down, and the server runs", 20 * SECOND, |harness| {
        stood_down(harness).len() == 1 && harness.checker.host_of(harness.world.now, "s0").is_some()
    });

    // It stays out even if it starts while the other is down.
    let Some(&loser) = stood_down(harness).first() else { return };
    (0..2).for_each(|id| harness.crash(id, true));
    harness.boot(loser);
    harness.run_for(6 * SECOND);
    harness.boot(1 - loser);
    harness.until("the same node leads", 20 * SECOND, |harness| harness.leader() == Some(1 - loser));

    harness.rolled_back.clear();
    harness.replace_voters(harness.voters().filter(|id| *id != 1 - loser));
}

/// A restore is rehearsed at an address that the live voters and agents keep calling.
fn rehearsal(harness: &mut Harness) {
    harness.back_up_cluster();
    let spare = harness.voters().rev().find(|id| Some(*id) != harness.leader()).unwrap_or_default();
    harness.checker.keep_sessions(true);
    let started = harness.checker.counted("servers started");
    harness.rehearse_on(spare);
    harness.run_for(8 * SECOND);
    if harness.checker.counted("servers started") != started {
        harness.checker.violated(harness.world.now, "a rehearsal started or moved a server");
    }
    harness.checker.keep_sessions(false);
    harness.replace_voters(spare..spare + 1);
}
