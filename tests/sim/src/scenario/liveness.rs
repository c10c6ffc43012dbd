//! The liveness mode: some faults never end, and no operator acts. `harness/liveness.rs` checks the invariants.
//!
//! `liveness` draws the servers and the faults at random. Each other scenario stages one way to leave a server down.

use leaseward::ServerName;
use leaseward_http::model::ServerFile;
use leaseward_raft::rules::Rule;
use leaseward_state::Command;
use leaseward_state::rules::SafetyRule;
use leaseward_state::server::{Hook, HookStep, Mount, ServerSpec};
use leaseward_state::standby::StandbyCheck;

use super::{Scenario, Setup, machines};
use crate::chaos::Chaos;
use crate::clocks::{MS, SECOND, WorldTime};
use crate::harness::{Harness, OperatorRequest};
use crate::mutant::Mutant;
use crate::workload::liveness::VOTERS;
use crate::workload::{Workload, name};

/// The bound after random faults. It covers the brake, a group's first retry elsewhere, and a hook of a lost leader.
const BOUND: WorldTime = 150 * SECOND;

/// The bound in a staged scenario.
const STAGED_BOUND: WorldTime = 20 * SECOND;

const HOOK_TIMEOUT_MS: u64 = 8_000;

const SERVERS: usize = 6;

/// The host of the machine that has no voter.
pub(super) const MEMBER: usize = 2 * VOTERS;

pub(super) fn site() -> Setup {
    Setup { voters: VOTERS, agents: VOTERS + 1, servers: SERVERS, workloads: &[Workload::Liveness], ..machines() }
}

macro_rules! staged {
    ($($constant:ident = $name:literal, $script:ident, $rule:ident;)*) => {$(
        pub(super) const $constant: Scenario =
            Scenario { name: $name, setup: site, script: $script, detects: &[Mutant::Capability(SafetyRule::$rule)] };
    )*};
}

pub(super) const RANDOM: Scenario = Scenario { name: "liveness", setup: site, script: random, detects: &[] };

pub(super) const STALLED_FENCER: Scenario = Scenario {
    name: "stalled-fencer",
    setup: site,
    script: stalled_fencer,
    detects: &[Mutant::Lease(Rule::Successor)],
};

pub(super) const STALLED_VOTER: Scenario =
    Scenario { name: "stalled-voter", setup: site, script: stalled_voter, detects: &[] };

staged! {
    POWER_CUT = "power-cut", power_cut, FenceReturn;
    ORPHANED_HOOK = "orphaned-hook", orphaned_hook, FenceRun;
    LATE_DISK = "late-disk", late_disk, Retry;
    BUSY_MOUNT = "busy-mount", busy_mount, HeldMount;
    WAITING_DEPENDENT = "waiting-dependent", waiting_dependent, WaitingReservation;
    FULL_MACHINES = "full-machines", full_machines, MakeRoom;
    STUCK_VOTER = "stuck-voter", stuck_voter, VoterBehind;
    VOTERS_APART = "voters-apart", voters_apart, VoterLinks;
    PREFERENCE = "preference", preference, Preference;
}

/// The spec of server `sI`. Other servers and the machines are given by their numbers.
#[derive(Debug, Default)]
pub(super) struct Definition {
    candidates: Vec<usize>,
    weight: u32,
    apart_from: Option<usize>,
    with: Option<usize>,
    after: Option<usize>,
    /// It mounts a shared disk, and fails over only after a proof of death or its fence hook.
    has_disk: bool,
    has_preference: bool,
    /// The rest of its spec, as a user writes it. It attaches a disk or a resource, and `has_disk` is ignored.
    written: Option<String>,
}

impl Definition {
    pub(super) fn attaching(self, written: String) -> Self {
        Self { written: Some(written), has_disk: false, ..self }
    }

    /// Makes it a dependent in the group of another server.
    pub(super) fn on_top_of(self, other: usize) -> Self {
        Self { with: Some(other), after: Some(other), ..self }
    }
}

