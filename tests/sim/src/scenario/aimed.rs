//! Scripted scenarios. Each targets one guarantee and fails when the rule behind it is disabled.

use std::time::Duration;

use leaseward_raft::net::wire::{MemberChange, RpcRequest};
use leaseward_raft::rules::Rule;
use leaseward_state::Command;
use leaseward_state::rules::SafetyRule;

use super::disks::{behind, lights_out, members_die, old_disk, slow_disks};
use super::divergence::{forked_log, voters_only, wrong_state};
use super::elections::killed_leader;
use super::fencing::{agent_dies, late_orders, machine_cut, machine_late, machine_sleeps, second_thoughts, stuck};
use super::voters::{dies_after_restart, dies_in_change};
use super::{Scenario, Setup, broken_clocks, capabilities, chaos, contenders, full_cluster, machines, upgrade};
use crate::clocks::{MS, SECOND, WorldTime};
use crate::harness::{Harness, OperatorRequest};
use crate::mutant::Mutant;

/// All scenarios.
pub const ALL: &[Scenario] = &[
    super::CALM,
    Scenario { name: "chaos", setup: full_cluster, script: chaos, detects: &[] },
    Scenario {
        name: "broken-clocks",
        setup: full_cluster,
        script: broken_clocks,
        detects: &[Mutant::Receiver, Mutant::Clocks],
    },
    Scenario { name: "upgrade", setup: old_release, script: upgrade, detects: &[Mutant::Lease(Rule::Upgrade)] },
    super::tolerated::SHORT,
    super::tolerated::LONG,
    super::tolerated::DATABASE,
    super::tolerated::UNREACHABLE,
    super::tolerated::UNREACHABLE_DATABASE,
    Scenario { name: "crowd", setup: crowd, script: chaos, detects: &[] },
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
    super::recovery::TWO_RECOVERIES,
    super::recovery::LIVE_MAJORITY,
    super::voters::ROLLING_DEPLOY,
    super::pair::PATCHED,
    super::pair::ALONE,
    super::pair::SWITCHED_OFF,
    super::pair::INTERRUPTED,
    super::links::SILENT_PORTS,
    super::canaries::BAD_VERSION,
    super::recovery::REHEARSAL,
    capabilities::ALL_WORKLOADS,
    super::liveness::RANDOM,
    super::liveness::POWER_CUT,
    super::liveness::ORPHANED_HOOK,
    super::liveness::STALLED_FENCER,
    super::liveness::LATE_DISK,
    super::liveness::BUSY_MOUNT,
    super::liveness::WAITING_DEPENDENT,
    super::liveness::FULL_MACHINES,
    super::liveness::STUCK_VOTER,
    super::liveness::STALLED_VOTER,
    super::liveness::VOTERS_APART,
    super::liveness::PREFERENCE,
    super::proofs::RANDOM,
    super::proofs::STOPPED_AGENT,
    super::proofs::FAILED_HOOK,
    super::proofs::GUIDE_SPEC,
    super::proofs::RETURNED_HOST,
    super::proofs::DEAD_STORAGE,
    super::proofs::DEAD_STORAGE_WATCHDOG,
    super::proofs::DEAD_STORAGE_QUORUM,
    super::disk_users::ALIAS,
    super::disk_users::REPAIR,
    super::disk_users::HELD_VOLUME,
    super::sites::RANDOM,
    super::sites::BROKEN_LINK,
    super::sites::BULK_TRANSFER,
    super::sites::DISTANT_RESTART,
    super::sites::DISTANT_TRANSFER,
    super::sites::DISTANT_LONG_LOG,
    super::sites::WITNESS_LEADS,
    super::sites::WITNESS_VOTE,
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
    super::replicas::REPLICAS_STALE,
    super::replicas::PLANNED_MOVES,
    super::replicas::ROLLING_UPDATE,
    super::replicas::DISPLACEMENT,
    super::replicas::STRAY_UNIT,
    super::replicas::STRAY_MOUNT,
    super::churn::STORE_CHAOS,
    super::churn::STORE_CHURN,
    Scenario { name: "late-answers", setup: contenders, script: late_answers, detects: &[Mutant::Lease(Rule::R1)] },
    Scenario { name: "rates-apart", setup: long_ttl, script: rates_apart, detects: &[Mutant::Lease(Rule::R1Margin)] },
    Scenario {
        name: "holder-sleeps",
        setup: contenders,
        script: holder_sleeps,
        detects: &[Mutant::Lease(Rule::R1Clock)],
    },
    Scenario { name: "deposed", setup: contenders, script: deposed, detects: &[Mutant::Lease(Rule::R2)] },
    Scenario { name: "end-in-log", setup: persistent, script: end_in_log, detects: &[Mutant::Lease(Rule::R2Applied)] },
    Scenario { name: "there-and-back", setup: contenders, script: there_and_back, detects: &[Mutant::Lease(Rule::R4)] },
    Scenario {
        name: "both-die",
        setup: contenders,
        script: both_die,
        detects: &[Mutant::Lease(Rule::R4Word), Mutant::Lease(Rule::R4Names)],
    },
    Scenario {
        name: "new-holder-cut",
        setup: contenders,
        script: new_holder_cut,
        detects: &[Mutant::Lease(Rule::R4Own)],
    },
    Scenario {
        name: "no-leader",
        setup: persistent_short_ttl,
        script: no_leader,
        detects: &[Mutant::Lease(Rule::R4Listen)],
    },
    Scenario { name: "slow-end", setup: contenders, script: slow_end, detects: &[Mutant::Lease(Rule::R5)] },
    Scenario { name: "deaf", setup: single_voter, script: sole_voter_stalls, detects: &[Mutant::Lease(Rule::R6)] },
    Scenario { name: "late-effects", setup: short_holds, script: late_effects, detects: &[Mutant::Receiver] },
    Scenario { name: "late-writes", setup: contenders, script: late_writes, detects: &[Mutant::Tokens] },
    Scenario { name: "agent-dies", setup: machines, script: agent_dies, detects: &[Mutant::Arm, Mutant::Address] },
    Scenario { name: "machine-sleeps", setup: machines, script: machine_sleeps, detects: &[Mutant::Timer] },
    Scenario { name: "machine-cut", setup: busy_machines, script: machine_cut, detects: &[Mutant::Grace] },
    Scenario {
        name: "machine-late",
        setup: machines,
        script: machine_late,
        detects: &[Mutant::Capability(SafetyRule::ExtendAcknowledged)],
    },
    Scenario {
        name: "late-orders",
        setup: machines,
        script: late_orders,
        detects: &[Mutant::Capability(SafetyRule::StartGrant)],
    },
    Scenario {
        name: "second-thoughts",
        setup: machines,
        script: second_thoughts,
        detects: &[Mutant::Capability(SafetyRule::RetireFirst)],
    },
    Scenario { name: "stuck", setup: machines, script: stuck, detects: &[Mutant::Certificate] },
    Scenario {
        name: "outlives-session",
        setup: || Setup { ttl: Duration::from_secs(20), ..machines() },
        script: super::fencing::outlives_session,
        detects: &[Mutant::Capability(SafetyRule::ExtendHeld), Mutant::Capability(SafetyRule::SweepComplete)],
    },
    super::servers::UNRULY,
    super::servers::STOP_IN_TIME,
    Scenario { name: "stuck-disk", setup: mounting_machines, script: stuck, detects: &[Mutant::Watchdog] },
    Scenario { name: "stale-reads", setup: readers, script: stale_reads, detects: &[Mutant::Lease(Rule::Read)] },
    Scenario { name: "wall-clocks", setup: readers, script: wall_clocks, detects: &[Mutant::Lease(Rule::ClusterTime)] },
    Scenario {
        name: "stalled-leader",
        setup: readers,
        script: stalled_leader,
        detects: &[Mutant::Lease(Rule::Unconfirmed), Mutant::Lease(Rule::Successor)],
    },
    Scenario {
        name: "lights-out",
        setup: readers,
        script: lights_out,
        detects: &[Mutant::Sync, Mutant::Lease(Rule::Stored)],
    },
    Scenario { name: "slow-disks", setup: readers, script: slow_disks, detects: &[] },
    Scenario { name: "behind", setup: publishers, script: behind, detects: &[Mutant::Lease(Rule::View)] },
    Scenario { name: "members-die", setup: publishers, script: members_die, detects: &[Mutant::Tree] },
    Scenario { name: "old-disk", setup: full_cluster, script: old_disk, detects: &[Mutant::Lease(Rule::Recall)] },
    super::write_path::UNSYNCED_LEADER,
    super::write_path::UNSYNCED_COMMIT,
    super::write_path::UNSYNCED_FOLLOWER,
    super::write_path::UNSYNCED_SOLE_VOTER,
    super::write_path::STALLED_WRITE,
    super::write_path::DISTANT_SUCCESSORS,
    super::write_path::BURSTS,
    super::forwarding::RENEWAL_IN_ELECTION,
    super::forwarding::LOST_CONFIRMATION,
    super::forwarding::STALLED_FOLLOWER,
    super::endurance::STUCK_LEADER,
    super::endurance::STUCK_CANDIDATE,
    super::endurance::SLOW_LEADER,
    super::endurance::COPIED_MACHINE,
    super::endurance::SHORTER_TTL,
    super::divergence::CORRUPT_ENTRY,
    Scenario { name: "forked-log", setup: voters_only, script: forked_log, detects: &[Mutant::Lease(Rule::Committed)] },
    Scenario { name: "wrong-state", setup: voters_only, script: wrong_state, detects: &[Mutant::Lease(Rule::Digest)] },
    Scenario { name: "killed-leader", setup: voters_only, script: killed_leader, detects: &[] },
    Scenario {
        name: "dies-in-change",
        setup: five_voters,
        script: dies_in_change,
        detects: &[Mutant::Lease(Rule::HeldBack)],
    },
    Scenario {
        name: "dies-after-restart",
        setup: five_voters,
        script: dies_after_restart,
        detects: &[Mutant::Lease(Rule::HeldBack)],
    },
];

