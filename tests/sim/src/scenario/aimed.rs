//! Scripted scenarios. Each targets one guarantee and fails when the rule behind it is disabled.

use std::time::Duration;

use leaseward_raft::net::wire::{MemberChange, RpcRequest};
use leaseward_raft::rules::Rule;
use leaseward_state::Command;

use super::disks::{behind, lights_out, members_die, old_disk, slow_disks};
use super::divergence::{forked_log, voters_only, wrong_state};
use super::elections::killed_leader;
use super::fencing::{agent_dies, late_orders, machine_cut, machine_late, machine_sleeps, second_thoughts, stuck};
use super::voters::{dies_after_restart, dies_in_change};
use super::{Cast, Scenario, broken_clocks, capabilities, chaos, everybody, machines, rivals, upgrade};
use crate::clocks::{At, MS, SECOND};
use crate::mutant::Mutant;
use crate::stage::{Errand, Stage};

/// All scenarios.
pub const ALL: &[Scenario] = &[
    super::CALM,
    Scenario { name: "chaos", cast: everybody, play: chaos, notices: &[] },
    Scenario {
        name: "broken-clocks",
        cast: everybody,
        play: broken_clocks,
        notices: &[Mutant::Receiver, Mutant::Clocks],
    },
    Scenario { name: "upgrade", cast: older, play: upgrade, notices: &[Mutant::Lease(Rule::Upgrade)] },
    super::tolerated::SHORT,
    super::tolerated::LONG,
    super::tolerated::DATABASE,
    super::tolerated::UNREACHABLE,
    super::tolerated::UNREACHABLE_DATABASE,
    Scenario { name: "crowd", cast: crowd, play: chaos, notices: &[] },
    capabilities::TIMERS,
    capabilities::TIMER_CHANGES,
    capabilities::HOLD_SLEEPS,
    capabilities::SERVICES,
    capabilities::GROUPS,
    capabilities::TOKENS,
    capabilities::RESTORE_LEASES,
    capabilities::RESTORE_SERVERS,
    super::recovery::BACKUPS,
    super::recovery::OLD_VOTERS,
    super::recovery::LIVE_MAJORITY,
    super::voters::ROLLING_DEPLOY,
    super::recovery::REHEARSAL,
    capabilities::ALL_WORKLOADS,
    super::inputs::RAFT,
    super::inputs::DATABASE,
    super::notifications::RAFT,
    super::notifications::DATABASE,
    super::notifications::LOST_QUORUM,
    super::keys::RAFT,
    super::keys::DATABASE,
    super::keys::CHAOS,
    super::keys::RESTORE,
    super::keys::OUTAGE,
    super::replicas::PRIMARY_CRASHES,
    super::replicas::PRIMARY_CUT_OFF,
    super::replicas::REPLICA_STOPPED,
    super::replicas::PROMOTED_BY_HAND,
    super::replicas::REPLICAS_LAG,
    super::replicas::PLANNED_MOVES,
    super::replicas::ROLLING_UPDATE,
    super::replicas::DISPLACEMENT,
    super::replicas::STRAY_UNIT,
    super::replicas::STRAY_MOUNT,
    super::churn::STORE_CHAOS,
    super::churn::STORE_CHURN,
    Scenario { name: "late-answers", cast: rivals, play: late_answers, notices: &[Mutant::Lease(Rule::R1)] },
    Scenario { name: "rates-apart", cast: patient, play: rates_apart, notices: &[Mutant::Lease(Rule::R1Margin)] },
    Scenario { name: "holder-sleeps", cast: rivals, play: holder_sleeps, notices: &[Mutant::Lease(Rule::R1Clock)] },
    Scenario { name: "deposed", cast: rivals, play: deposed, notices: &[Mutant::Lease(Rule::R2)] },
    Scenario { name: "end-in-log", cast: tenacious, play: end_in_log, notices: &[Mutant::Lease(Rule::R2Applied)] },
    Scenario { name: "there-and-back", cast: rivals, play: there_and_back, notices: &[Mutant::Lease(Rule::R4)] },
    Scenario {
        name: "both-die",
        cast: rivals,
        play: both_die,
        notices: &[Mutant::Lease(Rule::R4Word), Mutant::Lease(Rule::R4Names)],
    },
    Scenario { name: "new-holder-cut", cast: rivals, play: new_holder_cut, notices: &[Mutant::Lease(Rule::R4Own)] },
    Scenario { name: "no-leader", cast: clinging, play: no_leader, notices: &[Mutant::Lease(Rule::R4Listen)] },
    Scenario { name: "slow-end", cast: rivals, play: slow_end, notices: &[Mutant::Lease(Rule::R5)] },
    Scenario { name: "deaf", cast: alone, play: deaf, notices: &[Mutant::Lease(Rule::R6)] },
    Scenario { name: "late-effects", cast: hasty, play: late_effects, notices: &[Mutant::Receiver] },
    Scenario { name: "late-writes", cast: rivals, play: late_writes, notices: &[Mutant::Tokens] },
    Scenario { name: "agent-dies", cast: machines, play: agent_dies, notices: &[Mutant::Arm, Mutant::Address] },
    Scenario { name: "machine-sleeps", cast: machines, play: machine_sleeps, notices: &[Mutant::Timer] },
    Scenario { name: "machine-cut", cast: busy_machines, play: machine_cut, notices: &[Mutant::Grace] },
    Scenario { name: "machine-late", cast: machines, play: machine_late, notices: &[Mutant::Sending] },
    Scenario { name: "late-orders", cast: machines, play: late_orders, notices: &[Mutant::Grant] },
    Scenario { name: "second-thoughts", cast: machines, play: second_thoughts, notices: &[Mutant::Retire] },
    Scenario {
        name: "stuck",
        cast: machines,
        play: stuck,
        notices: &[Mutant::Held, Mutant::Certificate, Mutant::Sweep],
    },
    Scenario { name: "stuck-disk", cast: mounting_machines, play: stuck, notices: &[Mutant::Watchdog] },
    Scenario { name: "stale-reads", cast: readers, play: stale_reads, notices: &[Mutant::Lease(Rule::Read)] },
    Scenario { name: "wall-clocks", cast: readers, play: wall_clocks, notices: &[Mutant::Lease(Rule::ClusterTime)] },
    Scenario {
        name: "stalled-leader",
        cast: readers,
        play: stalled_leader,
        notices: &[Mutant::Lease(Rule::Unconfirmed), Mutant::Lease(Rule::Successor)],
    },
    Scenario {
        name: "lights-out",
        cast: readers,
        play: lights_out,
        notices: &[Mutant::Sync, Mutant::Lease(Rule::Stored)],
    },
    Scenario { name: "slow-disks", cast: readers, play: slow_disks, notices: &[] },
    Scenario { name: "behind", cast: publishers, play: behind, notices: &[Mutant::Lease(Rule::View)] },
    Scenario { name: "members-die", cast: publishers, play: members_die, notices: &[Mutant::Tree] },
    Scenario { name: "old-disk", cast: everybody, play: old_disk, notices: &[Mutant::Lease(Rule::Recall)] },
    super::write_path::UNSYNCED_LEADER,
    super::write_path::UNSYNCED_SOLE_VOTER,
    super::write_path::STALLED_WRITE,
    super::write_path::DISTANT_SUCCESSORS,
    super::write_path::BURSTS,
    super::endurance::STUCK_LEADER,
    super::endurance::STUCK_CANDIDATE,
    super::endurance::SLOW_LEADER,
    super::endurance::COPIED_MACHINE,
    super::endurance::SHORTER_TTL,
    super::divergence::CORRUPT_ENTRY,
    Scenario { name: "forked-log", cast: voters_only, play: forked_log, notices: &[Mutant::Lease(Rule::Committed)] },
    Scenario { name: "wrong-state", cast: voters_only, play: wrong_state, notices: &[Mutant::Lease(Rule::Digest)] },
    Scenario { name: "killed-leader", cast: voters_only, play: killed_leader, notices: &[] },
    Scenario { name: "dies-in-change", cast: five, play: dies_in_change, notices: &[Mutant::Lease(Rule::HeldBack)] },
    Scenario {
        name: "dies-after-restart",
        cast: five,
        play: dies_after_restart,
        notices: &[Mutant::Lease(Rule::HeldBack)],
    },
];