pub(super) fn on(candidates: &[usize], weight: u32) -> Definition {
    Definition { candidates: candidates.to_vec(), weight, ..Definition::default() }
}

pub(super) fn with_disk(candidates: &[usize]) -> Definition {
    Definition { has_disk: true, ..on(candidates, 1) }
}

fn server(number: usize) -> ServerName {
    name(&format!("s{number}"))
}

/// Defines servers in a cluster without faults, and waits until those run that can.
pub(super) fn define(harness: &mut Harness, definitions: Vec<Definition>) {
    let (all, count) = (0..harness.world.machines.len(), definitions.len());
    harness.checker.site(|site| (site.repaired, site.hook_time) = (all.collect(), SECOND));
    for (number, it) in definitions.into_iter().enumerate() {
        let (own, with, after) = (server(number), it.with.map(server), it.after.map(server));
        harness.world.log(&format!("{own} is {it:?}"));
        harness.checker.relate(&own, with.as_ref(), after.as_ref());
        let read = |text: &String| ServerFile::from_toml(text).and_then(|file| file.to_spec()).expect("a valid spec");
        let spec = it.written.as_ref().map_or_else(|| ServerSpec::new(["true"]), read);
        let mut spec = ServerSpec { with, after: Vec::from_iter(after), ..spec };
        spec.candidates = it.candidates.iter().map(|machine| name(&format!("m{machine}"))).collect();
        (spec.weight, spec.apart_from) = (it.weight, Vec::from_iter(it.apart_from.map(server)));
        if it.has_disk {
            let (device, at) = (format!("/dev/{own}"), format!("/{own}"));
            spec.mounts.push(Mount { device, at, fs_type: "ext4".into(), options: Vec::new() });
            spec.hooks.insert(HookStep::Fence, Hook::new(vec!["/fence".into()], HOOK_TIMEOUT_MS));
        }
        if it.has_disk || it.written.is_some() {
            harness.checker.site(|site| site.disk_servers.insert(own.clone()));
        }

        let command = vec!["/check".into()];
        let check = StandbyCheck { command, user: None, interval_ms: 100, timeout_ms: 100, rise: 1, fall: 1 };
        spec.preference_check = it.has_preference.then_some(check);
        let put = Command::PutServer { server: own, spec: Box::new(spec), if_version: None };
        harness.submit(OperatorRequest::Write(put));
    }
    harness.until("the servers are defined", 10 * SECOND, |harness| {
        harness.leader_state().is_some_and(|state| state.servers().count() == count)
    });
    harness.check_always_one(STAGED_BOUND);
}

fn one_in(harness: &mut Harness, chances: u64) -> bool {
    harness.world.draw(1, chances) == 1
}

pub(super) fn pick(harness: &mut Harness, count: usize) -> usize {
    harness.world.draw(0, count as u64 - 1) as usize
}

pub(super) fn random_definitions(harness: &mut Harness) -> Vec<Definition> {
    let mut definitions: Vec<Definition> = Vec::new();
    for number in 0..SERVERS {
        let mut earlier = |chances| (number > 0 && one_in(harness, chances)).then(|| pick(harness, number));
        let (with, after, apart_from) = (earlier(4), earlier(3), earlier(3));

        // The first member of a group has its rules, so that no spec contradicts another.
        let left_out = pick(harness, 2 * (VOTERS + 1));
        let mut candidates: Vec<_> = (0..=VOTERS).filter(|machine| *machine != left_out && with.is_none()).collect();
        let first = pick(harness, candidates.len().max(1));
        candidates.rotate_left(first);
        definitions.push(Definition {
            candidates,
            weight: if with.is_none() && one_in(harness, 3) { 2 } else { 1 },
            apart_from: apart_from.filter(|_| with.is_none()),
            with,
            after,
            has_disk: one_in(harness, 3),
            ..Definition::default()
        });
    }
    definitions
}

