//! Tests each timekeeping rule, and checks that the test fails when the rule is disabled.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};

use leaseward_state::command::OpenMachine;
use leaseward_state::machine::MachineProfile;
use leaseward_state::propose::{Committed, NotCommitted};
use leaseward_state::session::Incarnation;
use leaseward_state::{ClusterMillis, Command, Entry, FencingToken, LeaseName, MachineName, Request, UnixMillis};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{self, timeout};

use super::table::InheritedRenewals;
use super::timekeeper::CLOSE_RETRY;
use super::*;
use crate::consensus::confirm::Waiter;
use crate::consensus::leader_contact::{AckTimes, LastLeaderAck};
use crate::net::wire::LeaderAckAges;
use crate::rules::break_rule;

/// Checks that a scenario passes, and that it fails when the rule is disabled.
fn needs(rule: Rule, scenario: impl Fn()) {
    scenario();
    break_rule(Some(rule));
    let caught = catch_unwind(AssertUnwindSafe(&scenario)).is_err();
    break_rule(None);
    assert!(caught, "the test did not detect that {rule:?} is broken");
}

/// As [`needs`], for a scenario on a paused clock.
fn needs_paused<F: Future<Output = ()>>(rule: Rule, scenario: impl Fn() -> F) {
    needs(rule, || {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime");
        runtime.block_on(scenario());
    });
}

const TTL: u64 = 1_000;
const ONE: SessionId = SessionId(1);

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn at(millis: u64) -> Reading {
    Reading { raw: ms(millis), monotonic: ms(millis) }
}

/// A state in which the sessions 1, 2, … are open.
fn opened(count: u64) -> Arc<State> {
    let mut state = State::default();
    for revision in 1..=count {
        let request = Command::OpenSession { name: "c".into(), ttl_ms: TTL }.into();
        state.apply(&Entry {
            revision: Revision(revision),
            term: Term(1),
            at: UnixMillis(0),
            elapsed: ClusterMillis(0),
            request,
        });
    }
    Arc::new(state)
}

fn closed(state: &Arc<State>, session: SessionId) -> Arc<State> {
    let mut state = State::clone(state);
    let request = Command::EndSession { session }.into();
    state.apply(&Entry {
        revision: state.revision().next(),
        term: Term(1),
        at: UnixMillis(0),
        elapsed: ClusterMillis(0),
        request,
    });
    Arc::new(state)
}

fn leader_table(state: &Arc<State>, now: Reading) -> Table {
    let mut table = Table::default();
    table.begin_leadership(Some(Term(1)), None, now);
    table.follow(state, now);
    table
}

fn renew(table: &mut Table, state: &State, now: Reading) -> Renewed {
    renew_one(table, state, now, &Renewal { session: ONE, known: Revision(1) }, &RenewalTimes::default())
}

fn is_alive(renewed: &Renewed) -> bool {
    matches!(renewed, Renewed::Alive { .. })
}

#[test]
fn r3_renewal_grants_a_full_ttl_from_its_clock_reading() {
    needs(Rule::R3, || {
        let state = opened(1);
        let mut table = leader_table(&state, at(0));
        assert!(is_alive(&renew(&mut table, &state, at(900))));
        assert_eq!(table.take_due(at(1_899)), (vec![], vec![]), "it has until 1,900");
        assert_eq!(table.next(at(1_899)), Some(ms(1)), "exactly");
        assert_eq!(table.take_due(at(1_900)).0, [ONE]);
    });
}

#[test]
fn r4_new_leader_gives_every_session_a_full_ttl() {
    needs(Rule::R4, || {
        let state = opened(3);
        let mut table = leader_table(&state, at(0));
        table.begin_leadership(None, None, at(980));
        table.begin_leadership(Some(Term(2)), None, at(990));
        table.follow(&state, at(990));
        assert_eq!(table.take_due(at(1_989)).0, []);
        assert_eq!(table.take_due(at(1_990)).0.len(), 3, "all in one entry");
    });
}

/// Returns three sessions under a second leadership that began at 990. The last one was opened in the new term.
fn second_leadership(last_ack: Option<u64>) -> Table {
    let state = opened(3);
    let mut table = leader_table(&state, at(0));
    table.begin_leadership(None, None, at(980));
    let earlier = last_ack.map(|last_ack| InheritedRenewals { acks: AckTimes::at(at(last_ack)), upto: Revision(2) });
    table.begin_leadership(Some(Term(2)), earlier, at(990));
    table.follow(&state, at(990));
    table
}

