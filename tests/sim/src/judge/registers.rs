//! Checks config sets as registers: acknowledged writes persist and reads are linearizable.
//!
//! Every response carries its revision. It is therefore enough to check that no response is older than one completed
//! before its request began, that versions grow with revisions, and that each version has one content. A write
//! conditional on a version must create the next version.

use std::collections::BTreeMap;

use leaseward::SetName;
use leaseward_state::State;
use leaseward_state::config::Digest;

use super::Judge;
use crate::clocks::At;

/// What is known of one register.
#[derive(Default)]
pub(super) struct Register {
    /// The content of each version that any response showed.
    versions: BTreeMap<u64, Digest>,
    /// The version of each content that was ever sent, once known.
    sent: BTreeMap<Digest, Option<u64>>,
    /// Completed responses: their times, and the revisions that they reflect.
    complete: Vec<(At, u64)>,
    /// The version that each revision showed.
    shown: BTreeMap<u64, u64>,
    acknowledged: u64,
    /// The version of each content that counted.
    counted: BTreeMap<Digest, u64>,
}

/// A response about a register: at this version it has this content, since this revision.
#[derive(Debug, Clone, Copy)]
pub struct Answered {
    /// When the request was sent.
    pub began: At,
    /// When the response arrived.
    pub ended: At,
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
    fn out_of_order(&mut self, answer: &Answered) -> Option<String> {
        let Answered { revision, version, .. } = *answer;
        let older = self.shown.range(..=revision).next_back().filter(|(_, shown)| **shown > version);
        let newer = self.shown.range(revision..).next().filter(|(_, shown)| **shown < version);
        let wrong = older.or(newer).map(|(at, shown)| {
            format!("revision {revision} shows version {version}, and revision {at} shows version {shown}")
        });
        self.shown.insert(revision, version);
        wrong
    }
}

impl Judge {
    /// Records that this content is sent.
    pub fn publishes(&self, set: &SetName, content: Digest) {
        self.lock().registers.entry(set.clone()).or_default().sent.insert(content, None);
    }

    /// Records a response.
    pub fn answered(&self, set: &SetName, answer: Answered) {
        let Answered { began, ended, revision, version, content, write, parent } = answer;
        self.count(if write { "publishes" } else { "reads" });
        let mut wrong = Vec::new();
        {
            let mut inner = self.lock();
            let register = inner.registers.entry(set.clone()).or_default();
            let newest = register.complete.iter().filter(|(at, _)| *at < began).map(|(_, revision)| *revision).max();
            if newest.is_some_and(|newest| newest > revision) {
                wrong.push(format!("an answer of {set} reflects {revision}, after one of {newest:?} was complete"));
            }
            register.complete.push((ended, revision));
            wrong.extend(register.out_of_order(&answer).map(|what| format!("of {set}, {what}")));
            if let Some(parent) = parent.filter(|parent| parent + 1 != version) {
                wrong.push(format!("a write of {set} that was to count upon version {parent} became {version}"));
            }
            let before = *register.versions.entry(version).or_insert(content);
            if before != content {
                wrong.push(format!("version {version} of {set} has two contents: {before} and {content}"));
            }
            match register.sent.get_mut(&content) {
                None => wrong.push(format!("version {version} of {set} was never sent")),
                Some(known) => {
                    let before = *known.get_or_insert(version);
                    if before != version {
                        wrong.push(format!("one publish of {set} counted twice: as {before} and as {version}"));
                    }
                }
            }
            if write {
                register.acknowledged = register.acknowledged.max(version);
            }
        }
        for what in wrong {
            self.violated(ended, &what);
        }
    }

    /// Checks that each publish was applied once, including those that were never acknowledged.
    pub fn check_contents(&self, now: At, state: &State) {
        let mut wrong = Vec::new();
        for (set, register) in &mut self.lock().registers {
            for version in state.set(set).into_iter().flat_map(|set| set.versions.values()) {
                let before = *register.counted.entry(version.manifest).or_insert(version.number);
                if before != version.number {
                    wrong.push(format!("one publish of {set} counted twice: as {before} and as {}", version.number));
                }
            }
        }
        for what in wrong {
            self.violated(now, &what);
        }
    }