fn five_voters() -> Setup {
    Setup { voters: 5, clients: 1, registers: 1, ..readers() }
}

fn crowd() -> Setup {
    Setup { voters: 5, agents: 3, clients: 3, servers: 3, mounts: 1, leases: 2, registers: 2, ..full_cluster() }
}

/// As machines, with writes that make the failover controller run again and again.
fn busy_machines() -> Setup {
    Setup { clients: 3, registers: 1, ..machines() }
}

/// Machines with watchdogs, and a server that has a file system of its own.
fn mounting_machines() -> Setup {
    Setup { mounts: 1, ..machines() }
}

/// Machines that follow a set which is published again and again.
fn publishers() -> Setup {
    Setup { leases: 0, ..busy_machines() }
}

/// Programs that read and write registers.
fn readers() -> Setup {
    Setup { leases: 0, agents: 0, servers: 0, clients: 3, registers: 2, ..full_cluster() }
}

/// The full setup, with voters of a release that reads one feature level less.
fn old_release() -> Setup {
    Setup { old_release: true, ..full_cluster() }
}

/// Contenders that never give up by themselves, and have little time to find the leader.
fn persistent_short_ttl() -> Setup {
    Setup { keeps_renewing: true, ttl: Duration::from_millis(400), ..contenders() }
}