fn five() -> Cast {
    Cast { voters: 5, clients: 1, registers: 1, ..readers() }
}

fn crowd() -> Cast {
    Cast { voters: 5, agents: 3, clients: 3, servers: 3, mounts: 1, leases: 2, registers: 2, ..everybody() }
}

/// As machines, with writes that make the failover controller run again and again.
fn busy_machines() -> Cast {
    Cast { clients: 3, registers: 1, ..machines() }
}

/// Machines with watchdogs, and a server that has a file system of its own.
fn mounting_machines() -> Cast {
    Cast { mounts: 1, ..machines() }
}

/// Machines that follow a set which is published again and again.
fn publishers() -> Cast {
    Cast { leases: 0, ..busy_machines() }
}

/// Programs that read and write registers.
fn readers() -> Cast {
    Cast { leases: 0, agents: 0, servers: 0, clients: 3, registers: 2, ..everybody() }
}

/// The full cast, with voters of a release that reads one feature level less.
fn older() -> Cast {
    Cast { old_release: true, ..everybody() }
}

/// Rivals that never give up by themselves, and have little time to find the leader.
fn clinging() -> Cast {
    Cast { clings: true, ttl: Duration::from_millis(400), ..rivals() }
}

/// Rivals that never give up by themselves.
fn tenacious() -> Cast {
    Cast { clings: true, ..rivals() }
}