    /// Checks that a voter has, at its own revision, every write that was acknowledged or read.
    pub fn check_replica(&self, now: At, voter: usize, state: &State) {
        let mut wrong = Vec::new();
        for (set, register) in &self.lock().registers {
            let newest = state.set(set).map_or(0, |set| set.head);
            let shown = register.shown.range(..=state.revision().0).next_back();
            if let Some((at, version)) = shown.filter(|(_, version)| **version > newest) {
                let has = format!("n{voter} has version {newest} of {set} at revision {}", state.revision());
                wrong.push(format!("{has}, and a client was told of {version} at {at}"));
            }
        }
        for what in wrong {
            self.violated(now, &what);
        }
    }

    /// Checks that a state has every acknowledged write.
    pub fn check_registers(&self, now: At, state: &State) {
        let mut wrong = Vec::new();
        for (set, register) in &self.lock().registers {
            let newest = state.set(set).map_or(0, |set| set.head);
            if newest < register.acknowledged {
                wrong.push(format!("{set} is at version {newest}, and {} was acknowledged", register.acknowledged));
            }
            for version in state.set(set).into_iter().flat_map(|set| set.versions.values()) {
                if register.versions.get(&version.number).is_some_and(|content| *content != version.manifest) {
                    wrong.push(format!("version {} of {set} has another content than was told", version.number));
                }
            }
        }
        for what in wrong {
            self.violated(now, &what);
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
    type RecordedResponse = (At, At, u64, u64, Option<Option<u64>>);

    /// Feeds responses to a judge.
    fn judged(answers: &[RecordedResponse]) -> Option<String> {
        let judge = Judge::new(Trace::default());
        let set = SetName::new("r").unwrap();
        for (began, ended, revision, version, write) in answers {
            let content = Digest([*version as u8; 32]);
            judge.publishes(&set, content);
            let (began, ended, write, parent) = (began * MS, ended * MS, write.is_some(), write.flatten());
            let (revision, version) = (*revision, *version);
            judge.answered(&set, Answered { began, ended, revision, version, content, write, parent });
        }
        judge.violation()
    }

    #[test]
    fn histories_that_cannot_be_are_found_and_others_are_not() {
        let (read, write) = (None, Some(None));
        let good = [(0, 5, 3, 1, write), (1, 9, 4, 2, Some(Some(1))), (2, 6, 3, 1, read), (10, 12, 7, 2, read)];
        assert_eq!(judged(&good), None);
        let bad = [
            ("after one of", vec![(0, 5, 4, 2, write), (6, 8, 3, 1, read)]),
            // Both were under way at once: only the order of revisions tells.
            ("shows version", vec![(0, 5, 3, 2, write), (1, 6, 4, 1, read)]),
            ("shows version", vec![(0, 5, 4, 1, write), (1, 6, 3, 2, read)]),
            ("shows version", vec![(0, 5, 4, 1, write), (1, 6, 4, 2, read)]),
            ("was to count upon", vec![(0, 5, 3, 1, write), (6, 8, 4, 3, Some(Some(1)))]),
        ];
        for (what, answers) in bad {
            let found = judged(&answers);
            assert!(found.as_ref().is_some_and(|found| found.contains(what)), "{what}: {found:?}");
        }
    }
    #[test]
    fn voter_that_lacks_an_acknowledged_write_is_found() {
        let judge = Judge::new(Trace::default());
        let (set, content) = (SetName::new("r").unwrap(), Digest([1; 32]));
        judge.publishes(&set, content);
        let (revision, version, write, parent) = (2, 1, true, None);
        judge.answered(&set, Answered { began: 0, ended: MS, revision, version, content, write, parent });
        let mut state = State::default();
        for revision in [1, 2].map(Revision) {
            judge.check_replica(MS, 0, &state);
            assert_eq!(judge.violation(), None, "it is behind, as it may be");
            let request = Command::OpenSession { name: "s".into(), ttl_ms: 1_000 }.into();
            let (term, at, elapsed) = (Term(1), UnixMillis(0), ClusterMillis(0));
            state.apply(&Entry { revision, term, at, elapsed, request });
        }
        judge.check_replica(MS, 0, &state);
        assert!(judge.violation().is_some_and(|what| what.contains("a client was told")));
    }
}