/// Contenders that never give up by themselves.
fn persistent() -> Setup {
    Setup { keeps_renewing: true, ..contenders() }
}

/// Contenders whose sessions live for so long that it matters how fast clocks run.
fn long_ttl() -> Setup {
    Setup { ttl: Duration::from_secs(50), ..contenders() }
}

fn single_voter() -> Setup {
    Setup { voters: 1, clients: 1, ..contenders() }
}

fn short_holds() -> Setup {
    Setup {
        holds: (Duration::from_millis(100), Duration::from_millis(900)),
        effect_delay_max: Duration::from_secs(2),
        ..contenders()
    }
}

/// Waits until a program considers the lease valid, and returns its host.
fn holder(harness: &mut Harness) -> usize {
    harness.until("a client has the lease", 20 * SECOND, |harness| harness.checker.holder().is_some());
    harness.checker.holder().unwrap_or_default()
}

/// The leader, once there is one.
pub(super) fn leader(harness: &mut Harness) -> usize {
    harness.until("there is a leader", 20 * SECOND, |harness| harness.leader().is_some());
    harness.leader().unwrap_or_default()
}

/// Waits until a contender has the lease that `before` had.
fn wait_for_next_holder(harness: &mut Harness, before: usize) {
    harness.poll_until(6 * SECOND, |harness| harness.checker.holder().is_some_and(|holder| holder != before));
}