#[test]
fn r4_deadlines_count_from_the_voters_last_ack() {
    needs(Rule::R4, || {
        let mut table = second_leadership(Some(700));
        assert_eq!(table.take_due(at(1_700)).0, [ONE, SessionId(2)], "as if their leader had lived on");
    });
    needs(Rule::R4Word, || {
        let mut table = second_leadership(Some(700));
        assert_eq!(table.take_due(at(1_699)).0, [], "one may have been renewed at 700");
    });
}

#[test]
fn r4_each_deadline_counts_from_its_own_sessions_ack() {
    needs(Rule::R4Word, || {
        let state = opened(2);
        let mut table = leader_table(&state, at(0));
        table.begin_leadership(None, None, at(980));
        let mut acks = AckTimes::at(at(0));
        acks.record(&[ONE], at(600));
        acks.record(&[SessionId(2)], at(900));
        table.begin_leadership(Some(Term(2)), Some(InheritedRenewals { acks, upto: Revision(2) }), at(990));
        table.follow(&state, at(990));
        assert_eq!(table.take_due(at(1_599)).0, []);
        assert_eq!(table.take_due(at(1_600)).0, [ONE], "later renewals of other sessions do not count");
        assert_eq!(table.take_due(at(1_899)).0, []);
        assert_eq!(table.take_due(at(1_900)).0, [SessionId(2)]);
    });
}

#[test]
fn r4_session_opened_in_the_new_term_gets_a_full_ttl() {
    needs(Rule::R4Own, || {
        let mut table = second_leadership(Some(700));
        assert_eq!(table.take_due(at(1_989)).0, [ONE, SessionId(2)]);
        assert_eq!(table.take_due(at(1_990)).0, [SessionId(3)]);
    });
}

#[test]
fn r4_live_clients_can_renew_after_a_long_election() {
    needs(Rule::R4Listen, || {
        let mut table = second_leadership(Some(0));
        assert_eq!(table.take_due(at(1_489)).0, []);
        assert_eq!(table.take_due(at(1_490)).0, [ONE, SessionId(2)], "half of the TTL");
    });
}

#[test]
fn r4_short_ttl_still_gets_the_minimum_wait() {
    needs(Rule::R4Listen, || {
        let mut table = Table::default();
        let earlier = InheritedRenewals { acks: AckTimes::at(at(0)), upto: Revision(1) };
        table.begin_leadership(Some(Term(2)), Some(earlier), at(990));
        assert_eq!(table.first_deadline(ONE, at(990), ms(200)), at(990 + 250));
    });
}

#[test]
fn r5_closing_session_is_never_renewed() {
    needs(Rule::R5, || {
        let state = opened(1);
        let mut table = leader_table(&state, at(0));
        assert_eq!(table.take_due(at(1_000)).0, [ONE]);
        // Its end is proposed and not yet committed: the state still shows it.
        assert!(state.session(ONE).is_some());
        assert_eq!(renew(&mut table, &state, at(1_000)), Renewed::Over);
        assert_eq!(table.take_due(at(9_000)).0, [], "and it is proposed once");
        let state = closed(&state, ONE);
        table.follow(&state, at(1_100));
        assert_eq!(renew(&mut table, &state, at(1_100)), Renewed::Over);
        assert!(table.closing.is_empty() && table.sessions.is_empty() && table.due.is_empty(), "nothing is left of it");
    });
}

#[test]
fn r6_stall_extends_all_deadlines() {
    needs(Rule::R6, || {
        let state = opened(2);
        let mut table = leader_table(&state, at(0));
        table.set_delay((LeaseName::new("a").expect("a name"), FencingToken(1)), at(500));
        // The leader was stalled from 100 to 5,100.
        table.shift(ms(5_000));
        assert_eq!(table.take_due(at(5_100)), (vec![], vec![]));
        assert_eq!(table.take_due(at(5_500)).1.len(), 1);
        assert_eq!(table.take_due(at(5_999)).0, []);
        assert_eq!(table.take_due(at(6_000)).0.len(), 2);
    });
}

