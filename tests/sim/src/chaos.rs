//! Random faults, drawn in sequence, each with its end.

use leaseward::{MachineName, ServerName};
use leaseward_raft::net::wire::{MemberChange, RpcRequest};
use leaseward_state::Command;

use crate::checker::Checker;
use crate::clocks::{MS, SECOND, WorldTime};
use crate::harness::{Harness, OperatorRequest};

/// The largest step of a wall clock: three hours.
const WALL_STEP_MAX: WorldTime = 3 * 3_600 * SECOND;

/// The kinds of faults, by the names under which they are counted. The gate's seeds cover all of them.
pub const FAULTS: &[&str] = &[
    "partitions",
    "one-way cuts",
    "links that flap",
    "leaders cut off from voters alone",
    "slow links",
    "narrow links",
    "streams reset",
    "kills",
    "power losses",
    "kills at a disk operation",
    "power losses at a disk operation",
    "kills at a write to the network",
    "power losses at a write to the network",
    "disks that stall",
    "disks that fail to sync",
    "full disks",
    "processes that stand still",
    "machines that sleep",
    "wall clocks that are set",
    "clocks that are far apart",
    "virtual machines that are paused",
    "leadership handed over",
    "voters that vote no more",
    "voters replaced",
    "servers moved",
    "servers restarted",
    "copies that stay",
];

/// Counts a fault.
pub fn count_fault(checker: &Checker, kind: &'static str) {
    debug_assert!(FAULTS.contains(&kind), "{kind} is missing from FAULTS");
    checker.count(kind);
}

/// What ends a fault.
enum Undo {
    Cuts(Vec<(usize, usize)>),
    Flap(Vec<(usize, usize)>, WorldTime, bool),
    Delay(Vec<(usize, usize)>),
    Hold(usize),
    Sleep(usize),
    Promote(u64),
    Full(usize),
    Pause(usize),
    Throttle(Vec<(usize, usize)>),
    Stuck(usize),
}

/// Injects random faults.
pub struct Chaos {
    /// The longest time from one fault to the next.
    pace: WorldTime,
    /// Whether clocks may violate the assumptions about them.
    breaks_clocks: bool,
    /// Whether an operator demotes and replaces voters.
    changes_voters: bool,
    /// What is to be undone, and when.
    undo: Vec<(WorldTime, Undo)>,
}

impl Chaos {
    /// Returns faults that come at this pace: the longest time from one to the next.
    #[must_use]
    pub fn new(pace: WorldTime) -> Self {
        Self { pace, breaks_clocks: false, changes_voters: true, undo: Vec::new() }
    }

    /// Returns the same with virtual machines that are paused, and clocks whose rates are far beyond what is assumed.
    #[must_use]
    pub fn with_broken_clocks(self) -> Self {
        Self { breaks_clocks: true, ..self }
    }

    /// Returns the same without the changes of voters, which an operator would have to finish.
    #[must_use]
    pub fn without_voter_changes(self) -> Self {
        Self { changes_voters: false, ..self }
    }

    /// Injects random faults into a cluster for this long.
    pub fn run(&mut self, harness: &mut Harness, time: WorldTime) {
        for id in 0..harness.world.machines.len() {
            self.skew_clocks(harness, id);
        }
        let until = harness.world.now + time;
        let mut next = harness.world.now;
        let mut previous_leader = harness.leader();
        while harness.world.now < until && harness.is_passing() {
            harness.step();
            self.undo_expired(harness);
            let leader = harness.leader();
            if previous_leader.is_some() && leader != previous_leader && harness.world.draw(0, 3) == 0 {
                // A vote is about to be written: a voter crashes or loses power around that moment.
                let voter = self.voter(harness);
                let (operations, loses_power) = (harness.world.draw(0, 6), harness.world.draw(0, 2) > 0);
                if harness.world.draw(0, 1) == 0 {
                    harness.world.machines[voter].host.die_after_operations(operations, loses_power);
                } else {
                    harness.world.machines[voter].host.die_after_writes(operations * 2, loses_power);
                }
            }
            previous_leader = leader;
            if harness.world.now >= next {
                next = harness.world.now + harness.world.draw(50, self.pace / MS) * MS;
                self.fault(harness);
            }
        }
    }

    fn voter(&self, harness: &mut Harness) -> usize {
        let voters = harness.setup.voters as u64;
        match harness.leader() {
            Some(leader) if harness.world.draw(0, 2) == 0 => leader,
            _ => harness.world.draw(0, voters - 1) as usize,
        }
    }

