//! Scenarios for notifications, on both backends.

use leaseward_raft::postgres::internal::DatabaseModel;
use leaseward_state::internal::SafetyRule;
use leaseward_state::internal::notify::{EventKind, NotifyCommand, Receiver, ReceiverSpec, quorum_losses};

use super::{Scenario, machines};
use crate::chaos::Chaos;
use crate::clocks::{At, MS, SECOND};
use crate::mutant::Mutant::Capability;
use crate::stage::{Cast, Stage};
use crate::voter::Backend;
use crate::workload::notifications::RECEIVER;
use crate::workload::{Workload, name};

pub(super) const RAFT: Scenario = Scenario {
    name: "notifications",
    cast,
    play: |stage| {
        outage(stage);
        lasting_outage(stage);
        Chaos::new(500 * MS).run(stage, 5 * SECOND);
    },
    notices: &[Capability(SafetyRule::NotifyRetry), Capability(SafetyRule::ProblemOnce)],
};

pub(super) const DATABASE: Scenario = Scenario {
    name: "notifications-database",
    cast: || Cast { backend: Backend::Database(DatabaseModel::default()), ..cast() },
    play: outage,
    notices: &[],
};

pub(super) const LOST_QUORUM: Scenario =
    Scenario { name: "lost-quorum", cast, play: lost_quorum, notices: &[Capability(SafetyRule::QuorumLossOnce)] };

const WITHIN: At = 40 * SECOND;

fn cast() -> Cast {
    Cast { workloads: &[Workload::Notifications], ..machines() }
}

fn until_receiver(stage: &mut Stage, what: &str, holds: fn(&Receiver) -> bool) {
    stage.until(what, WITHIN, |stage| {
        stage.leader_state().is_some_and(|state| state.receiver(&name(RECEIVER)).is_some_and(holds))
    });
}

fn define_receivers(stage: &mut Stage) {
    for receiver in ["hanging", RECEIVER] {
        let (command, events) = (vec!["/bin/true".into()], EventKind::ALL.iter().copied().collect());
        let spec = ReceiverSpec { command, events, timeout_ms: 1_000, ..ReceiverSpec::default() }.into();
        stage.operate(NotifyCommand::Put { name: name(receiver), spec, if_version: None }.into());
    }
    until_receiver(stage, "the receiver is defined", |_| true);
}

/// One voter is down, then two, then all. Each loss of the quorum is announced once, with its length.
fn lost_quorum(stage: &mut Stage) {
    const DOWN: At = 8 * SECOND;
    define_receivers(stage);
    stage.run_for(2 * SECOND);
    for down in 1..=3 {
        (0..down).for_each(|id| stage.crash(id, down < 3));
        stage.run_for(DOWN);
        (0..down).for_each(|id| stage.boot(id));
        stage.until("the loss is announced", WITHIN, |stage| stage.judge.received_quorum_losses() >= down - 1);
        stage.run_for(4 * SECOND);

        let state = stage.leader_state().unwrap_or_default();
        let lengths: Vec<_> = quorum_losses(&state).map(|loss| loss.length_ms * MS).collect();
        let are_true = lengths.iter().all(|length| (DOWN - SECOND..DOWN + 4 * SECOND).contains(length));
        if stage.judge.received_quorum_losses() != down - 1 || !are_true {
            stage.judge.violated(stage.world.now, &format!("{} losses were reported as {lengths:?}", down - 1));
        }
    }
}

/// A server fails over while one receiver is down and another hangs. Then the leader dies during a delivery.
fn outage(stage: &mut Stage) {
    define_receivers(stage);
    stage.judge.set_receiver_down(true);
    let host = stage.judge.host_of(stage.world.now, "s0").unwrap_or_default();
    stage.crash(host, true);
    until_receiver(stage, "the server fails over", |it| it.queued >= 2 && (it.failure.is_some() || it.delivered > 0));
    stage.boot(host);

    stage.judge.set_receiver_down(false);
    stage.until_counted(&["notifications received"]);
    let leader = stage.leader().unwrap_or_default();
    stage.crash(leader, true);
    stage.until_counted(&["notifications repeated"]);
    for kind in [EventKind::MachineLost, EventKind::Failover, EventKind::VoterLost] {
        stage.until(kind.as_str(), WITHIN, |stage| stage.judge.received(kind) > 0);
    }
    stage.boot(leader);
    stage.until("the voter recovers", WITHIN, |stage| stage.judge.received(EventKind::VoterRecovered) > 0);
    if stage.judge.received(EventKind::VoterLost) > 1 {
        stage.judge.violated(stage.world.now, "one lost voter was announced twice");
    }
}

/// The server loses all its machines. Its outage is announced, outlasts a leader, and ends when they return.
fn lasting_outage(stage: &mut Stage) {
    const OUTAGE: &str = "server_down:server/s0";
    stage.agents().for_each(|agent| stage.crash(agent, true));
    stage.until("the outage is announced", WITHIN, |stage| stage.judge.is_problem_open(OUTAGE));

    let leader = stage.leader().unwrap_or_default();
    stage.crash(leader, true);
    stage.boot_after(leader, 2 * SECOND);
    if stage.happens(8 * SECOND, |stage| !stage.judge.is_problem_open(OUTAGE)) {
        stage.judge.violated(stage.world.now, "the end of an outage was announced while it lasted");
    }

    stage.agents().for_each(|agent| stage.boot(agent));
    stage.until("the end of the outage is announced", WITHIN, |stage| !stage.judge.is_problem_open(OUTAGE));
}