fn random(harness: &mut Harness) {
    let definitions = random_definitions(harness);
    run_random_faults(harness, definitions);
}

pub(super) fn run_random_faults(harness: &mut Harness, definitions: Vec<Definition>) {
    define(harness, definitions);

    // First the faults that also test safety, while other programs use some mounts.
    let busy = harness.agents().filter(|_| one_in(harness, 5)).collect();
    let (hook_time, pace) = (harness.world.draw(200, 3_000) * MS, harness.world.draw(300, 2_000) * MS);
    harness.checker.site(|site| (site.busy, site.hook_time, site.repaired) = (busy, hook_time, [].into()));
    Chaos::new(pace).without_voter_changes().run(harness, 8 * SECOND);

    // A quorum and some machines are repaired. The rest stays broken.
    let repaired = break_for_good(harness);
    harness.world.log(&format!("only these hosts are repaired: {repaired:?}"));
    if one_in(harness, 2) {
        cold_boot(harness, &repaired);
    }
    let faults_changed = harness.world.now;
    harness.checker.site(|site| (site.repaired, site.known_since) = (repaired.into_iter().collect(), [].into()));

    // Some disks come late, and some never.
    harness.run_for(harness.checker.site(|site| if site.without_disks.is_empty() { 0 } else { 5 * SECOND }));
    let never: Vec<_> = harness.agents().filter(|_| one_in(harness, 6)).collect();
    harness.checker.site(|site| site.without_disks.retain(|id| never.contains(id)));

    harness.check_always_one(BOUND);
    let voter = pick(harness, VOTERS);
    let voter = harness.leader().filter(|_| one_in(harness, 2)).unwrap_or(voter);
    harness.check_survivable(faults_changed, voter, BOUND);
}

/// Gives at most one voter and the machine without a voter a lasting fault. Repairs and returns the other hosts.
fn break_for_good(harness: &mut Harness) -> Vec<usize> {
    let (all, voter, fault) = (0..harness.world.machines.len(), pick(harness, VOTERS), pick(harness, 8));
    let mut lost = if fault < 3 { harness.whole_host(voter) } else { Vec::new() };
    lost.extend(one_in(harness, 3).then_some(MEMBER));
    let repaired: Vec<_> = all.clone().filter(|id| !lost.contains(id)).collect();
    harness.repair(&repaired);

    // A lost host keeps the faults that it has, and gets one that takes it out of the cluster.
    for &id in &lost {
        match if id == MEMBER { pick(harness, 3) } else { fault } {
            0 => harness.crash(id, true),
            1 => harness.world.machines[id].hold(true),
            _ => {}
        }
        harness.isolate(id, all.clone(), true);
        if one_in(harness, 4) {
            harness.checker.site(|site| site.broken_switches.insert(id));
        }
    }
    match fault {
        3 => harness.isolate(voter, [(voter + 1) % VOTERS], true),
        4 => harness.world.machines[voter].host.stall_disk(WorldTime::MAX),
        _ => {}
    }
    repaired
}

/// Cuts the power of these hosts. They boot in any order, and their networks and disks may come later still.
pub(super) fn cold_boot(harness: &mut Harness, hosts: &[usize]) {
    harness.checker.count("cold boots");
    let mut order: Vec<_> = harness.agents().filter(|id| hosts.contains(id)).collect();
    order.iter().for_each(|id| harness.power_off(*id));
    let late = order.iter().copied().filter(|_| one_in(harness, 2)).collect();
    harness.checker.site(|site| site.without_disks = late);

    while !order.is_empty() {
        let next = pick(harness, order.len());
        let host = harness.whole_host(order.swap_remove(next));
        let others: Vec<_> = hosts.iter().copied().filter(|id| !host.contains(id)).collect();
        let is_offline = one_in(harness, 4);
        for &id in &host {
            harness.isolate(id, others.iter().copied().filter(|_| is_offline), true);
            harness.boot(id);
        }
        let pause = harness.world.draw(0, 2_000) * MS;
        harness.run_for(pause);
        host.iter().for_each(|id| harness.isolate(*id, others.iter().copied().filter(|_| is_offline), false));
    }
}