    fn any_host(&self, harness: &mut Harness) -> usize {
        let last = harness.ops() as u64 - 1;
        if harness.world.draw(0, 1) == 0 { self.voter(harness) } else { harness.world.draw(0, last) as usize }
    }

    fn skew_clocks(&self, harness: &mut Harness, id: usize) {
        // Within a tenth of a percent, as is assumed; or by up to five percent.
        let max = if self.breaks_clocks { 50_000 } else { 900 };
        let (raw, others) = (harness.world.draw(0, 2 * max) as i64, harness.world.draw(0, 2 * max) as i64);
        let (raw, others) = (raw - max as i64, others - max as i64);
        harness.world.machines[id].host.change_clocks(|clocks, now| clocks.set_rates(now, raw, others));
    }

    fn end(&mut self, harness: &mut Harness, low: u64, high: u64, undo: Undo) {
        let at = harness.world.now + harness.world.draw(low, high) * MS;
        self.undo.push((at, undo));
    }

    fn fault(&mut self, harness: &mut Harness) {
        match harness.world.draw(0, if self.breaks_clocks { 44 } else { 34 }) {
            0..=2 => self.partition(harness),
            3 | 4 => self.one_way(harness),
            5 => self.flap(harness),
            6 | 7 => {
                // A leader that is cut off from the others, and not from its clients.
                let voter = self.voter(harness);
                if harness.leader() == Some(voter) {
                    count_fault(&harness.checker, "leaders cut off from voters alone");
                }
                let pairs = both_directions(voter, harness.voters());
                self.cut(harness, pairs, 100, 5_000);
            }
            8 | 9 => self.slow(harness),
            10 => {
                let (first, other) = (self.any_host(harness), self.voter(harness));
                let now = harness.world.now;
                count_fault(&harness.checker, "streams reset");
                harness.world.log(&format!("streams between {first} and {other} are reset"));
                harness.world.net.reset(first, other, now);
            }
            11..=13 => {
                let (id, loses_power) = (self.voter(harness), harness.world.draw(0, 1) == 0);
                self.crash(harness, id, loses_power);
            }
            14 => {
                let voter = self.voter(harness);
                let (operations, loses_power) = (harness.world.draw(0, 40), harness.world.draw(0, 1) == 0);
                harness.world.machines[voter].host.die_after_operations(operations, loses_power);
            }
            15 | 16 => {
                let voter = self.voter(harness);
                let until = harness.world.now + harness.world.draw(50, 4_000) * MS;
                count_fault(&harness.checker, "disks that stall");
                harness.world.log(&format!("the disk of n{voter} stalls until {}", until / MS));
                harness.world.machines[voter].host.stall_disk(until);
            }
            17 => {
                let voter = self.voter(harness);
                count_fault(&harness.checker, "disks that fail to sync");
                harness.world.log(&format!("the disk of n{voter} fails to sync"));
                harness.world.machines[voter].host.disk().break_syncs(Some(5));
            }
            18 | 19 => {
                let id = self.any_host(harness);
                count_fault(&harness.checker, "processes that stand still");
                harness.world.log(&format!("{id} stalls"));
                harness.world.machines[id].hold(true);
                self.end(harness, 20, 4_000, Undo::Hold(id));
            }
            20 => {
                let id = self.any_host(harness);
                let now = harness.world.now;
                count_fault(&harness.checker, "machines that sleep");
                harness.world.log(&format!("{id} sleeps"));
                harness.world.machines[id].sleep(now, true);
                self.end(harness, 100, 5_000, Undo::Sleep(id));
            }
            21 | 22 => {
                let (low, high) = (harness.agents().start as u64, harness.ops() as u64 - 1);
                let (id, loses_power) = (harness.world.draw(low, high) as usize, harness.world.draw(0, 1) == 0);
                self.crash(harness, id, loses_power);
            }
            23 => {
                let id = self.any_host(harness);
                self.skew_clocks(harness, id);
                count_fault(&harness.checker, "wall clocks that are set");
                let offset = harness.world.draw(0, 2 * WALL_STEP_MAX) as i64 - WALL_STEP_MAX as i64;
                harness.world.machines[id].host.change_clocks(|clocks, now| clocks.step_wall(now, offset));
            }
            24 => {
                count_fault(&harness.checker, "leadership handed over");
                harness.submit(OperatorRequest::Rpc(RpcRequest::Members(MemberChange::Transfer(None))));
            }
            25 | 32 if !self.changes_voters => self.operate(harness),
            25 => self.members(harness),
            26 => {
                let voter = self.voter(harness);
                count_fault(&harness.checker, "full disks");
                harness.world.log(&format!("the disk of n{voter} is full"));
                harness.world.machines[voter].host.disk().leave_room(Some(0));
                self.end(harness, 500, 5_000, Undo::Full(voter));
            }
            27 => self.throttle(harness),
            28..=30 => self.operate(harness),
            31 => {
                let (low, high) = (harness.agents().start as u64, harness.agents().end as u64 - 1);
                let id = harness.world.draw(low, high.max(low)) as usize;
                harness.world.log(&format!("what runs on {id} is stuck"));
                harness.checker.set_stuck(id, true);
                self.end(harness, 500, 6_000, Undo::Stuck(id));
            }
            32 => self.replace(harness),
            33 | 34 => {
                let id = self.any_host(harness);
                let (writes, loses_power) = (harness.world.draw(0, 300), harness.world.draw(0, 1) == 0);
                harness.world.machines[id].host.die_after_writes(writes, loses_power);
            }
            35..=40 => {
                let id = self.any_host(harness);
                let now = harness.world.now;
                count_fault(&harness.checker, "virtual machines that are paused");
                harness.world.log(&format!("the virtual machine of {id} is paused"));
                harness.world.machines[id].pause(now, true);
                self.end(harness, 100, 6_000, Undo::Pause(id));
            }
            _ => {
                let id = self.any_host(harness);
                count_fault(&harness.checker, "clocks that are far apart");
                self.skew_clocks(harness, id);
            }
        }
    }

