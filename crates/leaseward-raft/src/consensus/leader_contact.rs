//! The time of each voter's last acknowledgement to a leader, which a new leader collects with the votes (rule R4).
//!
//! Every renewal that a previous leader acknowledged was sent before the latest of these times. The session
//! timekeeper derives its first deadlines from them. The proof is in `docs/design/consensus.md`.
//!
//! Invariants:
//! - A voter records the time before its acknowledgement can count. For a confirmation round, it does so for each
//!   session being renewed; for an entry that opens sessions, for every session that it does not track
//!   individually; for a membership entry, for all sessions. It records nothing for a leader whose term it may no
//!   longer confirm.
//! - A voter reports these times only after it has promised its vote, so no older leader can be acknowledged later.
//! - A candidate uses the latest of the voters' times and its own. A restarted process uses its start time for all
//!   sessions.
//! - The times collected for a term are used once: a second leadership in the same term inherits renewals from the
//!   first.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use leaseward_state::{SessionId, Term};

use crate::limits::TRACKED_SESSIONS_MAX;
use crate::net::wire::LeaderAckAges;
use crate::runtime::clock::{GrantClock, KernelClock, Reading};
use crate::stored::{Entry, Payload};

/// The last acknowledgement time of each session: tracked individually for some, and as one value for the rest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AckTimes {
    others: Reading,
    sessions: BTreeMap<SessionId, Reading>,
}

impl AckTimes {
    /// Returns the same acknowledgement time for all sessions.
    #[must_use]
    pub fn at(others: Reading) -> Self {
        Self { others, sessions: BTreeMap::new() }
    }

    /// Returns a session's acknowledgement time.
    #[must_use]
    pub fn of(&self, session: SessionId) -> Reading {
        self.sessions.get(&session).copied().unwrap_or(self.others)
    }

    /// Returns the latest time of any session.
    #[must_use]
    pub fn newest(&self) -> Reading {
        self.sessions.values().copied().fold(self.others, Reading::max)
    }

    pub(crate) fn record(&mut self, renewed: &[SessionId], now: Reading) {
        for session in renewed {
            let at = self.sessions.entry(*session).or_insert(self.others);
            *at = at.max(now);
        }
        if self.sessions.len() > TRACKED_SESSIONS_MAX {
            self.untrack_older_half();
        }
    }

    /// Stops tracking the older half individually. The time for untracked sessions rises to the latest of theirs.
    fn untrack_older_half(&mut self) {
        let mut times: Vec<Duration> = self.sessions.values().map(|at| at.raw).collect();
        let half = times.len() / 2;
        let (_, &mut middle, _) = times.select_nth_unstable(half);
        let others = &mut self.others;
        self.sessions.retain(|_, at| {
            let is_retained = at.raw > middle;
            if !is_retained {
                *others = others.max(*at);
            }
            is_retained
        });
    }

    /// Merges `other`, keeping the later time for each session.
    fn join(&mut self, other: &Self) {
        let only_in_other = other.sessions.iter().filter(|(session, _)| !self.sessions.contains_key(session));
        let merged: BTreeMap<_, _> = self
            .sessions
            .iter()
            .chain(only_in_other)
            .map(|(session, _)| (*session, self.of(*session).max(other.of(*session))))
            .collect();
        self.sessions = merged;
        self.others = self.others.max(other.others);
    }
}

/// When this process last acknowledged a leader, itself included. Clones share the times.
#[derive(Debug, Clone)]
pub struct LastLeaderAck {
    clock: Arc<dyn GrantClock>,
    acks: Arc<Mutex<AckTimes>>,
}

impl Default for LastLeaderAck {
    fn default() -> Self {
        Self::on(Arc::new(KernelClock))
    }
}

impl LastLeaderAck {
    /// Returns the times for a process that has just started, whose predecessor may have acknowledged a leader until
    /// now. `clock` timestamps later acknowledgements.
    #[must_use]
    pub fn on(clock: Arc<dyn GrantClock>) -> Self {
        let acks = AckTimes::at(clock.now());
        Self { clock, acks: Arc::new(Mutex::new(acks)) }
    }