pub(super) fn runs_on(harness: &Harness, number: usize) -> Option<usize> {
    Some(harness.checker.host_of(harness.world.now, server(number).as_str())? - VOTERS)
}

pub(super) fn until_status_has(harness: &mut Harness, kind: &str, text: &str) {
    harness.until(&format!("status has {kind} with `{text}`"), STAGED_BOUND, |harness| {
        harness
            .status()
            .is_some_and(|status| status.problems.iter().any(|it| it.kind == kind && it.text.contains(text)))
    });
}

/// All hosts lose their power and boot together, while the sessions of their last boots are still open.
fn power_cut(harness: &mut Harness) {
    define(harness, vec![with_disk(&[1, 0]), with_disk(&[2, 0])]);
    let hosts = harness.voters().chain(harness.agents());
    hosts.clone().for_each(|id| harness.crash(id, true));
    hosts.for_each(|id| harness.boot(id));
    harness.check_always_one(STAGED_BOUND);
}

/// Cuts the power of the machine that has no voter, and waits until a slow fence hook runs against it.
fn start_slow_hook(harness: &mut Harness) {
    define(harness, vec![with_disk(&[3])]);
    harness.checker.site(|site| site.hook_time = 6 * SECOND);
    harness.power_off(MEMBER);
    harness.until("the hook runs", 10 * SECOND, |harness| harness.checker.site(|site| !site.hooks.is_empty()));
}

/// The leader's process dies while its hook runs, and the hook's target comes back.
fn orphaned_hook(harness: &mut Harness) {
    start_slow_hook(harness);
    if let Some(leader) = harness.leader() {
        harness.crash(leader, false);
        harness.checker.site(|site| site.repaired.remove(&leader));
    }
    harness.boot(MEMBER);
    harness.check_always_one(STAGED_BOUND);
}

/// The leader's disk stalls for good while its hook runs, and the hook's target comes back.
fn stalled_fencer(harness: &mut Harness) {
    start_slow_hook(harness);
    if let Some(leader) = harness.leader() {
        harness.world.machines[leader].host.stall_disk(WorldTime::MAX);
    }
    harness.boot(MEMBER);
    harness.check_always_one(STAGED_BOUND);
}

/// The hosts boot before their disk array, which then comes back on one of them only.
fn late_disk(harness: &mut Harness) {
    define(harness, vec![with_disk(&[0, 1, 2])]);
    let agents = harness.agents();
    harness.checker.site(|site| site.without_disks = agents.clone().collect());
    agents.clone().for_each(|id| harness.crash(id, true));
    agents.for_each(|id| harness.boot(id));
    harness.until("status reports the server as failed", STAGED_BOUND, |harness| {
        harness.status().is_some_and(|status| status.problems.iter().any(|it| it.kind == "server_failed"))
    });
    harness.checker.site(|site| site.without_disks.remove(&(VOTERS + 1)));
    // That machine may have had its turn just now, and a pass over all machines takes up to 30 s.
    harness.check_always_one(35 * SECOND);
}

/// Another program uses the mount of a group, which an operator moves. Then its machine is cut off for a while.
fn busy_mount(harness: &mut Harness) {
    define(harness, vec![on(&[3, 0], 1), with_disk(&[]).on_top_of(0)]);
    harness.checker.site(|site| (site.busy, site.broken_switches) = ([MEMBER].into(), [MEMBER].into()));
    harness.move_server("m0");
    harness.until("the group stops", 5 * SECOND, |harness| runs_on(harness, 1).is_none());
    harness.check_always_one(STAGED_BOUND);

    harness.isolate(MEMBER, harness.voters(), true);
    harness.run_for(harness.setup.ttl.as_nanos() as WorldTime * 3);
    harness.isolate(MEMBER, harness.voters(), false);
    harness.check_always_one(STAGED_BOUND);
    harness.until("the mount is taken over twice", 0, |harness| harness.checker.counted("mounts taken over") >= 2);
}