    fn crash(&mut self, harness: &mut Harness, id: usize, loses_power: bool) {
        count_fault(&harness.checker, if loses_power { "power losses" } else { "kills" });
        harness.crash(id, loses_power);
        let after = harness.world.draw(0, 3_000) * MS;
        harness.boot_after(id, after);
    }

    fn cut(&mut self, harness: &mut Harness, pairs: Vec<(usize, usize)>, low: u64, high: u64) {
        harness.world.log(&format!("cut: {pairs:?}"));
        for (from, to) in &pairs {
            harness.cut(*from, *to, true);
        }
        self.end(harness, low, high, Undo::Cuts(pairs));
    }

    fn partition(&mut self, harness: &mut Harness) {
        let count = harness.ops();
        let sides: Vec<bool> = (0..count).map(|_| harness.world.draw(0, 1) == 0).collect();
        let pairs = (0..count).flat_map(|from| (0..count).map(move |to| (from, to)));
        let pairs = pairs.filter(|(from, to)| sides[*from] != sides[*to]).collect();
        count_fault(&harness.checker, "partitions");
        self.cut(harness, pairs, 100, 6_000);
    }

    fn one_way(&mut self, harness: &mut Harness) {
        let id = self.any_host(harness);
        let outwards = harness.world.draw(0, 1) == 0;
        let others: Vec<usize> = harness.voters().filter(|other| *other != id).collect();
        let targets = others.into_iter().filter(|_| harness.world.draw(0, 3) > 0).collect::<Vec<_>>();
        count_fault(&harness.checker, "one-way cuts");
        let pairs = targets.into_iter().map(|other| if outwards { (id, other) } else { (other, id) }).collect();
        self.cut(harness, pairs, 100, 5_000);
    }

    fn flap(&mut self, harness: &mut Harness) {
        let (first, other) = (self.voter(harness), self.any_host(harness));
        if first != other {
            count_fault(&harness.checker, "links that flap");
            harness.world.log(&format!("the link between {first} and {other} flaps"));
            let until = harness.world.now + harness.world.draw(500, 5_000) * MS;
            self.undo.push((harness.world.now, Undo::Flap(vec![(first, other), (other, first)], until, true)));
        }
    }

    fn slow(&mut self, harness: &mut Harness) {
        let id = self.any_host(harness);
        let pairs = both_directions(id, 0..harness.ops());
        let max = harness.world.draw(20, 500) * MS;
        count_fault(&harness.checker, "slow links");
        harness.world.log(&format!("{id} is slow: up to {} ms", max / MS));
        for (from, to) in &pairs {
            harness.world.net.link(*from, *to, |link| link.delay = (MS, max));
        }
        self.end(harness, 200, 4_000, Undo::Delay(pairs));
    }

