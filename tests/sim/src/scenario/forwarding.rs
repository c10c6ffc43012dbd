//! Scenarios for a single request that meets a lost leader, a lost packet or a stalled disk, and has no time for a retry.

use leaseward_state::command::OpenMachine;
use leaseward_state::machine::MachineProfile;
use leaseward_state::session::Incarnation;
use leaseward_state::{Command, SessionId};

use super::aimed::leader;
use super::divergence::voters_only;
use super::{Scenario, Setup};
use crate::clocks::{MS, SECOND, WorldTime};
use crate::harness::{Harness, OperatorRequest};
use crate::voter::Backend;
use crate::workload::name;

pub(super) const RENEWAL_IN_ELECTION: Scenario =
    Scenario { name: "renewal-in-election", setup: voters_only, script: renewal_in_election, detects: &[] };

pub(super) const LOST_CONFIRMATION: Scenario =
    Scenario { name: "lost-confirmation", setup: default_timing, script: lost_confirmation, detects: &[] };

pub(super) const STALLED_FOLLOWER: Scenario =
    Scenario { name: "stalled-follower", setup: default_timing, script: stalled_follower, detects: &[] };

/// The largest tolerated delay, in one direction.
const DELAY: WorldTime = 100 * MS;

/// What a lost packet costs at that delay: TCP's shortest timeout, and a round trip.
const RETRANSMISSION: WorldTime = 200 * MS + 2 * DELAY;

fn default_timing() -> Setup {
    Setup { backend: Backend::Raft, ..voters_only() }
}

/// Opens a session that outlasts the run.
fn open_session(harness: &mut Harness) -> Option<SessionId> {
    let session = |harness: &Harness| {
        let state = harness.leader_state()?;
        state.sessions().find(|(_, session)| session.owner.name() == "holder").map(|(id, _)| *id)
    };
    harness.submit(OperatorRequest::Write(Command::OpenSession { name: "holder".into(), ttl_ms: 600_000 }));
    harness.until("the session is open", 10 * SECOND, |harness| session(harness).is_some());
    session(harness)
}

fn is_renewed(harness: &mut Harness) -> bool {
    harness.checker.counted("renewals through one voter") > 0
}

/// A follower forwards a renewal to a leader that has just lost its power, and must take it on to the next one.
fn renewal_in_election(harness: &mut Harness) {
    let Some(session) = open_session(harness) else { return };

    // A renewal does not wait for the second election after a split vote, so one success is enough.
    for _ in 0..6 {
        harness.run_for(2 * SECOND);
        let old_leader = leader(harness);
        harness.crash(old_leader, true);
        harness.submit(OperatorRequest::RenewAt((old_leader + 1) % harness.setup.voters, session));
        leader(harness);
        if harness.poll_until(100 * MS, is_renewed) {
            return;
        }
        harness.boot(old_leader);
    }
    harness.checker.violated(harness.world.now, "no renewal followed the change of leader");
}

/// One voter is down, and the other follower is distant. Its response to a confirmation round is lost once.
fn lost_confirmation(harness: &mut Harness) {
    let set_delay = |harness: &Harness, from: usize, to: usize, delay: WorldTime| {
        harness.world.net.link(from, to, |link| link.delay = (delay, delay));
    };
    let Some(session) = open_session(harness) else { return };
    harness.run_for(SECOND);
    let leader = leader(harness);
    let [distant, down] = [1, 2].map(|offset| (leader + offset) % harness.setup.voters);
    set_delay(harness, leader, distant, DELAY);
    set_delay(harness, distant, leader, DELAY);
    harness.run_for(3 * SECOND);
    harness.crash(down, true);

    // The round's request reaches the follower within this time.
    harness.submit(OperatorRequest::RenewAt(leader, session));
    set_delay(harness, distant, leader, DELAY + RETRANSMISSION);
    harness.run_for(2 * DELAY);
    set_delay(harness, distant, leader, DELAY);
    harness.until("the round outlasts the retransmission", 2 * SECOND, is_renewed);
}

/// An agent opens its session through a follower that cannot apply it. The session's TTL runs until the response.
fn stalled_follower(harness: &mut Harness) {
    const TTL_MS: u64 = 1_000;

    // A cluster's first write takes two entries.
    open_session(harness);
    harness.run_for(SECOND);
    let follower = (leader(harness) + 1) % harness.setup.voters;
    harness.world.machines[follower].host.stall_disk(WorldTime::MAX);

    let (incarnation, profile) = (Incarnation { boot_id: "boot".into(), instance: 1 }, MachineProfile::default());
    let open = OpenMachine { machine: name("m0"), incarnation, profile, swept: true, ttl_ms: TTL_MS };
    harness.submit(OperatorRequest::WriteAt(follower, Command::OpenMachine(open)));
    if !harness.poll_until(TTL_MS / 2 * MS, |harness| harness.checker.counted("writes through one voter") > 0) {
        harness.checker.violated(harness.world.now, "the follower held the response for half of the session's TTL");
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use leaseward_raft::limits::CONFIRM_TIMEOUT;

    use super::{DELAY, RETRANSMISSION};

    /// In `lost-confirmation`, the measured round trip extends the timeout. A delay that has just begun is not measured.
    #[test]
    fn confirmation_outlasts_a_lost_packet_before_the_delay_is_measured() {
        assert!(CONFIRM_TIMEOUT > Duration::from_nanos(2 * DELAY + RETRANSMISSION));
    }
}