#[test]
fn deadline_must_pass_on_both_clocks() {
    let state = opened(1);
    for (raw, monotonic) in [(2_000, 900), (900, 2_000)] {
        let mut table = leader_table(&state, at(0));
        let now = Reading { raw: ms(raw), monotonic: ms(monotonic) };
        assert_eq!(table.take_due(now).0, [], "{raw} on one clock, {monotonic} on the other");
        assert_eq!(table.next(now), Some(ms(100)), "the slower clock decides when to recheck");
        assert_eq!(table.take_due(Reading { raw: ms(2_000), monotonic: ms(1_000) }).0, [ONE]);
    }
    let gap = Reading { raw: ms(500), monotonic: ms(90) }.since(at(0));
    assert_eq!(gap, ms(90), "only time that elapsed on both clocks");
}

#[test]
fn timers_follow_the_state() {
    let state = opened(2);
    let mut table = leader_table(&state, at(0));
    assert_eq!(table.sessions.len(), 2);
    let state = closed(&state, ONE);
    table.follow(&state, at(10));
    assert_eq!(table.sessions.keys().copied().collect::<Vec<_>>(), [SessionId(2)]);
    assert_eq!(table.due.len(), 1, "no timer is left behind");
    let lease = LeaseName::new("a").expect("a name");
    table.set_delay((lease.clone(), FencingToken(1)), at(50));
    table.set_delay((lease.clone(), FencingToken(2)), at(60));
    assert_eq!(table.delays.len(), 1, "a later delay of a lease replaces the earlier one");
    assert_eq!(table.take_due(at(70)).1, [(lease.clone(), FencingToken(2))]);
    table.remove_delays(&lease);
    assert_eq!((table.delays.len(), table.due.len()), (0, 1));
}

/// Returns a state with the session of a machine.
fn with_machine() -> State {
    let mut state = State::default();
    let open = OpenMachine {
        machine: MachineName::new("m1").expect("a name"),
        incarnation: Incarnation { boot_id: "b".into(), instance: 1 },
        profile: MachineProfile::default(),
        swept: false,
        ttl_ms: TTL,
    };
    apply(&mut state, Command::OpenMachine(open));
    state
}

fn apply(state: &mut State, command: Command) {
    let (revision, request) = (state.revision().next(), command.into());
    state.apply(&Entry { revision, term: Term(1), at: UnixMillis(0), elapsed: ClusterMillis(0), request });
}

#[test]
fn a_machine_that_renews_is_checked_only_when_it_could_be_suspect() {
    let state = Arc::new(with_machine());
    let mut table = leader_table(&state, at(0));
    assert!(table.update_suspicions(at(0)).is_empty());
    assert!(is_alive(&renew(&mut table, &state, at(500))));
    assert_eq!(table.checks.due(at(624)), []);
    assert!(table.update_suspicions(at(625)).is_empty());
    assert_eq!(table.checks.due(at(1_124)), []);
    assert!(table.update_suspicions(at(1_125))[0].suspected);
}

#[test]
fn machine_is_suspected_after_two_missed_renewals_until_it_renews() {
    let mut state = with_machine();
    let mut table = leader_table(&Arc::new(state.clone()), at(0));
    let suspicions = |table: &mut Table, now| {
        table.update_suspicions(at(now)).into_iter().map(|suspicion| suspicion.suspected).collect::<Vec<_>>()
    };
    assert_eq!(suspicions(&mut table, 624), [false; 0], "a renewal may be in flight");
    assert_eq!(suspicions(&mut table, 625), [true]);
    assert_eq!(suspicions(&mut table, 900), [false; 0], "it is proposed once");
    let suspect = |state: &mut State, suspected| {
        let (machine, session) = (MachineName::new("m1").expect("a name"), ONE);
        apply(state, Command::Suspect { machine, session, suspected, term: Term(1) });
        Arc::new(state.clone())
    };
    let suspected = suspect(&mut state, true);
    table.follow(&suspected, at(900));
    table.pending_suspicions.clear();
    assert_eq!(suspicions(&mut table, 910), [false; 0], "already recorded");
    assert!(is_alive(&renew(&mut table, &suspected, at(950))));
    assert_eq!(suspicions(&mut table, 951), [false]);

    // A new leader gives the session a full TTL, but has received no renewal.
    table.begin_leadership(Some(Term(2)), None, at(1_000));
    table.follow(&suspected, at(1_000));
    assert_eq!(suspicions(&mut table, 1_001), [false; 0]);
    assert!(is_alive(&renew(&mut table, &suspected, at(1_100))));
    assert_eq!(suspicions(&mut table, 1_101), [false]);
    let trusted = suspect(&mut state, false);
    table.follow(&trusted, at(1_110));
    table.pending_suspicions.clear();
    assert_eq!(suspicions(&mut table, 1_120), [false; 0]);
    // A closing session is no longer checked for suspicion.
    assert_eq!(table.take_due(at(2_100)).0, [ONE]);
    assert_eq!(suspicions(&mut table, 2_100), [false; 0]);
}

