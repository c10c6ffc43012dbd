//! Two data centres and a witness, in the liveness mode. Each pair of sites has a delay of its own.
//!
//! Site a has `n0`, `m0` and the operator. Site b has `n1`, `m1` and the member `m3`. The witness `n2` is with `m2`.

use std::time::Duration;

use leaseward_raft::net::wire::{MemberChange, RpcRequest};
use leaseward_state::Command;
use leaseward_state::command::OpenMachine;
use leaseward_state::machine::MachineProfile;
use leaseward_state::rules::SafetyRule;
use leaseward_state::session::Incarnation;
use leaseward_test_support::tolerated::{SLOW_LINK_KILOBITS, SLOW_LINK_QUEUE, TTL_LONG};

use super::liveness::{MEMBER, cold_boot, define, on, site};
use super::{Scenario, Setup, machines};
use crate::clocks::{MS, SECOND, WorldTime};
use crate::harness::{Harness, OperatorRequest};
use crate::mutant::Mutant;
use crate::net::Link;
use crate::voter::{Backend, WITNESS};
use crate::workload::liveness::VOTERS;
use crate::workload::transfers::{BATCH_BYTES, BATCHES};
use crate::workload::{Workload, name};

const A: usize = 0;
const B: usize = 1;

const SERVERS: usize = 3;

/// The time within which every server runs again: a TTL, an election, and a few commits at a distance.
const BOUND: WorldTime = 40 * SECOND;

fn sites() -> Setup {
    let workloads = &[Workload::Liveness, Workload::Transfers];
    Setup { ttl: TTL_LONG, backend: Backend::RaftWithWitness, servers: SERVERS, workloads, ..site() }
}

macro_rules! staged {
    ($($constant:ident = $name:literal, $script:ident, $rule:ident;)*) => {$(
        pub(super) const $constant: Scenario =
            Scenario { name: $name, setup: sites, script: $script, detects: &[Mutant::Capability(SafetyRule::$rule)] };
    )*};
}

pub(super) const RANDOM: Scenario = Scenario { name: "sites", setup: sites, script: random, detects: &[] };

staged! {
    BROKEN_LINK = "broken-link", broken_link, DistantNode;
    BULK_TRANSFER = "bulk-transfer", bulk_transfer, BulkYields;
    DISTANT_TRANSFER = "distant-transfer", distant_transfer, VoteDefers;
    WITNESS_LEADS = "witness-leads", witness_leads, WitnessHandover;
}

pub(super) const DISTANT_RESTART: Scenario =
    Scenario { name: "distant-restart", setup: sites, script: distant_restart, detects: &[] };

pub(super) const DISTANT_LONG_LOG: Scenario = Scenario {
    name: "distant-long-log",
    setup: || Setup { backend: Backend::RaftWithLongLog, ..sites() },
    script: distant_long_log,
    detects: &[Mutant::Capability(SafetyRule::QuickSearch)],
};

pub(super) const WITNESS_VOTE: Scenario = Scenario {
    name: "witness-vote",
    setup: || Setup { voters: 5, ttl: Duration::from_secs(3), backend: Backend::RaftWithWitness, ..machines() },
    script: witness_vote,
    detects: &[Mutant::Capability(SafetyRule::SpreadVotes)],
};

fn hosts_at(harness: &Harness, site: usize) -> Vec<usize> {
    let further = [Some(harness.ops()), Some(MEMBER), None][site];
    [site, site + VOTERS].into_iter().chain(further).collect()
}

/// Changes both directions between all hosts of two sites.
fn between(harness: &Harness, first: usize, second: usize, change: impl Fn(&mut Link)) {
    for from in hosts_at(harness, first) {
        for to in hosts_at(harness, second) {
            harness.world.net.link(from, to, &change);
            harness.world.net.link(to, from, &change);
        }
    }
}

fn set_round_trip(link: &mut Link, millis: u64) {
    link.delay = (millis * MS * 9 / 20, millis * MS / 2);
}

/// Makes a link slow, with a router that queues packets for long, or fast again.
pub(super) fn set_slow(link: &mut Link, is_slow: bool) {
    link.bytes_per_ms = is_slow.then_some(u64::from(SLOW_LINK_KILOBITS) / 8);
    link.queue = is_slow.then_some(SLOW_LINK_QUEUE.as_nanos() as WorldTime);
}

/// Sets the round trips in milliseconds between a and b, a and the witness, and b and the witness. Starts a server on
/// each machine of the data centres, and lets `leader` lead.
fn begin(harness: &mut Harness, round_trips: [u64; 3], leader: usize) {
    set_round_trips(harness, round_trips);
    define(harness, vec![on(&[0, 1], 1), on(&[1, 0], 1), on(&[3, 0], 1)]);
    lead(harness, leader);
}