/// Rivals whose sessions live for so long that it matters how fast clocks run.
fn patient() -> Cast {
    Cast { ttl: Duration::from_secs(50), ..rivals() }
}

fn alone() -> Cast {
    Cast { voters: 1, clients: 1, ..rivals() }
}

fn hasty() -> Cast {
    Cast {
        holds: (Duration::from_millis(100), Duration::from_millis(900)),
        effects_take: Duration::from_secs(2),
        ..rivals()
    }
}

/// Waits until a program considers the lease valid, and returns its host.
fn holder(stage: &mut Stage) -> usize {
    stage.until("a client has the lease", 20 * SECOND, |stage| stage.judge.holder().is_some());
    stage.judge.holder().unwrap_or_default()
}

/// The leader, once there is one.
pub(super) fn leader(stage: &mut Stage) -> usize {
    stage.until("there is a leader", 20 * SECOND, |stage| stage.leader().is_some());
    stage.leader().unwrap_or_default()
}

/// Waits until a rival has the lease that `before` had.
fn passes_on(stage: &mut Stage, before: usize) {
    stage.happens(6 * SECOND, |stage| stage.judge.holder().is_some_and(|holder| holder != before));
}

/// R1: responses to the holder are delayed for almost a TTL, and then stop.
fn late_answers(stage: &mut Stage) {
    for _ in 0..3 {
        let holder = holder(stage);
        for voter in stage.voters() {
            let late = stage.world.draw(150, 230) * MS;
            stage.world.net.link(voter, holder, |link| link.delay = (late, late + 10 * MS));
        }
        let wait = stage.world.draw(500, 1_500) * MS;
        stage.run_for(wait);
        for voter in stage.voters() {
            // New requests are lost, but the responses in flight arrive.
            stage.cut(holder, voter, true);
        }
        passes_on(stage, holder);
        stage.end_faults();
        stage.run_for(SECOND);
    }
}