#[derive(Debug, Clone, Default)]
struct ManualClock(Arc<AtomicU64>);

impl ManualClock {
    fn set(&self, millis: u64) {
        self.0.store(millis, Ordering::SeqCst);
    }
}

impl GrantClock for ManualClock {
    fn now(&self) -> Reading {
        at(self.0.load(Ordering::SeqCst))
    }
}

type Proposal = (Command, oneshot::Sender<Result<Committed, NotCommitted>>);

#[derive(Clone)]
struct ManualProposer(mpsc::UnboundedSender<Proposal>);

impl Propose for ManualProposer {
    async fn propose(&self, _: Request) -> Result<Committed, NotCommitted> {
        panic!("the timekeeper proposes its own commands only")
    }

    async fn propose_internal(&self, request: Request) -> Result<Committed, NotCommitted> {
        let (done, wait) = oneshot::channel();
        self.0.send((request.command, done)).expect("the test listens");
        wait.await.unwrap_or(Err(NotCommitted::Unknown))
    }

    fn leading(&self) -> Option<Term> {
        None
    }
}

/// A timekeeper whose clock, rounds, state and leadership the test controls.
struct Fixture {
    sessions: Sessions,
    clock: ManualClock,
    ballots: Ballots,
    rounds: mpsc::Receiver<Waiter>,
    published: watch::Sender<Published>,
    leadership: watch::Sender<Option<Term>>,
    proposals: mpsc::UnboundedReceiver<Proposal>,
    /// The sessions that the last round covered.
    renewed: Vec<SessionId>,
}

impl Fixture {
    async fn new(sessions: u64) -> Self {
        let clock = ManualClock::default();
        let (confirmer, rounds) = Confirmer::manual();
        let publish = Published { state: opened(sessions), ..Published::default() };
        let (published, states) = watch::channel(publish);
        let (leadership, leaderships) = watch::channel(Some(Term(1)));
        let (send, proposals) = mpsc::unbounded_channel();
        let own = LastLeaderAck::on(Arc::new(clock.clone()));
        let ballots = Ballots::of(own);
        let inputs = (Box::new(clock.clone()), ballots.clone());
        let sessions = Sessions::start(inputs.0, confirmer, inputs.1, states, leaderships, ManualProposer(send));
        let fixture = Self { sessions, clock, ballots, rounds, published, leadership, proposals, renewed: Vec::new() };
        fixture.settle().await;
        fixture
    }

    /// Lets the timekeeper read the clock: its tick is 25 ms.
    async fn settle(&self) {
        time::advance(ms(30)).await;
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
    }

    /// Advances the clock in small steps, so that the timekeeper detects no stall.
    async fn advance(&self, from: u64, to: u64) {
        for now in (from..to).step_by(20) {
            self.clock.set(now);
            self.settle().await;
        }
        self.clock.set(to);
        self.settle().await;
    }

    async fn renew(&mut self, confirmed: Option<Term>) -> Option<Vec<Renewed>> {
        let sessions = self.sessions.clone();
        let renewals = [Renewal { session: ONE, known: Revision(1) }];
        let renewing = tokio::spawn(async move { sessions.renew(&renewals).await });
        let round = timeout(ms(1), self.rounds.recv()).await.expect("rule R2: a round is requested").expect("it runs");
        assert!(!renewing.is_finished(), "rule R2: no response before the round");
        self.renewed = round.renewed;
        round.done.send(confirmed).expect("the caller waits");
        renewing.await.expect("no panic")
    }
}

#[test]
fn r2_renewal_waits_for_its_own_confirmation_round() {
    needs_paused(Rule::R2, || async {
        let mut fixture = Fixture::new(1).await;
        assert!(is_alive(&fixture.renew(Some(Term(1))).await.expect("confirmed")[0]));
        assert_eq!(fixture.renew(None).await, None, "no response without a quorum");
        assert_eq!(fixture.renew(Some(Term(2))).await, None, "confirmed for a different term");
        fixture.leadership.send_replace(None);
        fixture.settle().await;
        assert_eq!(fixture.renew(Some(Term(1))).await, None, "the inherited log is not applied yet");
    });
}

