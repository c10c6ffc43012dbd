//! Scenarios for two nodes, of which one has the only vote. Each node has the name of a machine.

use std::time::Duration;

use leaseward_state::Command;
use leaseward_state::machine::Cordon;
use leaseward_state::rules::SafetyRule;

use super::{Scenario, full_cluster};
use crate::clocks::{MS, SECOND};
use crate::harness::{Harness, OperatorRequest, Setup};
use crate::mutant::Mutant;
use crate::voter::Backend;
use crate::workload::name;
use crate::workload::pair::Departure;

pub(super) const PATCHED: Scenario =
    Scenario { name: "pair-patched", setup, script: patched, detects: &[Mutant::Capability(SafetyRule::VoteHandover)] };

pub(super) const ALONE: Scenario =
    Scenario { name: "pair-alone", setup, script: alone, detects: &[Mutant::Capability(SafetyRule::HandoverCheck)] };

pub(super) const SWITCHED_OFF: Scenario =
    Scenario { name: "pair-switched-off", setup, script: switched_off, detects: &[] };

pub(super) const INTERRUPTED: Scenario =
    Scenario { name: "pair-interrupted", setup, script: interrupted, detects: &[] };

fn setup() -> Setup {
    Setup { voters: 2, backend: Backend::RaftPair, ttl: Duration::from_secs(3), ..full_cluster() }
}

/// Each host is drained and switched off, and then each is shut down without a drain. Servers run throughout.
fn patched(harness: &mut Harness) {
    harness.checker.keep_sessions(true);
    for is_drained in [true, true, false, false] {
        let voter = settled_voter(harness);
        if is_drained {
            let via = harness.world.draw(0, 1) as usize;
            depart(harness, via, Departure::Drain(voter), Departure::Done);
            set_drained(harness, voter, true);
        } else {
            depart(harness, voter, Departure::Stop, Departure::Done);
        }
        harness.crash(voter, true);
        harness.run_for(4 * SECOND);
        harness.until("servers run while the host is off", 5 * MS, |harness| {
            harness.checker.executing() == harness.setup.servers
        });
        harness.boot(voter);
        set_drained(harness, voter, false);
    }

    // A drained machine has the vote only while the other node restarts.
    let voter = settled_voter(harness);
    set_drained(harness, 1 - voter, true);
    depart(harness, voter, Departure::Drain(voter), Departure::Refused);
    depart(harness, voter, Departure::Stop, Departure::Done);
    harness.crash(voter, false);
    harness.until("the drained host has the vote", SECOND, |harness| sole_voter(harness) == Some(1 - voter));
    harness.boot(voter);
    harness.until("the vote returns", 10 * SECOND, |harness| sole_voter(harness) == Some(voter));
    harness.checker.keep_sessions(false);
}

/// The standby's disk stalls, and then the standby is off. The voter keeps its vote, also through a restart.
fn alone(harness: &mut Harness) {
    let voter = settled_voter(harness);
    harness.world.machines[1 - voter].host.stall_disk(harness.world.now + 5 * SECOND);
    depart(harness, voter, Departure::Drain(voter), Departure::Refused);
    harness.crash(1 - voter, true);
    depart(harness, voter, Departure::Drain(voter), Departure::Refused);
    depart(harness, voter, Departure::Stop, Departure::Done);
    harness.crash(voter, true);
    harness.boot(voter);
    harness.until("the voter leads alone", 5 * SECOND, |harness| sole_voter(harness) == Some(voter));
}

