//! Finds the problems that no log entry shows: lost voters and expiring certificates.
//!
//! Invariants:
//! - The state records what was announced, so a new leader neither repeats a problem nor ends one that it has not checked.
//! - Probes are counted and not timed, so a stalled leader loses no voter.
//! - Certificates are judged only by a wall clock that a quorum agrees with.

use std::collections::BTreeMap;
use std::sync::Arc;

use leaseward_raft::net::wire::{Purpose, RpcRequest, RpcResponse};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::{NodeId, Replica, VotingEligibility};
use leaseward_state::internal::notify::{EventKind, Notification, Observation};
use leaseward_state::{State, UnixMillis};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::authorities::{Authorities, expiring_certificates};
use crate::limits::{CERTIFICATES_EACH_PROBES, OBSERVATIONS_MAX, VOTER_LOST_PROBES, VOTER_PROBE_EACH};
use crate::timer::leader::compare;

/// What the leader has seen in its term.
#[derive(Default)]
pub(super) struct Observer {
    /// The consecutive failed probes of each node that may vote.
    failures: BTreeMap<String, u32>,
    rounds: u64,
}

impl Observer {
    /// Takes one round of probes, and returns what the state does not know yet.
    pub(super) async fn next(&mut self, replica: &Replica) -> Vec<Observation> {
        let (responses, ()) = tokio::join!(probe(replica), sleep(VOTER_PROBE_EACH));
        let state = Arc::clone(&replica.published().borrow().state);
        let mut changes = self.voter_changes(&state, responses);
        if self.rounds.is_multiple_of(CERTIFICATES_EACH_PROBES) {
            let now = wall_millis();
            let found = certificate_changes(&state, expiring(replica, &state, now));
            if !found.is_empty() && compare(replica, now).await.is_ok() {
                changes.extend(found);
            }
        }
        self.rounds += 1;
        changes.truncate(OBSERVATIONS_MAX);
        changes
    }

    fn voter_changes(&mut self, state: &State, responses: BTreeMap<String, bool>) -> Vec<Observation> {
        self.failures.retain(|name, _| responses.contains_key(name));
        let known = || state.ongoing_problems(EventKind::VoterLost);
        let removed = known().filter(|it| !responses.contains_key(&it.name));
        let mut changes: Vec<_> = removed.cloned().map(Observation::Obsolete).collect();
        for (name, responds) in responses {
            let lost = Notification::new(EventKind::VoterLost, "node", &name);
            let is_known = known().any(|it| it.name == name);
            let failures = self.failures.entry(name).or_default();
            *failures = if responds { 0 } else { failures.saturating_add(1) };
            if is_known && responds {
                changes.push(Observation::Ended(lost));
            } else if !is_known && *failures >= VOTER_LOST_PROBES {
                changes.push(Observation::Began(lost));
            }
        }
        changes
    }
}

/// Returns whether each node responds. Standbys count too, because the autopilot soon turns a lost voter into one.
async fn probe(replica: &Replica) -> BTreeMap<String, bool> {
    let (mut responses, mut probes) = (BTreeMap::new(), JoinSet::new());
    for (id, node) in replica.status().membership.nodes {
        let replica = replica.clone();
        if node.standing != VotingEligibility::Learner {
            probes.spawn(async move { (node.name, id == replica.node() || responds(&replica, id).await) });
        }
    }
    while let Some(Ok((name, responds))) = probes.join_next().await {
        // A replacement may have the name of the node that it replaces.
        *responses.entry(name).or_insert(false) |= responds;
    }
    responses
}

async fn responds(replica: &Replica, node: NodeId) -> bool {
    let request = RpcRequest::Status;
    let response = timeout(2 * VOTER_PROBE_EACH, replica.ask(node, Purpose::Control, &request, VOTER_PROBE_EACH)).await;
    matches!(response, Ok(Ok(RpcResponse::Status(status))) if status.quarantined.is_none())
}

fn certificate(kind: &str, name: &str, expires_ms: u64) -> Notification {
    let mut notification = Notification::new(EventKind::CertificateExpiring, kind, name);
    notification.expires = Some(UnixMillis(expires_ms));
    notification
}

fn expiring(replica: &Replica, state: &State, now_ms: u64) -> Vec<Notification> {
    let authorities = Authorities::of(replica, state).expiring(now_ms);
    let machines = expiring_certificates(state, now_ms).into_iter().map(|(name, at)| certificate("machine", name, at));
    authorities.iter().map(|ca| certificate("ca", &ca.subject, ca.expires.0)).chain(machines).collect()
}

fn certificate_changes(state: &State, expiring: Vec<Notification>) -> Vec<Observation> {
    // Of two CAs with one subject, the first counts.
    let mut new: BTreeMap<_, _> = expiring.into_iter().rev().map(|it| (it.object(), it)).collect();
    let mut changes = Vec::new();
    for known in state.ongoing_problems(EventKind::CertificateExpiring) {
        match new.remove(&known.object()) {
            None => changes.push(Observation::Obsolete(known.clone())),
            Some(next) if next.expires != known.expires => changes.push(Observation::Began(next)),
            Some(_) => {}
        }
    }
    changes.extend(new.into_values().map(Observation::Began));
    changes
}

#[cfg(test)]
mod tests {
    use leaseward_state::feature::FEATURE_LEVEL;
    use leaseward_state::internal::notify::{NotifyCommand, ReceiverSpec};
    use leaseward_state::{Command, Entry, Term};

    use super::*;

    fn apply(state: &mut State, command: Command) {
        let (revision, at, elapsed) = (state.revision().next(), state.now(), state.elapsed());
        state.apply(&Entry { revision, term: Term(1), at, elapsed, request: command.into() });
    }

    fn with_receiver() -> State {
        let mut state = State::default();
        let spec = ReceiverSpec { command: vec!["/bin/true".into()], timeout_ms: 1, ..ReceiverSpec::default() }.into();
        apply(&mut state, Command::RaiseFeatureLevel { to: FEATURE_LEVEL, term: Term(1) });
        apply(&mut state, NotifyCommand::Put { name: "ops".parse().unwrap(), spec, if_version: None }.into());
        state
    }

    #[test]
    fn lost_voter_is_announced_by_one_leader_and_ends_only_by_response_or_removal() {
        let mut state = with_receiver();
        let n2 = |responds| BTreeMap::from([("n2".to_owned(), responds)]);
        for is_first in [true, false] {
            let mut observer = Observer::default();
            for round in 1..=2 * VOTER_LOST_PROBES {
                let changes = observer.voter_changes(&state, n2(false));
                assert_eq!(changes.len(), usize::from(is_first && round == VOTER_LOST_PROBES));
                apply(&mut state, NotifyCommand::Observed { changes, term: Term(1) }.into());
            }
            assert!(matches!(observer.voter_changes(&state, n2(true))[..], [Observation::Ended(_)]));
            assert!(matches!(observer.voter_changes(&state, BTreeMap::new())[..], [Observation::Obsolete(_)]));
        }
    }

    #[test]
    fn each_certificate_is_announced_once() {
        let mut state = with_receiver();
        for (expiries, queued) in [(&[5, 9][..], 1), (&[5], 1), (&[9], 2), (&[], 2)] {
            let found = || expiries.iter().map(|at| certificate("ca", "root", *at)).collect();
            let changes = certificate_changes(&state, found());
            apply(&mut state, NotifyCommand::Observed { changes, term: Term(1) }.into());
            assert_eq!(certificate_changes(&state, found()), []);
            assert_eq!(state.receivers().next().unwrap().1.queued, queued);
        }
    }
}