#[test]
fn r4_round_lists_the_renewed_sessions() {
    needs_paused(Rule::R4Names, || async {
        let mut fixture = Fixture::new(2).await;
        fixture.renew(Some(Term(1))).await.expect("confirmed");
        assert_eq!(fixture.renewed, [ONE], "voters record only the renewed sessions");
    });
}

#[test]
fn r3_the_reading_is_taken_after_the_renewal_arrived() {
    needs_paused(Rule::R3, || async {
        let mut fixture = Fixture::new(1).await;
        fixture.advance(0, 600).await;
        fixture.renew(Some(Term(1))).await.expect("confirmed");
        assert_eq!(fixture.sessions.remaining()[&ONE], ms(TTL));
        fixture.advance(600, 1_590).await;
        assert!(fixture.proposals.try_recv().is_err(), "it lives until 1,600");
        fixture.advance(1_590, 1_600).await;
        assert!(fixture.proposals.try_recv().is_ok());
    });
}

#[test]
fn r5_expiry_is_retried_in_its_own_term_until_committed() {
    needs_paused(Rule::R5, || async {
        let mut fixture = Fixture::new(1).await;
        fixture.advance(0, 1_000).await;
        let (command, respond) = fixture.proposals.try_recv().expect("it is due");
        assert_eq!(command, Command::CloseSessions { sessions: vec![ONE], term: Term(1) });
        assert_eq!(fixture.renew(Some(Term(1))).await.expect("confirmed"), [Renewed::Over], "proposed, not committed");
        respond.send(Err(NotCommitted::Unknown)).expect("the caller waits");
        fixture.settle().await;
        time::advance(CLOSE_RETRY).await;
        fixture.settle().await;
        let (retried, respond) = fixture.proposals.try_recv().expect("a retry");
        assert_eq!(retried, command);
        // The leadership ends, so this node's decision is void and it stops retrying.
        fixture.leadership.send_replace(None);
        respond.send(Err(NotCommitted::NoLeader)).expect("the caller waits");
        fixture.settle().await;
        time::advance(CLOSE_RETRY).await;
        fixture.settle().await;
        assert!(fixture.proposals.try_recv().is_err(), "no proposal after the leadership ends");
    });
}

#[test]
fn r5_renewal_sees_a_session_that_ended_while_it_waited_for_the_lock() {
    needs_paused(Rule::R5Seen, || async {
        let mut fixture = Fixture::new(1).await;
        let (shared, published) = (Arc::clone(&fixture.sessions.shared), fixture.published.clone());
        let (held, lock_acquired) = std::sync::mpsc::channel();
        let timekeeper = std::thread::spawn(move || {
            let mut table = shared.lock();
            let before = shared.lock_attempts.load(Ordering::SeqCst);
            held.send(()).expect("the test waits");
            while shared.lock_attempts.load(Ordering::SeqCst) == before {
                std::thread::yield_now();
            }
            let state = closed(&shared.state(), ONE);
            published.send_modify(|published| published.state = Arc::clone(&state));
            table.follow(&state, at(0));
        });
        lock_acquired.recv().expect("it holds the table");
        assert_eq!(fixture.renew(Some(Term(1))).await.expect("confirmed"), [Renewed::Over]);
        timekeeper.join().expect("no panic");
    });
}

#[test]
fn r6_leader_stall_expires_no_session() {
    needs_paused(Rule::R6, || async {
        let mut fixture = Fixture::new(1).await;
        fixture.advance(0, 200).await;
        // Stopped for nine seconds.
        fixture.clock.set(9_200);
        fixture.settle().await;
        assert!(fixture.proposals.try_recv().is_err(), "the session had 800 ms left before the stall");
        assert_eq!(fixture.sessions.remaining()[&ONE], ms(800));
        fixture.advance(9_200, 10_100).await;
        assert!(fixture.proposals.try_recv().is_ok(), "after that it is due");
    });
}

#[test]
fn r4_reelected_leader_resets_deadlines() {
    needs_paused(Rule::R4, || async {
        let mut fixture = Fixture::new(1).await;
        fixture.advance(0, 900).await;
        fixture.leadership.send_replace(None);
        fixture.settle().await;
        fixture.leadership.send_replace(Some(Term(2)));
        fixture.settle().await;
        assert_eq!(fixture.sessions.remaining()[&ONE], ms(TTL));
        fixture.advance(900, 1_880).await;
        assert!(fixture.proposals.try_recv().is_err());
        fixture.advance(1_880, 1_900).await;
        let (command, _) = fixture.proposals.try_recv().expect("it is due");
        assert_eq!(command, Command::CloseSessions { sessions: vec![ONE], term: Term(2) });
    });
}