fn set_round_trips(harness: &Harness, round_trips: [u64; 3]) {
    for ((first, second), millis) in [(A, B), (A, WITNESS), (B, WITNESS)].into_iter().zip(round_trips) {
        between(harness, first, second, |link| set_round_trip(link, millis));
    }
    harness.world.log(&format!("the round trips are {round_trips:?} ms"));
}

fn lead(harness: &mut Harness, leader: usize) {
    let to = harness.replica(leader).map(|replica| replica.node());
    harness.submit(OperatorRequest::Rpc(RpcRequest::Members(MemberChange::Transfer(to))));
    harness.until("the leadership is transferred", 10 * SECOND, |harness| harness.leader() == Some(leader));
}

/// Lets time pass, and fails as soon as a server would begin to stop.
fn keep_running(harness: &mut Harness, time: WorldTime) {
    let stop_reason = |harness: &Harness| harness.checker.stop_reason(SERVERS, 0, TTL_LONG);
    harness.step_until(time, |harness| stop_reason(harness).is_some());
    if let Some(reason) = stop_reason(harness) {
        harness.checker.violated(harness.world.now, &reason);
    }
}

fn random(harness: &mut Harness) {
    let round_trips = [(); 3].map(|()| 400 >> harness.world.draw(0, 6)).map(|most| harness.world.draw(most / 2, most));
    let [leader, site, fault] = [1, 2, 4].map(|most| harness.world.draw(0, most) as usize);
    begin(harness, round_trips, leader);

    // In half of the runs, a site sends content over its slow links throughout.
    if harness.world.draw(0, 1) == 0 {
        (0..VOTERS)
            .filter(|other| *other != leader)
            .for_each(|other| between(harness, leader, other, |it| set_slow(it, true)));
        harness.checker.site(|it| it.sender = Some(leader));
    }
    let calm = harness.world.draw(5_000, 8_000) * MS;
    keep_running(harness, calm);

    // One fault that never ends.
    let all: Vec<_> = (0..harness.ops()).collect();
    harness.world.log(&format!("fault {fault} at site {site}"));
    match fault {
        0 | 1 => {
            between(harness, site, (site + 1) % VOTERS, |link| link.cut = true);
            keep_running(harness, 15 * SECOND);
        }
        2 => {
            harness.crash(leader, true);
            keep_running(harness, 15 * SECOND);
        }
        3 => hosts_at(harness, site).into_iter().filter(|id| all.contains(id)).for_each(|id| harness.lose(id)),
        _ => cold_boot(harness, &all),
    }

    let faults_changed = harness.world.now;
    harness.check_always_one(BOUND);
    harness.check_survivable(faults_changed, site, BOUND);
}

/// The link between the data centres breaks. Site b's own voter is useless, and far nearer than the witness.
fn broken_link(harness: &mut Harness) {
    begin(harness, [10, 300, 400], A);
    between(harness, A, B, |link| link.cut = true);
    keep_running(harness, 15 * SECOND);
}

/// The leader sends content over a slow link. It must use most of the link, and leave the queue short.
fn bulk_transfer(harness: &mut Harness) {
    const SECONDS: u64 = 20;
    begin(harness, [30; 3], A);
    [B, WITNESS].into_iter().for_each(|other| between(harness, A, other, |link| set_slow(link, true)));
    harness.checker.site(|site| site.sender = Some(A));
    for _ in 0..SECONDS * 20 {
        keep_running(harness, 50 * MS);
        let backlog = harness.world.net.backlog(A, B, harness.world.now);
        if backlog > 400 * MS {
            return harness
                .checker
                .violated(harness.world.now, &format!("a renewal would queue for {} ms", backlog / MS));
        }
    }
    let possible = 2 * (SECONDS * u64::from(SLOW_LINK_KILOBITS) * 125 / BATCH_BYTES as u64);
    // Only whole batches count, and the last one may be about to arrive.
    harness.until("the transfers use their links", 2 * SECOND, |harness| harness.checker.counted(BATCHES) >= possible);
}

/// Voters 400 ms apart boot together, with a member that is 700 ms from all of them.
fn distant_restart(harness: &mut Harness) {
    begin(harness, [400; 3], A);
    let all: Vec<_> = (0..harness.ops()).collect();
    for (from, to) in harness.voters().flat_map(|voter| [(voter, MEMBER), (MEMBER, voter)]) {
        harness.world.net.link(from, to, |link| set_round_trip(link, 700));
    }
    all.iter().for_each(|id| harness.crash(*id, true));
    all.iter().for_each(|id| harness.boot(*id));
    harness.until("there is a leader", 12 * SECOND, |harness| harness.leader().is_some());
    harness.check_always_one(BOUND);

    // The leader stays, and knows that it has its quorum.
    harness.until("a data centre leads", BOUND, |harness| harness.leader().is_some_and(|id| id != WITNESS));
    let leader = harness.leader();
    for _ in 0..50 {
        keep_running(harness, 200 * MS);
        let age = leader.and_then(|id| harness.replica(id)?.state_age());
        if harness.leader() != leader || age.is_none_or(|age| age > Duration::from_secs(1)) {
            return harness.checker.violated(harness.world.now, &format!("the leader's last quorum was {age:?} ago"));
        }
    }
}