    /// Records an acknowledgement for these sessions; `None` if there are too many to list.
    pub fn give(&self, renewed: Option<&[SessionId]>) {
        let Some(renewed) = renewed else { return self.give_to_all() };
        if renewed.is_empty() {
            return;
        }
        let mut acks = self.lock();
        let now = self.clock.now();
        acks.record(renewed, now);
    }

    /// Records the acknowledgement of entries before it is sent. A client that opens a session may consider it valid.
    /// After a membership change, a leader with a different quorum relies on the times that these voters report.
    pub fn give_for(&self, entries: &[Entry]) {
        let opens = |entry: &Entry| match &entry.payload {
            Payload::Commands { requests, .. } => requests.iter().any(|request| request.command.opens_session()),
            Payload::Blank | Payload::Membership(_) => false,
        };
        if entries.iter().any(|entry| matches!(entry.payload, Payload::Membership(_))) {
            self.give_to_all();
        } else if entries.iter().any(opens) {
            self.give_to_new();
        }
    }

    /// Records an acknowledgement for the sessions that are not tracked individually.
    pub fn give_to_new(&self) {
        let mut acks = self.lock();
        acks.others = acks.others.max(self.clock.now());
    }

    /// Records an acknowledgement for all sessions.
    pub fn give_to_all(&self) {
        let mut acks = self.lock();
        *acks = AckTimes::at(acks.newest().max(self.clock.now()));
    }