/// Both hosts are shut down at almost the same time, or one after the other. The one with the vote can then lead alone,
/// and the other one cannot.
fn switched_off(harness: &mut Harness) {
    for spread in [20, 60, 600, 600] {
        let mut last = settled_voter(harness);
        let signals = [0, 1].map(|_| harness.world.now + harness.world.draw(1, spread) * MS);
        let deadline = harness.world.now + 5 * SECOND;
        while harness.voters().any(|id| harness.replica(id).is_some()) && harness.world.now < deadline {
            harness.step();
            last = sole_voter(harness).unwrap_or(last);
            for id in harness.voters() {
                if (signals[id]..signals[id] + MS).contains(&harness.world.now) {
                    harness.set_departure(id, Departure::Stop);
                } else if harness.departure(id) == Some(Departure::Done) {
                    harness.crash(id, false);
                }
            }
        }
        harness.until("both have stopped", 5 * MS, |harness| harness.voters().all(|id| harness.replica(id).is_none()));

        if harness.world.draw(0, 1) == 0 {
            harness.boot(1 - last);
            if harness.poll_until(3 * SECOND, |harness| harness.leader().is_some()) {
                harness.checker.violated(harness.world.now, "the host without the vote leads alone");
            }
            harness.until("it shows the voter that it waits for", 5 * MS, |harness| {
                let shown = harness.replica(1 - last).map(|replica| replica.shown_membership()).unwrap_or_default();
                shown.voters.iter().flatten().any(|id| shown.nodes[id].name == format!("m{last}"))
            });
        }
        harness.boot(last);
        harness.until("the host with the vote leads", 5 * SECOND, |harness| sole_voter(harness) == Some(last));
        harness.end_faults();
    }
}

/// A fault strikes at a random moment of a handover. Once it ends, one node has the only vote again.
fn interrupted(harness: &mut Harness) {
    for spread in [40, 80, 80, 120, 400] {
        let voter = settled_voter(harness);
        harness.set_departure(voter, Departure::Drain(voter));
        let (after, victim) = (harness.world.draw(0, spread) * MS, harness.world.draw(0, 1) as usize);
        harness.run_for(after);
        match harness.world.draw(0, 4) {
            0 => harness.crash(victim, true),
            1 => harness.voters().for_each(|id| harness.crash(id, true)),
            2 => harness.isolate(victim, [1 - victim], true),
            3 => harness.cut(victim, 1 - victim, true),
            _ => harness.world.machines[victim].host.stall_disk(harness.world.now + 20 * SECOND),
        }
        let lasting = harness.world.draw(100, 6_000) * MS;
        harness.run_for(lasting);
        harness.end_faults();
        harness.until("the request ends", 20 * SECOND, |harness| {
            harness.departure(voter) != Some(Departure::Drain(voter))
        });
    }
    settled_voter(harness);
}

/// Returns the host that leads with the only vote.
fn sole_voter(harness: &Harness) -> Option<usize> {
    let leader = harness.leader()?;
    let status = harness.replica(leader)?.status();
    (status.membership.voters == [[status.node].into()]).then_some(leader)
}

/// Waits until one host has the only vote and the other one follows it. Returns the former.
fn settled_voter(harness: &mut Harness) -> usize {
    harness.until("one node has the only vote, and the other follows", 15 * SECOND, |harness| {
        let standby = sole_voter(harness).and_then(|voter| harness.replica(1 - voter));
        standby.is_some_and(|standby| standby.state_age().is_some_and(|age| age < Duration::from_millis(200)))
    });
    harness.run_for(SECOND);
    sole_voter(harness).unwrap_or_default()
}

fn depart(harness: &mut Harness, host: usize, departure: Departure, expected: Departure) {
    harness.set_departure(host, departure);
    let description = format!("{departure:?} on n{host} ends as {expected:?}");
    harness.until(&description, 4 * SECOND, |harness| harness.departure(host) == Some(expected));
}

fn set_drained(harness: &mut Harness, id: usize, drains: bool) {
    let machine = name(&format!("m{id}"));
    let cordon = drains.then(|| Cordon { why: "patch".into(), drains, quarantine: false, until: None });
    harness.submit(OperatorRequest::Write(Command::Cordon { machine, cordon: cordon.clone() }));
    harness.until("the cordon is committed", 10 * SECOND, |harness| {
        let state = harness.leader_state();
        state.is_some_and(|state| state.machine(&name(&format!("m{id}"))).is_some_and(|it| it.cordoned == cordon))
    });
}