/// R1: responses to the holder are delayed for almost a TTL, and then stop.
fn late_answers(harness: &mut Harness) {
    for _ in 0..3 {
        let holder = holder(harness);
        for voter in harness.voters() {
            let delay = harness.world.draw(150, 230) * MS;
            harness.world.net.link(voter, holder, |link| link.delay = (delay, delay + 10 * MS));
        }
        let wait = harness.world.draw(500, 1_500) * MS;
        harness.run_for(wait);
        for voter in harness.voters() {
            // New requests are lost, but the responses in flight arrive.
            harness.cut(holder, voter, true);
        }
        wait_for_next_holder(harness, holder);
        harness.end_faults();
        harness.run_for(SECOND);
    }
}

/// R1: the holder's clocks are as slow, and those of the voters as fast, as is assumed of them at worst.
fn rates_apart(harness: &mut Harness) {
    let holder = holder(harness);
    for id in harness.voters().chain([holder]) {
        let ppm = if id == holder { -999 } else { 999 };
        harness.world.machines[id].host.change_clocks(|clocks, now| clocks.set_rates(now, ppm, ppm));
    }
    let voters: Vec<usize> = harness.voters().collect();
    harness.isolate(holder, voters, true);
    // The other client tries for the lease just after the voters have ended the holder's session.
    let other = harness.clients().find(|id| *id != holder).unwrap_or(holder);
    let (ttl, delay) = (harness.setup.ttl.as_nanos() as WorldTime, harness.world.draw(0, 60) * MS);
    harness.run_for(ttl - ttl / 1_000 - 300 * MS);
    harness.world.machines[other].hold(true);
    harness.run_for(300 * MS + delay);
    harness.world.machines[other].hold(false);
    harness.run_for(SECOND);
}

/// R1: the holder's machine sleeps, and only its boot clock knows.
fn holder_sleeps(harness: &mut Harness) {
    for _ in 0..2 {
        let holder = holder(harness);
        harness.world.machines[holder].sleep(harness.world.now, true);
        wait_for_next_holder(harness, holder);
        harness.end_faults();
        harness.run_for(SECOND);
    }
}

/// R2: a new leader has the end of a session in its log, and receives a renewal before that is applied.
fn end_in_log(harness: &mut Harness) {
    for _ in 0..4 {
        let (old_leader, holder) = (leader(harness), holder(harness));
        let voters: Vec<usize> = harness.voters().collect();
        harness.isolate(holder, voters.clone(), true);
        // The holder's requests are written by then.
        harness.run_for(300 * MS);
        let last = harness.last_index(old_leader);
        harness.step_until(3 * SECOND, |harness| harness.last_index(old_leader) > last);
        // The others write the entry, but their acknowledgements are lost.
        for voter in voters.iter().filter(|id| **id != old_leader) {
            harness.cut(*voter, old_leader, true);
        }
        harness.run_for(10 * MS);
        harness.crash(old_leader, false);
        harness.isolate(holder, voters.clone(), false);
        harness.step_until(3 * SECOND, |harness| harness.elected().is_some());
        // Nothing is committed while the only other voter does not write.
        let (elected, until) = (harness.elected(), harness.world.now + 600 * MS);
        for voter in voters.into_iter().filter(|id| Some(*id) != elected) {
            harness.world.machines[voter].host.stall_disk(until);
        }
        harness.run_for(SECOND);
        harness.end_faults();
        harness.run_for(SECOND);
    }
}

/// R2: the leader is cut off from the other voters, and not from the holder.
fn deposed(harness: &mut Harness) {
    for _ in 0..2 {
        let (leader, holder) = (leader(harness), holder(harness));
        let others: Vec<usize> = harness.voters().chain(harness.clients()).filter(|id| *id != holder).collect();
        harness.isolate(leader, others, true);
        // The holder knows no other voter.
        let rest: Vec<usize> = harness.voters().filter(|id| *id != leader).collect();
        harness.isolate(holder, rest, true);
        wait_for_next_holder(harness, holder);
        harness.run_for(500 * MS);
        harness.end_faults();
        harness.run_for(SECOND);
    }
}

pub(super) fn transfer_leadership(harness: &mut Harness, id: usize) {
    let Some(node) = harness.replica(id).map(|replica| replica.node()) else { return };
    harness.submit(OperatorRequest::Rpc(RpcRequest::Members(MemberChange::Transfer(Some(node)))));
    harness.poll_until(5 * SECOND, |harness| harness.leader() == Some(id));
}