    /// Returns the ages of the acknowledgements, rounded down.
    #[must_use]
    pub fn ago(&self) -> LeaderAckAges {
        let acks = self.lock();
        let now = self.clock.now();
        let ago = |at: Reading| now.since(at).as_millis() as u64;
        LeaderAckAges {
            others_ms: ago(acks.others),
            named_ms: acks.sessions.iter().map(|(session, at)| (*session, ago(*at))).collect(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, AckTimes> {
        self.acks.lock().expect("lock is not poisoned")
    }
}

/// The acknowledgement times that voters reported to this candidate. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Ballots {
    own: LastLeaderAck,
    counted: Arc<Mutex<BallotTally>>,
}

#[derive(Debug, Default)]
struct BallotTally {
    /// The newest term with a vote, and its voters' latest acknowledgements to an earlier leader.
    newest: Option<(Term, AckTimes)>,
    /// Votes for this term and earlier ones are ignored.
    used: Term,
}

impl Ballots {
    /// Returns an empty tally. `own` holds this node's acknowledgement times.
    #[must_use]
    pub fn of(own: LastLeaderAck) -> Self {
        Self { own, counted: Arc::default() }
    }

    /// Counts a vote that has just arrived, with the ages in `reported`. Network delay only makes the resulting times
    /// later. Must be called after this node has promised its own vote.
    pub fn count(&self, term: Term, reported: &LeaderAckAges) {
        let mut counted = self.lock();
        if term <= counted.used || counted.newest.as_ref().is_some_and(|(tally_term, _)| *tally_term > term) {
            return;
        }

        // Convert the ages to readings of the local clock. The two nodes' clocks have no common origin.
        let now = self.own.clock.now();
        let before = |ago: u64| now.before(Duration::from_millis(ago));
        let reported = AckTimes {
            others: before(reported.others_ms),
            sessions: reported.named_ms.iter().map(|(session, ago)| (*session, before(*ago))).collect(),
        };

        // Keep the latest time of any voter of this term: a single voter may be all that this quorum shares with the
        // one that confirmed a renewal.
        let mut newest = match counted.newest.take() {
            Some((tally_term, newest)) if tally_term == term => newest,
            _ => AckTimes::default(),
        };
        newest.join(&self.own.lock());
        newest.join(&reported);
        counted.newest = Some((term, newest));
    }

    /// Returns the latest acknowledgement times of this term's voters before they voted. Every renewal that a previous
    /// leader acknowledged was sent before them. `None` if they are unknown or were already used.
    #[must_use]
    pub fn take(&self, term: Term) -> Option<AckTimes> {
        let mut counted = self.lock();
        let newest = counted.newest.take_if(|(tally_term, _)| *tally_term <= term);
        let unused = term > counted.used;
        counted.used = counted.used.max(term);
        newest.filter(|(tally_term, _)| *tally_term == term && unused).map(|(_, newest)| newest)
    }

    fn lock(&self) -> MutexGuard<'_, BallotTally> {
        self.counted.lock().expect("lock is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use leaseward_state::{ClusterMillis, Command, Request, UnixMillis};

    use super::*;
    use crate::stored::{LogPosition, Membership};

    const ONE: SessionId = SessionId(1);
    const TWO: SessionId = SessionId(2);

    #[derive(Debug, Clone, Default)]
    struct ManualClock(Arc<AtomicU64>);

    impl GrantClock for ManualClock {
        fn now(&self) -> Reading {
            at(self.0.load(Ordering::SeqCst))
        }
    }

    impl ManualClock {
        fn set(&self, millis: u64) {
            self.0.store(millis, Ordering::SeqCst);
        }
    }

    fn at(millis: u64) -> Reading {
        Reading { raw: Duration::from_millis(millis), monotonic: Duration::from_millis(millis) }
    }

    /// A voter's report, with individual ages for `sessions` and one age for the rest.
    fn ago(others_ms: u64, sessions: &[(SessionId, u64)]) -> LeaderAckAges {
        LeaderAckAges { others_ms, named_ms: sessions.to_vec() }
    }

    /// A process that began at 100.
    fn process() -> (ManualClock, LastLeaderAck) {
        let clock = ManualClock::default();
        clock.set(100);
        let last_ack = LastLeaderAck::on(Arc::new(clock.clone()));
        (clock, last_ack)
    }

    /// A candidate that last acknowledged all sessions at `own`.
    fn candidate(own: u64) -> (ManualClock, Ballots) {
        let (clock, last_ack) = process();
        clock.set(own);
        last_ack.give_to_all();
        (clock, Ballots::of(last_ack))
    }

    #[test]
    fn latest_ack_of_any_voter_counts() {
        // The candidate's own, the first voter's, the second one's; each is the newest once.
        for (own, first, second, newest) in [(900, 500, 400, 900), (100, 800, 400, 800), (100, 500, 850, 850)] {
            let (clock, ballots) = candidate(own);
            clock.set(1_000);
            ballots.count(Term(2), &ago(1_000 - first, &[]));
            ballots.count(Term(2), &ago(1_000 - second, &[]));
            assert_eq!(ballots.take(Term(2)), Some(AckTimes::at(at(newest))), "{own}, {first}, {second}");
        }
    }

    #[test]
    fn each_session_has_its_own_ack_time() {
        let (clock, ballots) = candidate(200);
        clock.set(1_000);
        ballots.count(Term(2), &ago(700, &[(ONE, 600), (TWO, 100)]));
        ballots.count(Term(2), &ago(500, &[(ONE, 550)]));
        let acks = ballots.take(Term(2)).expect("counted");
        assert_eq!(acks.of(ONE), at(450), "the second voter's, though others were renewed later");
        assert_eq!(acks.of(TWO), at(900), "only the first voter tracks this session");
        assert_eq!(acks.of(SessionId(3)), at(500), "the second voter's time for untracked sessions");
        assert_eq!(acks.newest(), at(900));

        let (clock, ballots) = candidate(200);
        clock.set(1_000);
        ballots.count(Term(2), &ago(700, &[(ONE, 600)]));
        ballots.count(Term(2), &ago(100, &[]));
        let acks = ballots.take(Term(2)).expect("counted");
        assert_eq!(acks.of(ONE), at(900), "the second voter may have acknowledged it");
    }

    #[test]
    fn restarted_process_uses_its_start_time() {
        let (clock, last_ack) = process();
        clock.set(1_000);
        assert_eq!(last_ack.ago(), ago(900, &[]));
        let ballots = Ballots::of(last_ack);
        ballots.count(Term(2), &ago(950, &[(ONE, 920)]));
        assert_eq!(ballots.take(Term(2)).expect("counted").of(ONE), at(100), "the candidate itself was started at 100");
    }

    #[test]
    fn ack_is_recorded_only_for_its_sessions() {
        let (clock, last_ack) = process();
        clock.set(300);
        last_ack.give(Some(&[ONE, TWO]));
        clock.set(400);
        last_ack.give(Some(&[TWO]));
        clock.set(500);
        last_ack.give(Some(&[]));
        clock.set(1_000);
        assert_eq!(last_ack.ago(), ago(900, &[(ONE, 700), (TWO, 600)]), "a round for reads renews no session");

        clock.set(1_100);
        last_ack.give_to_new();
        clock.set(1_200);
        assert_eq!(last_ack.ago(), ago(100, &[(ONE, 900), (TWO, 800)]), "a new session is not tracked yet");

        for record_for_all in [LastLeaderAck::give_to_all, |last_ack: &LastLeaderAck| last_ack.give(None)] {
            record_for_all(&last_ack);
            assert_eq!(last_ack.ago(), ago(0, &[]));
            last_ack.give(Some(&[ONE]));
        }
    }

    #[test]
    fn entries_record_acks_for_new_sessions_and_membership_changes() {
        let entry = |payload| Entry { position: LogPosition { term: 1, node: 1, index: 1 }, payload };
        let commands = |commands: Vec<Command>| {
            let requests = commands.into_iter().map(Request::from).collect();
            entry(Payload::Commands { at: UnixMillis(0), requests, elapsed: ClusterMillis(0) })
        };
        let open = || Command::OpenSession { name: "a".into(), ttl_ms: 1_000 };
        let end = || Command::EndSession { session: ONE };
        let atomic = Command::Atomic { conditions: Vec::new(), commands: vec![end(), open()] };
        let members = entry(Payload::Membership(Membership::default()));

        let cases = [
            (vec![entry(Payload::Blank), commands(vec![end()])], ago(900, &[(ONE, 500)]), "nothing"),
            (vec![commands(vec![end(), open()])], ago(0, &[(ONE, 500)]), "a new session is not tracked yet"),
            (vec![commands(vec![atomic])], ago(0, &[(ONE, 500)]), "nor is this one"),
            (vec![commands(vec![open()]), members], ago(0, &[]), "others may confirm from now on"),
        ];
        for (entries, reported, case) in cases {
            let (clock, last_ack) = process();
            clock.set(500);
            last_ack.give(Some(&[ONE]));
            clock.set(1_000);
            last_ack.give_for(&entries);
            assert_eq!(last_ack.ago(), reported, "{case}");
        }
    }

    #[test]
    fn ack_age_is_never_overstated() {
        let (clock, last_ack) = process();
        clock.set(800);
        last_ack.give(Some(&[ONE]));
        last_ack.give_to_new();
        clock.set(700);
        last_ack.give(Some(&[ONE]));
        last_ack.give_to_new();
        clock.set(1_000);
        assert_eq!(last_ack.ago(), ago(200, &[(ONE, 200)]));
        clock.set(700);
        last_ack.give_to_all();
        clock.set(1_000);
        assert_eq!(last_ack.ago(), ago(200, &[]));
    }

    #[test]
    fn tracked_sessions_are_bounded_and_no_ack_time_decreases() {
        let (clock, last_ack) = process();
        let all: Vec<SessionId> = (1..=TRACKED_SESSIONS_MAX as u64 + 1).map(SessionId).collect();
        for session in &all {
            clock.set(1_000 + session.0);
            last_ack.give(Some(&[*session]));
        }
        let acks = last_ack.lock().clone();
        assert!(acks.sessions.len() <= TRACKED_SESSIONS_MAX / 2 + 1, "{}", acks.sessions.len());
        for session in &all {
            assert!(acks.of(*session).raw >= at(1_000 + session.0).raw, "{session}");
        }
        let newest = all[all.len() - 1];
        assert_eq!(acks.of(newest), at(1_000 + newest.0), "the latest sessions stay tracked");
    }

    #[test]
    fn ack_times_count_once_and_only_for_their_term() {
        let (clock, ballots) = candidate(100);
        clock.set(1_000);
        ballots.count(Term(2), &ago(300, &[]));
        ballots.count(Term(3), &ago(500, &[]));
        ballots.count(Term(2), &ago(0, &[]));
        assert_eq!(ballots.take(Term(3)), Some(AckTimes::at(at(500))), "a late vote from another term does not count");
        ballots.count(Term(3), &ago(500, &[]));
        assert_eq!(ballots.take(Term(3)), None, "its own renewals are newer by now");
        ballots.count(Term(4), &ago(500, &[]));
        assert_eq!(ballots.take(Term(5)), None, "no votes were collected for this term");
        assert_eq!(ballots.take(Term(4)), None);
    }
}
