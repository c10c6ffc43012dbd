//! Tests the failover loop against an in-memory state, with paused time.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_failover::manager::NodeManager;
use leaseward_failover::master::{self, LeaderClock};
use leaseward_state::command::OpenMachine;
use leaseward_state::machine::MachineProfile;
use leaseward_state::order::Order;
use leaseward_state::policy::{Pause, Policy};
use leaseward_state::propose::{Committed, NotCommitted, Propose};
use leaseward_state::server::{FenceLevel, Placement, ServerSpec, Wanted};
use leaseward_state::session::Incarnation;
use leaseward_state::{
    ClusterMillis, Command, Entry, MachineName, Reply, Request, ServerName, State, Term, UnixMillis,
};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// With paused time, this passes as soon as every task is idle.
const LONG: Duration = Duration::from_secs(600);

/// The outcome of a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// It is committed, and the reply arrives.
    Committed,
    /// It is committed, but the reply is lost.
    ReplyLost,
    /// It is never in the log.
    Lost,
    /// Another command is committed just before it.
    Overtaken,
}

/// The log, the state that it makes, and who sees it when.
#[derive(Clone)]
struct World {
    inner: Arc<Mutex<Inner>>,
    states: watch::Sender<Arc<State>>,
    leadership: watch::Sender<Option<Term>>,
    /// When cluster time began.
    began: Instant,
}

#[derive(Default)]
struct Inner {
    state: State,
    outcomes: VecDeque<Outcome>,
    /// The entries that only record cluster time.
    ticks: usize,
    /// Everything else that a failover loop proposed, with the reply if it was committed.
    proposed: Vec<(Command, Option<Reply>)>,
    orders: Vec<(MachineName, Order)>,
    instance: u128,
}

fn machine(name: &str) -> MachineName {
    MachineName::new(name).expect("a name")
}

fn server(name: &str) -> ServerName {
    ServerName::new(name).expect("a name")
}

impl World {
    fn new() -> Self {
        Self {
            inner: Arc::default(),
            states: watch::Sender::new(Arc::default()),
            leadership: watch::Sender::new(None),
            began: Instant::now(),
        }
    }

    fn inner(&self) -> std::sync::MutexGuard<'_, Inner> {
        self.inner.lock().expect("no holder of this lock panics")
    }

    fn apply(&self, command: Command) -> Committed {
        let mut inner = self.inner();
        let revision = inner.state.revision().next();
        let ms = self.began.elapsed().as_millis() as u64;
        let entry = Entry {
            revision,
            term: Term(1),
            at: UnixMillis(1 + ms),
            elapsed: ClusterMillis(ms),
            request: command.into(),
        };
        let reply = inner.state.apply(&entry).reply;
        inner.state.check_invariants().expect("the invariants hold");
        Committed { revision, reply }
    }

    /// Publishes the current state to the watchers.
    fn publish(&self) {
        let state = Arc::new(self.inner().state.clone());
        self.states.send_replace(state);
    }

    fn commit(&self, command: Command) {
        let reply = self.apply(command).reply;
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
        self.publish();
    }

    fn machine(&self, name: &str) {
        let instance = {
            let mut inner = self.inner();
            inner.instance += 1;
            inner.instance
        };
        self.commit(Command::OpenMachine(OpenMachine {
            machine: machine(name),
            incarnation: Incarnation { boot_id: "b".into(), instance },
            profile: MachineProfile { fence: FenceLevel::F2, ..MachineProfile::default() },
            swept: false,
            ttl_ms: 3_000,
        }));
    }

    fn server(&self, name: &str) {
        let spec = ServerSpec::new(["serve"]);
        self.commit(Command::PutServer { server: server(name), spec: Box::new(spec), if_version: None });
    }

    fn expire(&self, name: &str) {
        let session = self.inner().state.machine(&machine(name)).and_then(|machine| machine.session);
        let sessions = vec![session.expect("the machine has a session")];
        self.commit(Command::CloseSessions { sessions, term: Term(1) });
    }

    fn next(&self, outcomes: impl IntoIterator<Item = Outcome>) {
        self.inner().outcomes.extend(outcomes);
    }

    /// Starts this node's failover loop.
    fn start(&self) -> JoinHandle<()> {
        let clock = SinceNow(Instant::now());
        tokio::spawn(master::run(
            self.clone(),
            self.states.subscribe(),
            self.leadership.subscribe(),
            self.clone(),
            clock,
        ))
    }

    fn set_leading(&self, term: Option<u64>) {
        self.leadership.send_replace(term.map(Term));
    }

    /// Returns where a server is, once it is anywhere.
    async fn placed(&self, name: &str) -> MachineName {
        let mut states = self.states.subscribe();
        let on = |state: &State| match &state.server(&server(name))?.placement {
            Placement::Assigned(assignment) => Some(assignment.machine.clone()),
            _ => None,
        };
        let state = states.wait_for(|state| on(state).is_some());
        let state = timeout(LONG, state).await.expect("it is placed").expect("the channel is open").clone();
        on(&state).expect("as waited for")
    }

    fn proposals(&self) -> Vec<&'static str> {
        self.inner().proposed.iter().map(|(command, _)| command.name()).collect()
    }

    fn refused(&self) -> usize {
        self.inner().proposed.iter().filter(|(_, reply)| matches!(reply, Some(Reply::Refused(_)))).count()
    }
}