    fn throttle(&mut self, harness: &mut Harness) {
        let id = self.any_host(harness);
        let pairs = both_directions(id, 0..harness.ops());
        let bytes_per_ms = harness.world.draw(10, 2_000);
        count_fault(&harness.checker, "narrow links");
        harness.world.log(&format!("links of {id} carry {bytes_per_ms} bytes in a millisecond"));
        for (from, to) in &pairs {
            harness.world.net.link(*from, *to, |link| link.bytes_per_ms = Some(bytes_per_ms));
        }
        self.end(harness, 500, 6_000, Undo::Throttle(pairs));
    }

    fn members(&mut self, harness: &mut Harness) {
        let voter = self.voter(harness);
        if let Some(node) = harness.replica(voter).map(|replica| replica.node()) {
            count_fault(&harness.checker, "voters that vote no more");
            harness.world.log(&format!("n{voter} is to vote no more"));
            harness.submit(OperatorRequest::Rpc(RpcRequest::Members(MemberChange::Demote(node))));
            self.end(harness, 1_000, 4_000, Undo::Promote(node));
        }
    }

    /// A voter loses its disk permanently, and is replaced. One at a time, because a commit is on only two of three
    /// disks.
    fn replace(&mut self, harness: &mut Harness) {
        let (id, via) = (self.voter(harness), self.voter(harness));
        // The leader reports a membership that may be on its own disk only.
        let is_committed = harness.leader().and_then(|id| harness.replica(id)).is_some_and(|leader| {
            leader.published().borrow().applied.membership.membership == leader.status().membership
        });
        if id != via && harness.all_voters_vote() && is_committed {
            count_fault(&harness.checker, "voters replaced");
            harness.replace(id, via);
        }
    }

    fn operate(&mut self, harness: &mut Harness) {
        if harness.setup.servers == 0 || harness.setup.agents == 0 {
            return;
        }
        let (servers, machines) = (harness.setup.servers as u64 - 1, harness.setup.agents as u64 - 1);
        let server = ServerName::new(format!("s{}", harness.world.draw(0, servers)));
        let to = MachineName::new(format!("m{}", harness.world.draw(0, machines)));
        if let (Ok(server), Ok(to)) = (server, to) {
            let restarts = harness.world.draw(0, 1) == 0;
            count_fault(&harness.checker, if restarts { "servers restarted" } else { "servers moved" });
            let command =
                if restarts { Command::Restart { server } } else { Command::Move { server, to, rollback: false } };
            harness.submit(OperatorRequest::Write(command));
        }
    }

    fn undo_expired(&mut self, harness: &mut Harness) {
        let now = harness.world.now;
        let expired: Vec<_> = self.undo.extract_if(.., |(at, _)| *at <= now).collect();
        for (_, undo) in expired {
            match undo {
                Undo::Cuts(pairs) => {
                    for (from, to) in pairs {
                        harness.cut(from, to, false);
                    }
                }
                Undo::Flap(pairs, until, cut) => {
                    let is_active = now < until;
                    for (from, to) in &pairs {
                        harness.cut(*from, *to, cut && is_active);
                    }
                    if is_active {
                        let next = now + harness.world.draw(5, 300) * MS;
                        self.undo.push((next, Undo::Flap(pairs, until, !cut)));
                    }
                }
                Undo::Delay(pairs) => {
                    for (from, to) in pairs {
                        harness.world.net.link(from, to, |link| link.delay = (MS, 2 * MS));
                    }
                }
                Undo::Throttle(pairs) => {
                    for (from, to) in pairs {
                        harness.world.net.link(from, to, |link| link.bytes_per_ms = None);
                    }
                }
                Undo::Stuck(id) => harness.checker.set_stuck(id, false),
                Undo::Pause(id) => harness.world.machines[id].pause(now, false),
                Undo::Hold(id) => harness.world.machines[id].hold(false),
                Undo::Sleep(id) => harness.world.machines[id].sleep(now, false),
                Undo::Full(id) => harness.world.machines[id].host.disk().leave_room(None),
                Undo::Promote(node) => {
                    harness.submit(OperatorRequest::Rpc(RpcRequest::Members(MemberChange::Promote(node))));
                }
            }
        }
    }
}

fn both_directions(id: usize, others: std::ops::Range<usize>) -> Vec<(usize, usize)> {
    others.filter(|other| *other != id).flat_map(|other| [(id, other), (other, id)]).collect()
}