/// R4: a leader leads again after another node's term, in which the holder renewed.
fn there_and_back(harness: &mut Harness) {
    let first = leader(harness);
    let second = (first + 1) % harness.setup.voters;
    for _ in 0..3 {
        transfer_leadership(harness, second);
        let term_length = harness.world.draw(1_200, 2_500) * MS;
        harness.run_for(term_length);
        transfer_leadership(harness, first);
        harness.run_for(2 * SECOND);
    }
}

/// R4: the leader dies, and the holder is cut off from that moment on.
fn both_die(harness: &mut Harness) {
    for _ in 0..4 {
        let (leader, holder) = (leader(harness), holder(harness));
        let wait = harness.world.draw(0, 300) * MS;
        harness.run_for(wait);
        let voters: Vec<usize> = harness.voters().collect();
        harness.isolate(holder, voters, true);
        harness.crash(leader, true);
        wait_for_next_holder(harness, holder);
        harness.end_faults();
        harness.run_for(SECOND);
    }
}

/// R4: a holder that opened its session in this term is cut off before its first renewal.
fn new_holder_cut(harness: &mut Harness) {
    for _ in 0..3 {
        // An elected leader, which has its voters' acknowledgement times for the previous one.
        let old_leader = leader(harness);
        harness.crash(old_leader, true);
        harness.boot_after(old_leader, 500 * MS);
        leader(harness);
        let (first, other) = (harness.clients().start, harness.clients().start + 1);
        harness.crash(first, false);
        harness.crash(other, false);
        harness.run_for(2_500 * MS);
        harness.boot(first);
        holder(harness);
        let voters: Vec<usize> = harness.voters().collect();
        harness.isolate(first, voters, true);
        harness.boot(other);
        wait_for_next_holder(harness, first);
        harness.end_faults();
        harness.run_for(500 * MS);
    }
}

/// R4: there is no leader for longer than a TTL. Live clients keep their sessions.
fn no_leader(harness: &mut Harness) {
    for _ in 0..3 {
        holder(harness);
        harness.checker.keep_sessions(true);
        let old_leader = leader(harness);
        harness.crash(old_leader, true);
        for voter in harness.voters() {
            let others: Vec<usize> = harness.voters().collect();
            harness.isolate(voter, others, true);
        }
        let time = harness.world.draw(1_100, 2_500) * MS;
        harness.run_for(time);
        // The old leader stays down, because after a restart it would not know its last acknowledgement times.
        let others: Vec<usize> = harness.voters().filter(|id| *id != old_leader).collect();
        harness.isolate(others[0], [others[1]], false);
        leader(harness);
        harness.run_for(2 * SECOND);
        harness.checker.keep_sessions(false);
        harness.end_faults();
        harness.run_for(SECOND);
    }
}

/// R5: the holder's renewals arrive again while the end of its session is being written.
fn slow_end(harness: &mut Harness) {
    for _ in 0..4 {
        let holder = holder(harness);
        let voters: Vec<usize> = harness.voters().collect();
        harness.isolate(holder, voters.clone(), true);
        harness.run_for(900 * MS);
        let until = harness.world.now + 900 * MS;
        for voter in voters.clone() {
            harness.world.machines[voter].host.stall_disk(until);
        }
        let cut_for = harness.world.draw(150, 400) * MS;
        harness.run_for(cut_for);
        harness.isolate(holder, voters, false);
        // Its renewals arrive concurrently with the end of its session. Then it is cut off.
        harness.run_for(500 * MS);
        wait_for_next_holder(harness, holder);
        harness.end_faults();
        harness.run_for(500 * MS);
    }
}

/// R6: the only voter stalls for longer than a TTL. No session may expire because of that.
fn sole_voter_stalls(harness: &mut Harness) {
    holder(harness);
    harness.checker.keep_sessions(true);
    for _ in 0..3 {
        harness.world.machines[0].hold(true);
        let time = harness.world.draw(1_100, 3_000) * MS;
        harness.run_for(time);
        harness.world.machines[0].hold(false);
        harness.run_for(2 * SECOND);
    }
    harness.checker.keep_sessions(false);
}

/// R7: effects arrive after the next holder's.
fn late_effects(harness: &mut Harness) {
    harness.run_for(15 * SECOND);
}