impl Propose for World {
    async fn propose(&self, _: Request) -> Result<Committed, NotCommitted> {
        panic!("a master proposes for itself only: nothing of it is forwarded");
    }

    async fn propose_internal(&self, request: Request) -> Result<Committed, NotCommitted> {
        sleep(Duration::from_millis(1)).await;
        let command = request.command;
        if command == Command::tick(Term(1)) {
            self.inner().ticks += 1;
            let committed = self.apply(command);
            self.publish();
            return Ok(committed);
        }
        let outcome = self.inner().outcomes.pop_front().unwrap_or(Outcome::Committed);
        if outcome == Outcome::Overtaken {
            let Command::Assign(assign) = &command else { panic!("{command:?}") };
            self.commit(Command::SetWanted { server: assign.server.clone(), wanted: Wanted::Stopped });
        }
        let committed = (outcome != Outcome::Lost).then(|| self.apply(command.clone()));
        self.inner().proposed.push((command, committed.as_ref().map(|committed| committed.reply.clone())));
        if committed.is_some() {
            // Watchers see the commit slightly later than its proposer. They never see a lost proposal.
            let world = self.clone();
            tokio::spawn(async move {
                sleep(Duration::from_millis(3)).await;
                world.publish();
            });
        }
        match outcome {
            Outcome::ReplyLost => Err(NotCommitted::Unknown),
            _ => committed.ok_or(NotCommitted::NoLeader),
        }
    }

    fn leading(&self) -> Option<Term> {
        *self.leadership.borrow()
    }
}

impl NodeManager for World {
    fn order(&self, machine: &MachineName, order: &Order) {
        self.inner().orders.push((machine.clone(), order.clone()));
    }
}

struct SinceNow(Instant);

impl LeaderClock for SinceNow {
    fn now(&self) -> Duration {
        self.0.elapsed()
    }
}

#[tokio::test(start_paused = true)]
async fn each_assignment_is_proposed_once() {
    let world = World::new();
    let master = world.start();
    world.machine("m1");
    world.machine("m2");
    world.server("a");
    world.server("b");
    sleep(LONG).await;
    assert_eq!(world.proposals(), [""; 0], "it is not the leader");

    world.set_leading(Some(1));
    world.placed("a").await;
    let origin = world.placed("b").await;
    sleep(LONG).await;
    assert_eq!(world.proposals(), ["assign", "assign"], "and then nothing more");

    // A machine dies: the grace of its fence passes, and what ran there is placed elsewhere, once.
    let total = 3 + usize::from(world.placed("a").await == origin);
    let died = Instant::now();
    world.expire(origin.as_str());
    let target = world.placed("b").await;
    assert_ne!(target, origin);
    let grace = FenceLevel::F2.grace_ms().map(Duration::from_millis).expect("it has one");
    assert!(died.elapsed() >= grace, "placed again after {:?}", died.elapsed());
    sleep(LONG).await;
    assert_eq!((world.proposals().len(), world.refused()), (total, 0), "{:?}", world.proposals());
    assert!(!master.is_finished());
}

#[tokio::test(start_paused = true)]
async fn proposals_carry_the_leaders_term() {
    let world = World::new();
    let _master = world.start();
    world.machine("m1");
    world.set_leading(Some(1));
    world.server("a");
    world.placed("a").await;
    // The log is in term 1 and this leadership in another, so none of its proposals takes effect.
    world.set_leading(Some(7));
    world.server("b");
    timeout(LONG, async {
        while world.refused() == 0 {
            sleep(Duration::from_millis(1)).await;
        }
    })
    .await
    .expect("it proposes in its new term");
    let Command::Assign(assign) = world.inner().proposed[1].0.clone() else { panic!("{:?}", world.proposals()) };
    assert_eq!((assign.server, assign.term), (server("b"), Term(7)));
}