/// A dependent waits for a server that has lost its only machine, in the place that a third server needs.
fn waiting_dependent(harness: &mut Harness) {
    define(harness, vec![on(&[3], 1), Definition { after: Some(0), ..on(&[2], 2) }, on(&[3, 2], 2)]);
    harness.lose(MEMBER);
    harness.check_always_one(STAGED_BOUND);
}

/// A server fits only after two others of its priority have moved.
fn full_machines(harness: &mut Harness) {
    define(harness, vec![on(&[3, 2], 2), on(&[2, 1], 2), on(&[1, 0], 2)]);
    harness.lose(MEMBER);
    harness.check_always_one(STAGED_BOUND);
}

/// A follower needs a snapshot, and cannot store it.
fn stuck_voter(harness: &mut Harness) {
    define(harness, vec![on(&[], 1)]);
    let Some(leader) = harness.leader() else { return };
    let (stuck, other) = ((leader + 1) % VOTERS, (leader + 2) % VOTERS);
    harness.isolate(stuck, harness.voters(), true);
    harness.submit(OperatorRequest::Burst(leader, Command::RemoveMachine { machine: name(&"m".repeat(50)) }, 400));
    harness.run_for(3 * SECOND);

    let snapshots = harness.world.machines[stuck].host.data().join("snapshots");
    std::fs::remove_dir_all(&snapshots)
        .and_then(|()| std::fs::write(&snapshots, ""))
        .expect("the host has the directory");
    harness.isolate(stuck, harness.voters(), false);
    harness.check_survivable(harness.world.now, other, STAGED_BOUND);
    harness.until("status gives the cause", STAGED_BOUND, |harness| {
        harness.status().is_some_and(|status| status.problems.iter().any(|it| it.text.contains("Not a directory")))
    });
}

/// A follower's disk stalls while the cluster is idle. It still responds and lacks no entry, so only its probe can tell.
fn stalled_voter(harness: &mut Harness) {
    let spare = |harness: &mut Harness| harness.status().map(|status| status.spare);
    define(harness, vec![on(&[], 1)]);
    harness.until("status counts a spare voter", STAGED_BOUND, |harness| spare(harness) == Some(1));

    let Some(leader) = harness.leader() else { return };
    harness.world.machines[(leader + 1) % VOTERS].host.stall_disk(WorldTime::MAX);
    harness.until("status counts no spare voter", STAGED_BOUND, |harness| spare(harness) == Some(0));
}

/// The two followers cannot reach each other.
fn voters_apart(harness: &mut Harness) {
    define(harness, vec![on(&[], 1)]);
    let Some(leader) = harness.leader() else { return };
    harness.isolate((leader + 1) % VOTERS, [(leader + 2) % VOTERS], true);
    harness.check_survivable(harness.world.now, leader, STAGED_BOUND);
}

/// A preference check fails on the server's machine, and then everywhere.
fn preference(harness: &mut Harness) {
    define(harness, vec![Definition { has_preference: true, ..on(&[0, 1, 2], 1) }]);
    [0, 1].into_iter().for_each(|machine| harness.checker.set_fit(VOTERS + machine, false));
    harness.until("the server runs where its check passes", 5 * SECOND, |harness| runs_on(harness, 0) == Some(2));

    let starts = harness.checker.counted("servers started");
    harness.checker.set_fit(VOTERS + 2, false);
    harness.run_for(3 * SECOND);
    harness.until("the server stays up if its check fails everywhere", 0, |harness| {
        runs_on(harness, 0) == Some(2) && harness.checker.counted("servers started") == starts
    });
}