/// R1: the holder's clocks are as slow, and those of the voters as fast, as is assumed of them at worst.
fn rates_apart(stage: &mut Stage) {
    let holder = holder(stage);
    for id in stage.voters().chain([holder]) {
        let ppm = if id == holder { -999 } else { 999 };
        stage.world.machines[id].host.change_clocks(|clocks, now| clocks.set_rates(now, ppm, ppm));
    }
    let voters: Vec<usize> = stage.voters().collect();
    stage.isolate(holder, voters, true);
    // The other client tries for the lease just after the voters have ended the holder's session.
    let other = stage.clients().find(|id| *id != holder).unwrap_or(holder);
    let (ttl, late) = (stage.cast.ttl.as_nanos() as At, stage.world.draw(0, 60) * MS);
    stage.run_for(ttl - ttl / 1_000 - 300 * MS);
    stage.world.machines[other].hold(true);
    stage.run_for(300 * MS + late);
    stage.world.machines[other].hold(false);
    stage.run_for(SECOND);
}

/// R1: the holder's machine sleeps, and only its boot clock knows.
fn holder_sleeps(stage: &mut Stage) {
    for _ in 0..2 {
        let holder = holder(stage);
        stage.world.machines[holder].sleep(stage.world.now, true);
        passes_on(stage, holder);
        stage.end_faults();
        stage.run_for(SECOND);
    }
}

/// R2: a new leader has the end of a session in its log, and receives a renewal before that is applied.
fn end_in_log(stage: &mut Stage) {
    for _ in 0..4 {
        let (led, holder) = (leader(stage), holder(stage));
        let voters: Vec<usize> = stage.voters().collect();
        stage.isolate(holder, voters.clone(), true);
        // Whatever it asked for is written by then.
        stage.run_for(300 * MS);
        let last = stage.last_index(led);
        stage.meets(3 * SECOND, |stage| stage.last_index(led) > last);
        // The others write the entry, but their acknowledgements are lost.
        for voter in voters.iter().filter(|id| **id != led) {
            stage.cut(*voter, led, true);
        }
        stage.run_for(10 * MS);
        stage.crash(led, false);
        stage.isolate(holder, voters.clone(), false);
        stage.meets(3 * SECOND, |stage| stage.elected().is_some());
        // Nothing is committed while the only other voter does not write.
        let (elected, until) = (stage.elected(), stage.world.now + 600 * MS);
        for voter in voters.into_iter().filter(|id| Some(*id) != elected) {
            stage.world.machines[voter].host.stall_disk(until);
        }
        stage.run_for(SECOND);
        stage.end_faults();
        stage.run_for(SECOND);
    }
}

/// R2: the leader is cut off from the other voters, and not from the holder.
fn deposed(stage: &mut Stage) {
    for _ in 0..2 {
        let (leader, holder) = (leader(stage), holder(stage));
        let others: Vec<usize> = stage.voters().chain(stage.clients()).filter(|id| *id != holder).collect();
        stage.isolate(leader, others, true);
        // The holder knows no other voter.
        let rest: Vec<usize> = stage.voters().filter(|id| *id != leader).collect();
        stage.isolate(holder, rest, true);
        passes_on(stage, holder);
        stage.run_for(500 * MS);
        stage.end_faults();
        stage.run_for(SECOND);
    }
}

pub(super) fn lead(stage: &mut Stage, id: usize) {
    let Some(node) = stage.replica(id).map(|replica| replica.node()) else { return };
    stage.errand(Errand::Ask(RpcRequest::Members(MemberChange::Transfer(Some(node)))));
    stage.happens(5 * SECOND, |stage| stage.leader() == Some(id));
}

/// R4: a leader leads again after another one had its turn, in which the holder renewed.
fn there_and_back(stage: &mut Stage) {
    let first = leader(stage);
    let second = (first + 1) % stage.cast.voters;
    for _ in 0..3 {
        lead(stage, second);
        let turn = stage.world.draw(1_200, 2_500) * MS;
        stage.run_for(turn);
        lead(stage, first);
        stage.run_for(2 * SECOND);
    }
}