#[tokio::test(start_paused = true)]
async fn refused_or_lost_proposal_is_planned_again_from_the_current_state() {
    let world = World::new();
    let _master = world.start();
    world.machine("m1");
    world.set_leading(Some(1));

    world.next([Outcome::Lost, Outcome::Lost]);
    world.server("lost");
    world.placed("lost").await;
    sleep(LONG).await;
    assert_eq!(world.proposals(), ["assign"; 3], "two were lost, the third one counts");

    // It is committed but the reply is lost, so the loop learns the outcome from the state.
    world.next([Outcome::ReplyLost]);
    world.server("reply-lost");
    world.placed("reply-lost").await;
    sleep(LONG).await;
    assert_eq!(world.proposals().len(), 4, "it is there already");

    // An operator is quicker: the proposal is refused, and the loop does what is wanted now.
    world.next([Outcome::Overtaken]);
    world.server("overtaken");
    sleep(LONG).await;
    assert_eq!((world.proposals().len(), world.refused()), (5, 1));
    world.commit(Command::SetWanted { server: server("overtaken"), wanted: Wanted::Running });
    world.placed("overtaken").await;
    sleep(LONG).await;
    assert_eq!((world.proposals().len(), world.refused()), (6, 1));
}

#[tokio::test(start_paused = true)]
async fn loop_stops_with_its_leadership_and_a_successor_resumes_at_any_point() {
    let world = World::new();
    let first = world.start();
    world.machine("m1");
    world.machine("m2");
    world.server("a");
    world.set_leading(Some(1));
    let origin = world.placed("a").await;
    // It loses the leadership during a grace period, and does nothing more, however long that lasts.
    world.expire(origin.as_str());
    sleep(Duration::from_millis(1)).await;
    world.set_leading(None);
    sleep(LONG).await;
    assert_eq!(world.proposals(), ["assign"], "it acted after its term");

    // It leads again, and restarts the grace period, because it does not know what it missed.
    let reelected = Instant::now();
    world.set_leading(Some(1));
    assert_ne!(world.placed("a").await, origin);
    let grace = FenceLevel::F2.grace_ms().map(Duration::from_millis).expect("it has one");
    assert!(reelected.elapsed() >= grace, "placed {:?} after its term began", reelected.elapsed());

    // Its process ends while its proposal is under way, and is committed all the same: the next one finds it done.
    world.next([Outcome::ReplyLost]);
    world.server("b");
    sleep(Duration::from_millis(1)).await;
    first.abort();
    assert!(first.await.expect_err("it was ended").is_cancelled());
    world.placed("b").await;
    let before = world.proposals().len();
    let second = world.start();
    world.server("c");
    world.placed("c").await;
    sleep(LONG).await;
    assert_eq!((world.proposals().len(), world.refused()), (before + 1, 0), "{:?}", world.proposals());
    assert!(!second.is_finished());
}

#[tokio::test(start_paused = true)]
async fn loop_ends_when_the_state_channel_closes() {
    let (states, seen) = watch::channel(Arc::new(State::default()));
    let (_leadership, leadership) = watch::channel(None);
    let world = World::new();
    let master = tokio::spawn(master::run(world.clone(), seen, leadership, world, SinceNow(Instant::now())));
    drop(states);
    timeout(LONG, master).await.expect("it ends").expect("no panic");
}

#[tokio::test(start_paused = true)]
async fn node_manager_gets_only_committed_orders() {
    let world = World::new();
    let _master = world.start();
    world.machine("m1");
    world.set_leading(Some(1));
    world.next([Outcome::Lost]);
    world.server("a");
    world.placed("a").await;
    sleep(LONG).await;
    let inner = world.inner();
    let token = inner.state.server(&server("a")).and_then(|server| server.last_token).expect("it is placed");
    let orders: Vec<_> = inner.orders.iter().map(|(machine, order)| (machine.as_str(), order.token)).collect();
    assert_eq!(orders, [("m1", token)], "once, and only for what was committed");
}

#[tokio::test(start_paused = true)]
async fn idle_leader_records_cluster_time_until_maintenance_ends() {
    let world = World::new();
    let maintenance = Some(Pause { why: "work".into(), until: Some(UnixMillis(150_000)) });
    world
        .commit(Command::PutPolicy { policy: Box::new(Policy { maintenance, ..Policy::default() }), if_version: None });
    let master = world.start();
    world.set_leading(Some(1));
    sleep(LONG).await;
    master.abort();
    let inner = world.inner();
    assert_eq!((inner.ticks + inner.proposed.len(), &inner.state.policy().maintenance), (3, &None));
    assert!(inner.state.elapsed().0.abs_diff(150_000) < 1_000);
}