/// R7: what the holder asked the cluster to write arrives after the next holder has the lease.
fn late_writes(harness: &mut Harness) {
    for _ in 0..5 {
        let holder = holder(harness);
        for voter in harness.voters() {
            harness.cut(holder, voter, true);
        }
        wait_for_next_holder(harness, holder);
        let time = harness.world.draw(300, 1_500) * MS;
        harness.run_for(time);
        harness.end_faults();
        harness.run_for(SECOND);
    }
}

/// Reads: a leader that is cut off from the others, and asked by one of the programs.
fn stale_reads(harness: &mut Harness) {
    for _ in 0..3 {
        let leader = leader(harness);
        let reader = harness.clients().start;
        let others: Vec<usize> = (0..harness.ops()).filter(|id| *id != reader).collect();
        harness.isolate(leader, others, true);
        let rest: Vec<usize> = harness.voters().filter(|id| *id != leader).collect();
        harness.isolate(reader, rest, true);
        harness.run_for(5 * SECOND);
        harness.end_faults();
        harness.run_for(SECOND);
    }
}

/// Retries: responses are lost with the leader, and the next one's wall clock is hours ahead or behind.
fn wall_clocks(harness: &mut Harness) {
    for _ in 0..4 {
        let old_leader = leader(harness);
        for voter in harness.voters() {
            let offset = (harness.world.draw(3_600, 3 * 3_600) * SECOND) as i64;
            let ahead = harness.world.draw(0, 2) > 0;
            let host = &harness.world.machines[voter].host;
            host.change_clocks(|clocks, now| clocks.step_wall(now, if ahead { offset } else { -offset }));
        }
        let pairs: Vec<_> =
            harness.voters().flat_map(|voter| harness.clients().map(move |client| (voter, client))).collect();
        for (voter, client) in &pairs {
            harness.cut(*voter, *client, true);
        }
        // Requests take effect, but their responses are lost.
        let time = harness.world.draw(100, 400) * MS;
        harness.run_for(time);
        harness.crash(old_leader, true);
        harness.boot_after(old_leader, 3 * SECOND);
        // Until the waiting clients retry at another node.
        harness.run_for(1_300 * MS);
        for (voter, client) in &pairs {
            harness.cut(*voter, *client, false);
        }
        harness.run_for(4 * SECOND);
    }
}

/// Writes and reads: the leader's disk stalls, and another node takes over. Requests to the old leader do not hang.
fn stalled_leader(harness: &mut Harness) {
    // Not in the middle of the last change of members.
    harness.run_for(SECOND);
    for is_isolated in [false, true, false] {
        let old_leader = leader(harness);
        let voters: Vec<usize> = harness.voters().collect();
        if is_isolated {
            harness.isolate(old_leader, voters, true);
        }
        let until = harness.world.now + 30 * SECOND;
        harness.world.machines[old_leader].host.stall_disk(until);
        let responses = harness.checker.counted("answers of one voter");
        let writes = harness.checker.counted("writes through one voter");
        let command = Command::OpenSession { name: "ops".into(), ttl_ms: 60_000 };
        let reads = harness.checker.counted("answers to who reads through one voter");
        let sent = harness.world.now;
        harness.submit(OperatorRequest::WriteAt(old_leader, command));
        // Its disk is stalled on that write when the next requests arrive.
        harness.run_for(100 * MS);
        harness.submit(OperatorRequest::ReadAt(old_leader));
        harness.until("another one leads", 10 * SECOND, |harness| {
            harness.leader().is_some_and(|leader| leader != old_leader)
        });
        // The slowest elections end just after the old leader has stopped waiting.
        let gave_up = harness.checker.counted("answers of one voter") > responses && harness.world.now > sent + SECOND;
        // The old leader may start its check of the quorum only now, and waits a second for the result.
        harness.until("requests to the old leader get a response", SECOND + 250 * MS, |harness| {
            harness.checker.counted("answers of one voter") > responses
        });
        // Unless it is isolated, it learns of the new leader and forwards the write.
        if !is_isolated && !gave_up && harness.checker.counted("writes through one voter") == writes {
            harness.checker.violated(harness.world.now, "the old leader knows who leads, and did not ask");
        }
        // Without its disk it cannot serve a linearizable read. It refuses, so that the client tries other nodes.
        if !is_isolated {
            harness.until("reads through the old leader get a response", SECOND, |harness| {
                harness.checker.counted("answers to who reads through one voter") > reads
            });
        }
        harness.end_faults();
        harness.run_for(2 * SECOND);
    }
}
