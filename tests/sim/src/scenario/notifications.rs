//! Scenarios for notifications, on both backends.

use leaseward_raft::postgres::DatabaseModel;
use leaseward_state::notify::{EventKind, NotifyCommand, Receiver, ReceiverSpec, quorum_losses};
use leaseward_state::rules::SafetyRule;

use super::{Scenario, machines};
use crate::chaos::Chaos;
use crate::clocks::{MS, SECOND, WorldTime};
use crate::harness::{Harness, Setup};
use crate::mutant::Mutant::Capability;
use crate::voter::Backend;
use crate::workload::notifications::RECEIVER;
use crate::workload::{Workload, name};

pub(super) const RAFT: Scenario = Scenario {
    name: "notifications",
    setup,
    script: |harness| {
        outage(harness);
        lasting_outage(harness);
        Chaos::new(500 * MS).run(harness, 5 * SECOND);
    },
    detects: &[Capability(SafetyRule::NotifyRetry), Capability(SafetyRule::ProblemOnce)],
};

pub(super) const DATABASE: Scenario = Scenario {
    name: "notifications-database",
    setup: || Setup { backend: Backend::Database(DatabaseModel::default()), ..setup() },
    script: outage,
    detects: &[],
};

pub(super) const LOST_QUORUM: Scenario =
    Scenario { name: "lost-quorum", setup, script: lost_quorum, detects: &[Capability(SafetyRule::QuorumLossOnce)] };

const STEP_TIMEOUT: WorldTime = 40 * SECOND;

fn setup() -> Setup {
    Setup { workloads: &[Workload::Notifications], ..machines() }
}

fn until_receiver(harness: &mut Harness, description: &str, condition: fn(&Receiver) -> bool) {
    harness.until(description, STEP_TIMEOUT, |harness| {
        harness.leader_state().is_some_and(|state| state.receiver(&name(RECEIVER)).is_some_and(condition))
    });
}

fn define_receivers(harness: &mut Harness) {
    for receiver in ["hanging", RECEIVER] {
        let (command, events) = (vec!["/bin/true".into()], EventKind::ALL.iter().copied().collect());
        let spec = ReceiverSpec { command, events, timeout_ms: 1_000, ..ReceiverSpec::default() }.into();
        harness.operate(NotifyCommand::Put { name: name(receiver), spec, if_version: None }.into());
    }
    until_receiver(harness, "the receiver is defined", |_| true);
}

/// One voter is down, then two, then all. Each loss of the quorum is announced once, with its length.
fn lost_quorum(harness: &mut Harness) {
    const DOWN: WorldTime = 8 * SECOND;
    define_receivers(harness);
    harness.run_for(2 * SECOND);
    for down in 1..=3 {
        (0..down).for_each(|id| harness.crash(id, down < 3));
        harness.run_for(DOWN);
        (0..down).for_each(|id| harness.boot(id));
        harness.until("the loss is announced", STEP_TIMEOUT, |harness| {
            harness.checker.received_quorum_losses() >= down - 1
        });
        harness.run_for(4 * SECOND);

        let state = harness.leader_state().unwrap_or_default();
        let lengths: Vec<_> = quorum_losses(&state).map(|loss| loss.length_ms * MS).collect();
        let are_true = lengths.iter().all(|length| (DOWN - SECOND..DOWN + 4 * SECOND).contains(length));
        if harness.checker.received_quorum_losses() != down - 1 || !are_true {
            harness.checker.violated(harness.world.now, &format!("{} losses were reported as {lengths:?}", down - 1));
        }
    }
}

/// A server fails over while one receiver is down and another hangs. Then the leader dies during a delivery.
fn outage(harness: &mut Harness) {
    define_receivers(harness);
    harness.checker.set_receiver_down(true);
    let host = harness.checker.host_of(harness.world.now, "s0").unwrap_or_default();
    harness.crash(host, true);
    until_receiver(harness, "the server fails over", |it| it.queued >= 2 && (it.failure.is_some() || it.delivered > 0));
    harness.boot(host);

    harness.checker.set_receiver_down(false);
    harness.until_counted(&["notifications received"]);
    let leader = harness.leader().unwrap_or_default();
    harness.crash(leader, true);
    harness.until_counted(&["notifications repeated"]);
    for kind in [EventKind::MachineLost, EventKind::Failover, EventKind::VoterLost] {
        harness.until(kind.as_str(), STEP_TIMEOUT, |harness| harness.checker.received(kind) > 0);
    }
    harness.boot(leader);
    harness
        .until("the voter recovers", STEP_TIMEOUT, |harness| harness.checker.received(EventKind::VoterRecovered) > 0);
    if harness.checker.received(EventKind::VoterLost) > 1 {
        harness.checker.violated(harness.world.now, "one lost voter was announced twice");
    }
}

/// The server loses all its machines. Its outage is announced, outlasts a leader, and ends when they return.
fn lasting_outage(harness: &mut Harness) {
    const OUTAGE: &str = "server_down:server/s0";
    harness.agents().for_each(|agent| harness.crash(agent, true));
    harness.until("the outage is announced", STEP_TIMEOUT, |harness| harness.checker.is_problem_open(OUTAGE));

    let leader = harness.leader().unwrap_or_default();
    harness.crash(leader, true);
    harness.boot_after(leader, 2 * SECOND);
    if harness.poll_until(8 * SECOND, |harness| !harness.checker.is_problem_open(OUTAGE)) {
        harness.checker.violated(harness.world.now, "the end of an outage was announced while it lasted");
    }

    harness.agents().for_each(|agent| harness.boot(agent));
    harness
        .until("the end of the outage is announced", STEP_TIMEOUT, |harness| !harness.checker.is_problem_open(OUTAGE));
}
