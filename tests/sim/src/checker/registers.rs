//! Checks config sets as registers: acknowledged writes persist and reads are linearizable.
//!
//! Every response carries its revision. It is therefore enough to check that no response is older than one completed
//! before its request began, that versions grow with revisions, and that each version has one content. A write
//! conditional on a version must create the next version.

use std::collections::BTreeMap;

use leaseward::SetName;
use leaseward_state::State;
use leaseward_state::config::Digest;

use super::Checker;
use crate::clocks::WorldTime;

/// What is known of one register.
#[derive(Default)]
pub(super) struct Register {
    /// The content of each version that any response showed.
    versions: BTreeMap<u64, Digest>,
    /// The version of each content that was ever sent, once known.
    sent: BTreeMap<Digest, Option<u64>>,
    /// Completed responses: their times, and the revisions that they reflect.
    complete: Vec<(WorldTime, u64)>,
    /// The version that each revision showed.
    shown: BTreeMap<u64, u64>,
    acknowledged: u64,
    /// The version of each content that counted.
    counted: BTreeMap<Digest, u64>,
}

/// A response about a register: at this version it has this content, since this revision.
#[derive(Debug, Clone, Copy)]
pub struct RegisterResponse {
    /// When the request was sent.
    pub began: WorldTime,
    /// When the response arrived.
    pub ended: WorldTime,
    /// The revision.
    pub revision: u64,
    /// The version.
    pub version: u64,
    /// Its content.
    pub content: Digest,
    /// Whether the request was a write.
    pub write: bool,
    /// The version on which the write was conditional, if any.
    pub parent: Option<u64>,
}

impl Register {
    /// Returns how a response contradicts the earlier ones. A newer revision never shows an older version.
    fn out_of_order(&mut self, response: &RegisterResponse) -> Option<String> {
        let RegisterResponse { revision, version, .. } = *response;
        let older = self.shown.range(..=revision).next_back().filter(|(_, shown)| **shown > version);
        let newer = self.shown.range(revision..).next().filter(|(_, shown)| **shown < version);
        let violation = older.or(newer).map(|(at, shown)| {
            format!("revision {revision} shows version {version}, and revision {at} shows version {shown}")
        });
        self.shown.insert(revision, version);
        violation
    }
}

impl Checker {
    /// Records that this content is sent.
    pub fn record_publish(&self, set: &SetName, content: Digest) {
        self.lock().registers.entry(set.clone()).or_default().sent.insert(content, None);
    }

    /// Records a response.
    pub fn record_response(&self, set: &SetName, response: RegisterResponse) {
        let RegisterResponse { began, ended, revision, version, content, write, parent } = response;
        self.count(if write { "publishes" } else { "reads" });
        let mut violations = Vec::new();
        {
            let mut inner = self.lock();
            let register = inner.registers.entry(set.clone()).or_default();
            let newest = register.complete.iter().filter(|(at, _)| *at < began).map(|(_, revision)| *revision).max();
            if newest.is_some_and(|newest| newest > revision) {
                violations
                    .push(format!("an answer of {set} reflects {revision}, after one of {newest:?} was complete"));
            }
            register.complete.push((ended, revision));
            violations.extend(register.out_of_order(&response).map(|violation| format!("of {set}, {violation}")));
            if let Some(parent) = parent.filter(|parent| parent + 1 != version) {
                violations.push(format!("a write of {set} that was to count upon version {parent} became {version}"));
            }
            let before = *register.versions.entry(version).or_insert(content);
            if before != content {
                violations.push(format!("version {version} of {set} has two contents: {before} and {content}"));
            }
            match register.sent.get_mut(&content) {
                None => violations.push(format!("version {version} of {set} was never sent")),
                Some(recorded) => {
                    let before = *recorded.get_or_insert(version);
                    if before != version {
                        violations.push(format!("one publish of {set} counted twice: as {before} and as {version}"));
                    }
                }
            }
            if write {
                register.acknowledged = register.acknowledged.max(version);
            }
        }
        for violation in violations {
            self.violated(ended, &violation);
        }
    }

    /// Checks that each publish was applied once, including those that were never acknowledged.
    pub fn check_contents(&self, now: WorldTime, state: &State) {
        let mut violations = Vec::new();
        for (set, register) in &mut self.lock().registers {
            for version in state.set(set).into_iter().flat_map(|set| set.versions.values()) {
                let before = *register.counted.entry(version.manifest).or_insert(version.number);
                if before != version.number {
                    violations
                        .push(format!("one publish of {set} counted twice: as {before} and as {}", version.number));
                }
            }
        }
        for violation in violations {
            self.violated(now, &violation);
        }
    }