/// R4: the leader dies, and the holder is cut off from that moment on.
fn both_die(stage: &mut Stage) {
    for _ in 0..4 {
        let (leader, holder) = (leader(stage), holder(stage));
        let wait = stage.world.draw(0, 300) * MS;
        stage.run_for(wait);
        let voters: Vec<usize> = stage.voters().collect();
        stage.isolate(holder, voters, true);
        stage.crash(leader, true);
        passes_on(stage, holder);
        stage.end_faults();
        stage.run_for(SECOND);
    }
}

/// R4: a holder that opened its session in this term is cut off before its first renewal.
fn new_holder_cut(stage: &mut Stage) {
    for _ in 0..3 {
        // An elected leader, which has its voters' acknowledgement times for the previous one.
        let led = leader(stage);
        stage.crash(led, true);
        stage.boot_after(led, 500 * MS);
        leader(stage);
        let (one, other) = (stage.clients().start, stage.clients().start + 1);
        stage.crash(one, false);
        stage.crash(other, false);
        stage.run_for(2_500 * MS);
        stage.boot(one);
        holder(stage);
        let voters: Vec<usize> = stage.voters().collect();
        stage.isolate(one, voters, true);
        stage.boot(other);
        passes_on(stage, one);
        stage.end_faults();
        stage.run_for(500 * MS);
    }
}

/// R4: there is no leader for longer than a TTL. Live clients keep their sessions.
fn no_leader(stage: &mut Stage) {
    for _ in 0..3 {
        holder(stage);
        stage.judge.keep_sessions(true);
        let led = leader(stage);
        stage.crash(led, true);
        for voter in stage.voters() {
            let others: Vec<usize> = stage.voters().collect();
            stage.isolate(voter, others, true);
        }
        let time = stage.world.draw(1_100, 2_500) * MS;
        stage.run_for(time);
        // The old leader stays down, because after a restart it would not know its last acknowledgement times.
        let others: Vec<usize> = stage.voters().filter(|id| *id != led).collect();
        stage.isolate(others[0], [others[1]], false);
        leader(stage);
        stage.run_for(2 * SECOND);
        stage.judge.keep_sessions(false);
        stage.end_faults();
        stage.run_for(SECOND);
    }
}

/// R5: the holder's renewals arrive again while the end of its session is being written.
fn slow_end(stage: &mut Stage) {
    for _ in 0..4 {
        let holder = holder(stage);
        let voters: Vec<usize> = stage.voters().collect();
        stage.isolate(holder, voters.clone(), true);
        stage.run_for(900 * MS);
        let until = stage.world.now + 900 * MS;
        for voter in voters.clone() {
            stage.world.machines[voter].host.stall_disk(until);
        }
        let heard = stage.world.draw(150, 400) * MS;
        stage.run_for(heard);
        stage.isolate(holder, voters, false);
        // Its renewals arrive concurrently with the end of its session. Then it is cut off.
        stage.run_for(500 * MS);
        passes_on(stage, holder);
        stage.end_faults();
        stage.run_for(500 * MS);
    }
}

/// R6: the only voter stalls for longer than a TTL. No session may expire because of that.
fn deaf(stage: &mut Stage) {
    holder(stage);
    stage.judge.keep_sessions(true);
    for _ in 0..3 {
        stage.world.machines[0].hold(true);
        let time = stage.world.draw(1_100, 3_000) * MS;
        stage.run_for(time);
        stage.world.machines[0].hold(false);
        stage.run_for(2 * SECOND);
    }
    stage.judge.keep_sessions(false);
}

/// R7: effects arrive after the next holder's.
fn late_effects(stage: &mut Stage) {
    stage.run_for(15 * SECOND);
}