#[test]
fn r4_ack_times_are_used_for_one_leadership() {
    needs_paused(Rule::R4, || async {
        let mut fixture = Fixture::new(1).await;
        fixture.advance(0, 900).await;
        fixture.leadership.send_replace(None);
        fixture.settle().await;
        fixture.ballots.count(Term(2), &LeaderAckAges { others_ms: 200, ..LeaderAckAges::default() });
        fixture.published.send_modify(|now| now.began = Some((Term(2), Revision(1))));
        fixture.leadership.send_replace(Some(Term(2)));
        fixture.settle().await;
        assert_eq!(fixture.sessions.remaining()[&ONE], ms(800), "one voter acknowledged at 700, this node at 0");
        fixture.renew(Some(Term(2))).await.expect("confirmed");
        // The node leads again in the same term, so its own renewals are newer than the inherited times. In the next
        // term, the quorum's times apply again, with a minimum of half the TTL.
        fixture.clock.set(1_000);
        for (term, left) in [(Term(2), ms(TTL)), (Term(3), ms(TTL / 2))] {
            fixture.leadership.send_replace(None);
            fixture.settle().await;
            fixture.ballots.count(term, &LeaderAckAges { others_ms: 700, ..LeaderAckAges::default() });
            fixture.published.send_modify(|now| now.began = Some((term, Revision(1))));
            fixture.leadership.send_replace(Some(term));
            fixture.settle().await;
            assert_eq!(fixture.sessions.remaining()[&ONE], left, "{term:?}");
        }
    });
}

#[test]
fn a_mass_expiry_is_one_entry() {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime");
    runtime.block_on(async {
        let mut fixture = Fixture::new(500).await;
        fixture.advance(0, 1_000).await;
        let (command, _) = fixture.proposals.try_recv().expect("they are due");
        let Command::CloseSessions { sessions, .. } = command else { panic!("{command:?}") };
        assert_eq!(sessions.len(), 500);
        assert!(fixture.proposals.try_recv().is_err());
        drop(fixture.published);
    });
}

fn renewals(ids: std::ops::Range<u64>) -> Vec<Renewal> {
    ids.map(|id| Renewal { session: SessionId(id), known: Revision(0) }).collect()
}

#[test]
fn late_renewals_delay_an_expiry_by_at_most_a_ttl() {
    // Session 1 is silent. Each group of others renews at its times.
    let expiry = |size: u64, groups: &[Vec<u64>]| {
        let (state, times) = (opened(1 + size * groups.len() as u64), RenewalTimes::default());
        let mut table = leader_table(&state, at(0));
        (0..3_000).step_by(25).find(|now| {
            for (group, _) in (0..).zip(groups).filter(|(_, group)| group.contains(now)) {
                for renewal in renewals(2 + group * size..2 + (group + 1) * size) {
                    renew_one(&mut table, &state, at(*now), &renewal, &times);
                }
            }
            table.take_due(at(*now)).0.contains(&ONE)
        })
    };
    assert_eq!(expiry(40, &[vec![250, 950]]), Some(1_075), "until the backlog is gone");
    assert_eq!(expiry(10, &[vec![250, 950]]), Some(1_000), "a few slow clients");
    assert_eq!(expiry(40, &[vec![950]]), Some(1_000), "programs that renew late by habit");
    assert_eq!(expiry(40, &[vec![200, 450, 950]]), Some(1_000), "clients that left a dead node");
    let sustained: Vec<_> = (0..13).map(|group| vec![250, 950 + group * 100]).collect();
    assert_eq!(expiry(40, &sustained), Some(2_000));
}

#[tokio::test(start_paused = true)]
async fn backlog_of_unconfirmed_renewals_delays_only_their_sessions() {
    let mut fixture = Fixture::new(41).await;
    let sessions = fixture.sessions.clone();
    let renewing = tokio::spawn(async move { sessions.renew(&renewals(2..42)).await });
    fixture.advance(0, 1_200).await;
    let (command, _response) = fixture.proposals.try_recv().expect("the silent session is due");
    assert_eq!(command, Command::CloseSessions { sessions: vec![ONE], term: Term(1) });
    fixture.rounds.recv().await.expect("a round").done.send(Some(Term(1))).expect("the caller waits");
    assert!(renewing.await.expect("no panic").expect("confirmed").iter().all(is_alive));
    assert!(fixture.sessions.shared.unconfirmed.backlog().is_empty());
}