    /// Checks that a voter has, at its own revision, every write that was acknowledged or read.
    pub fn check_replica(&self, now: WorldTime, voter: usize, state: &State) {
        let mut violations = Vec::new();
        for (set, register) in &self.lock().registers {
            let newest = state.set(set).map_or(0, |set| set.head);
            let shown = register.shown.range(..=state.revision().0).next_back();
            if let Some((at, version)) = shown.filter(|(_, version)| **version > newest) {
                let actual = format!("n{voter} has version {newest} of {set} at revision {}", state.revision());
                violations.push(format!("{actual}, and a client was told of {version} at {at}"));
            }
        }
        for violation in violations {
            self.violated(now, &violation);
        }
    }

    /// Checks that a state has every acknowledged write.
    pub fn check_registers(&self, now: WorldTime, state: &State) {
        let mut violations = Vec::new();
        for (set, register) in &self.lock().registers {
            let newest = state.set(set).map_or(0, |set| set.head);
            if newest < register.acknowledged {
                violations
                    .push(format!("{set} is at version {newest}, and {} was acknowledged", register.acknowledged));
            }
            for version in state.set(set).into_iter().flat_map(|set| set.versions.values()) {
                if register.versions.get(&version.number).is_some_and(|content| *content != version.manifest) {
                    violations.push(format!("version {} of {set} has another content than was told", version.number));
                }
            }
        }
        for violation in violations {
            self.violated(now, &violation);
        }
    }
}

#[cfg(test)]
mod tests {
    use leaseward_state::{ClusterMillis, Command, Entry, Revision, Term, UnixMillis};

    use super::*;
    use crate::clocks::MS;
    use crate::trace::Trace;

    /// The times of the request and the response, the revision, the version (which is also its content), and for a
    /// write its condition.
    type RecordedResponse = (WorldTime, WorldTime, u64, u64, Option<Option<u64>>);

    /// Feeds responses to a checker.
    fn check_history(responses: &[RecordedResponse]) -> Option<String> {
        let checker = Checker::new(Trace::default());
        let set = SetName::new("r").unwrap();
        for (began, ended, revision, version, write) in responses {
            let content = Digest([*version as u8; 32]);
            checker.record_publish(&set, content);
            let (began, ended, write, parent) = (began * MS, ended * MS, write.is_some(), write.flatten());
            let (revision, version) = (*revision, *version);
            checker.record_response(&set, RegisterResponse { began, ended, revision, version, content, write, parent });
        }
        checker.violation()
    }

    #[test]
    fn only_non_linearizable_histories_are_flagged() {
        let (read, write) = (None, Some(None));
        let good = [(0, 5, 3, 1, write), (1, 9, 4, 2, Some(Some(1))), (2, 6, 3, 1, read), (10, 12, 7, 2, read)];
        assert_eq!(check_history(&good), None);
        let bad = [
            ("after one of", vec![(0, 5, 4, 2, write), (6, 8, 3, 1, read)]),
            // Both were under way at once: only the order of revisions tells.
            ("shows version", vec![(0, 5, 3, 2, write), (1, 6, 4, 1, read)]),
            ("shows version", vec![(0, 5, 4, 1, write), (1, 6, 3, 2, read)]),
            ("shows version", vec![(0, 5, 4, 1, write), (1, 6, 4, 2, read)]),
            ("was to count upon", vec![(0, 5, 3, 1, write), (6, 8, 4, 3, Some(Some(1)))]),
        ];
        for (expected, responses) in bad {
            let found = check_history(&responses);
            assert!(found.as_ref().is_some_and(|found| found.contains(expected)), "{expected}: {found:?}");
        }
    }
    #[test]
    fn voter_that_lacks_an_acknowledged_write_is_found() {
        let checker = Checker::new(Trace::default());
        let (set, content) = (SetName::new("r").unwrap(), Digest([1; 32]));
        checker.record_publish(&set, content);
        let (revision, version, write, parent) = (2, 1, true, None);
        checker
            .record_response(&set, RegisterResponse { began: 0, ended: MS, revision, version, content, write, parent });
        let mut state = State::default();
        for revision in [1, 2].map(Revision) {
            checker.check_replica(MS, 0, &state);
            assert_eq!(checker.violation(), None, "it is behind, as it may be");
            let request = Command::OpenSession { name: "s".into(), ttl_ms: 1_000 }.into();
            let (term, at, elapsed) = (Term(1), UnixMillis(0), ClusterMillis(0));
            state.apply(&Entry { revision, term, at, elapsed, request });
        }
        checker.check_replica(MS, 0, &state);
        assert!(checker.violation().is_some_and(|violation| violation.contains("a client was told")));
    }
}