/// R7: what the holder asked the cluster to write arrives after the next holder has the lease.
fn late_writes(stage: &mut Stage) {
    for _ in 0..5 {
        let holder = holder(stage);
        for voter in stage.voters() {
            stage.cut(holder, voter, true);
        }
        passes_on(stage, holder);
        let time = stage.world.draw(300, 1_500) * MS;
        stage.run_for(time);
        stage.end_faults();
        stage.run_for(SECOND);
    }
}

/// Reads: a leader that is cut off from the others, and asked by one of the programs.
fn stale_reads(stage: &mut Stage) {
    for _ in 0..3 {
        let leader = leader(stage);
        let reader = stage.clients().start;
        let others: Vec<usize> = (0..stage.ops()).filter(|id| *id != reader).collect();
        stage.isolate(leader, others, true);
        let rest: Vec<usize> = stage.voters().filter(|id| *id != leader).collect();
        stage.isolate(reader, rest, true);
        stage.run_for(5 * SECOND);
        stage.end_faults();
        stage.run_for(SECOND);
    }
}

/// Retries: responses are lost with the leader, and the next one's wall clock is hours ahead or behind.
fn wall_clocks(stage: &mut Stage) {
    for _ in 0..4 {
        let led = leader(stage);
        for voter in stage.voters() {
            let by = (stage.world.draw(3_600, 3 * 3_600) * SECOND) as i64;
            let ahead = stage.world.draw(0, 2) > 0;
            let host = &stage.world.machines[voter].host;
            host.change_clocks(|clocks, now| clocks.step_wall(now, if ahead { by } else { -by }));
        }
        let pairs: Vec<_> =
            stage.voters().flat_map(|voter| stage.clients().map(move |client| (voter, client))).collect();
        for (voter, client) in &pairs {
            stage.cut(*voter, *client, true);
        }
        // Requests take effect, but their responses are lost.
        let time = stage.world.draw(100, 400) * MS;
        stage.run_for(time);
        stage.crash(led, true);
        stage.boot_after(led, 3 * SECOND);
        // Until the waiting clients retry at another node.
        stage.run_for(1_300 * MS);
        for (voter, client) in &pairs {
            stage.cut(*voter, *client, false);
        }
        stage.run_for(4 * SECOND);
    }
}

/// Writes and reads: the leader's disk stalls, and another node takes over. Requests to the old leader do not hang.
fn stalled_leader(stage: &mut Stage) {
    // Not in the middle of the last change of members.
    stage.run_for(SECOND);
    for alone in [false, true, false] {
        let led = leader(stage);
        let voters: Vec<usize> = stage.voters().collect();
        if alone {
            stage.isolate(led, voters, true);
        }
        let until = stage.world.now + 30 * SECOND;
        stage.world.machines[led].host.stall_disk(until);
        let answers = stage.judge.counted("answers of one voter");
        let writes = stage.judge.counted("writes through one voter");
        let command = Command::OpenSession { name: "ops".into(), ttl_ms: 60_000 };
        let reads = stage.judge.counted("answers to who reads through one voter");
        stage.errand(Errand::WriteAt(led, command));
        // Its disk is stalled on that write when the next requests arrive.
        stage.run_for(100 * MS);
        stage.errand(Errand::ReadAt(led));
        stage.until("another one leads", 10 * SECOND, |stage| stage.leader().is_some_and(|leader| leader != led));
        // One second, plus the response's network delay.
        stage.until("requests to the old leader get a response", SECOND + 50 * MS, |stage| {
            stage.judge.counted("answers of one voter") > answers
        });
        // Unless it is isolated, it learns of the new leader and forwards the write.
        if !alone && stage.judge.counted("writes through one voter") == writes {
            stage.judge.violated(stage.world.now, "the old leader knows who leads, and did not ask");
        }
        // Without its disk it cannot serve a linearizable read. It refuses, so that the client tries other nodes.
        if !alone {
            stage.until("reads through the old leader get a response", SECOND, |stage| {
                stage.judge.counted("answers to who reads through one voter") > reads
            });
        }
        stage.end_faults();
        stage.run_for(2 * SECOND);
    }
}