/// The leadership goes to a distant voter and back. The two near voters could elect one of themselves far sooner.
fn distant_transfer(harness: &mut Harness) {
    begin(harness, [400, 10, 400], A);
    for target in [B, A, B] {
        keep_running(harness, 2 * SECOND);
        let term = |harness: &Harness| harness.replica(target).map(|replica| replica.status().term);
        let before = term(harness);
        // The target stores its victory before it sends anything, so the near voters hear nothing for an election timeout.
        harness.world.machines[target].host.slow_disk(Duration::from_millis(250));
        lead(harness, target);
        harness.world.machines[target].host.slow_disk(Duration::from_millis(1));
        harness.until("the transfer takes one election", 0, |harness| term(harness) == before.map(|term| term + 1));
    }
}

/// A voter with a long log is elected, and needs a distant voter that lacks the last entry. The length must not delay its
/// first renewal.
fn distant_long_log(harness: &mut Harness) {
    const ROUND_TRIP_MS: u64 = 400;
    begin(harness, [1; 3], A);
    let write = Command::RemoveMachine { machine: name("unknown") };
    harness.submit(OperatorRequest::Burst(A, write.clone(), 1_500));
    keep_running(harness, 4 * SECOND);
    set_round_trips(harness, [10, 10, ROUND_TRIP_MS]);
    keep_running(harness, 2 * SECOND);

    harness.isolate(A, [WITNESS], true);
    harness.submit(OperatorRequest::WriteAt(A, write));
    harness.until("the witness is behind", SECOND, |harness| harness.last_index(B) > harness.last_index(WITNESS));
    harness.crash(A, true);
    harness.until("the distant voter is elected", 10 * SECOND, |harness| harness.elected() == Some(B));
    // One round trip for the conflict, one for its first entry, and one to spare.
    harness.until("it renews sessions", 3 * ROUND_TRIP_MS * MS, |harness| harness.leader() == Some(B));
    keep_running(harness, 2 * SECOND);
}

/// The witness keeps the leadership only while the data centres cannot reach each other.
fn witness_leads(harness: &mut Harness) {
    begin(harness, [10, 100, 100], WITNESS);
    between(harness, A, B, |link| link.cut = true);
    keep_running(harness, 12 * SECOND);
    harness.until("the witness still leads", 0, |harness| harness.leader() == Some(WITNESS));

    between(harness, A, B, |link| link.cut = false);
    keep_running(harness, 12 * SECOND);
    harness.until("a data centre leads", 0, |harness| harness.leader().is_some_and(|id| id != WITNESS));
}

/// Site a has three nodes, and site b one. After the witness has been away, the cluster survives the loss of site a.
fn witness_vote(harness: &mut Harness) {
    let site_a = [0, 3, 4];
    for (node, zone) in site_a.map(|node| (node, "a")).into_iter().chain([(B, "b")]) {
        let labels = [("zone".to_owned(), zone.to_owned())].into();
        harness.submit(OperatorRequest::Write(Command::OpenMachine(OpenMachine {
            machine: name(&format!("n{node}")),
            incarnation: Incarnation { boot_id: "boot".into(), instance: 1 },
            profile: MachineProfile { labels, capacity: Some(0), ..MachineProfile::default() },
            swept: false,
            ttl_ms: 1_000,
        })));
    }
    let voters = |harness: &Harness| {
        let membership = harness.replica(harness.leader()?)?.status().membership;
        let [voters] = &membership.voters[..] else { return None };
        Some(Vec::from_iter(voters.iter().map(|id| membership.nodes[id].name.clone())))
    };
    let is_spread = |harness: &mut Harness| {
        voters(harness)
            .is_some_and(|names| names.len() == 3 && ["n1", "n2"].iter().all(|it| names.contains(&(*it).into())))
    };
    harness.until("each site has one vote", 10 * SECOND, is_spread);

    harness.crash(WITNESS, false);
    harness
        .until("a standby votes", 20 * SECOND, |harness| voters(harness).is_some_and(|it| !it.contains(&"n2".into())));
    harness.boot(WITNESS);
    harness.until("the witness votes again", 30 * SECOND, is_spread);

    harness.run_for(SECOND);
    let first_agent = harness.agents().start;
    site_a.into_iter().chain([first_agent]).for_each(|id| harness.crash(id, true));
    harness.until("the server runs at site b", 20 * SECOND, |harness| {
        harness.leader().is_some() && harness.checker.host_of(harness.world.now, "s0") == Some(first_agent + 1)
    });
}
