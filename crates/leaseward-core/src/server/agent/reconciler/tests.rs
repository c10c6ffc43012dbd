//! The agent's decisions about one server, without a process or a clock.

use std::sync::Arc;

use leaseward_machine::limits::TRY_LATER_PAUSE;
use leaseward_machine::{BootInstant, Error, HookOutcome, SupervisorEvent, SupervisorEventKind};
use leaseward_state::Generation;
use leaseward_state::server::{AddressOrders, Announce, Certificate, Exit, FloatingAddress, Hook, HookStep};

use super::*;
use crate::server::agent::RETRY_AFTER;
use crate::server::agent::kills::Kill;

const TTL: Duration = Duration::from_secs(9);
const NOTHING: [&str; 0] = [];

/// A reconciler in the session that revision 5 opened. Its methods return the effects as short texts.
struct Agent {
    reconciler: Reconciler,
    now: Instant,
    facts: Facts,
}

fn web() -> ServerName {
    ServerName::new("web").unwrap()
}

fn token(revision: u64) -> FencingToken {
    FencingToken::new(Generation(0), Revision(revision))
}

fn run(spec: ServerSpec) -> Action {
    Action::Run { version: 1, spec: Box::new(spec), paused: false, clients: Vec::new() }
}

fn spec() -> ServerSpec {
    ServerSpec { start_timeout_ms: 10_000, ..ServerSpec::new(["serve"]) }
}

fn certificate(revision: u64) -> Certificate {
    Certificate { token: token(revision), boot_id: String::new(), proven_at_boottime_ns: 0, exit: Exit::Signal(9) }
}

fn exited(revision: u64) -> SupervisorEventKind {
    SupervisorEventKind::Exited { exit: Exit::Signal(9), certificate: certificate(revision), restarts_in: None }
}

/// Returns the name of a value's variant.
fn variant(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}

impl Agent {
    fn adopting(adopted: &[Adopted]) -> Self {
        let grants = Grants { held: Arc::default(), ttl: TTL, left: TTL, deadline: BootInstant(1), is_in_doubt: false };
        let facts = Facts { grants, held_mounts: BTreeMap::new(), kills: BTreeMap::new(), is_probed: false };
        let now = Instant::now();
        Self { reconciler: Reconciler::new(MachineName::new("m1").unwrap(), SessionId(5), adopted, now), now, facts }
    }

    /// Returns an agent that is starting the server under token 7.
    fn starting() -> Self {
        let mut agent = Self::adopting(&[]);
        agent.grant(7);
        assert_eq!(agent.order(7, run(spec())), ["Start 7"]);
        agent
    }

    fn running() -> Self {
        let mut agent = Self::starting();
        assert_eq!(agent.started(Ok(())), NOTHING);
        agent
    }

    fn pass(&mut self) -> Vec<String> {
        let effects = self.reconciler.reconcile(self.now, &self.facts);
        self.describe(effects)
    }

    /// Every end is confirmed. Effects that need no decision are left out.
    fn describe(&mut self, effects: Vec<Effect>) -> Vec<String> {
        let mut texts = Vec::new();
        for effect in effects {
            texts.push(match effect {
                Effect::Spawn(Step::Start(order)) => format!("Start {}", order.token),
                Effect::Spawn(Step::Stop { token, mode, retires, .. }) => {
                    format!("{} {token}{}", variant(&mode), if retires { "" } else { " to restart" })
                }
                Effect::Report(Command::ReportServer { token, report, .. }) => match report {
                    ServerReport::Status { status, .. } => format!("{} {token}", variant(&status)),
                    ServerReport::Dead { failure: Some(_), .. } => format!("Failed {token}"),
                    report => format!("{} {token}", variant(&report)),
                },
                Effect::ConfirmEnd(end) => {
                    let effects = self.reconciler.handle(self.now, Input::EndConfirmed(end));
                    self.describe(effects).concat()
                }
                Effect::Spawn(Step::Pause(_)) | Effect::Retire(..) | Effect::ReportIfRoom(_) => continue,
                Effect::RenewNow | Effect::SetStopLead(_) => continue,
                Effect::Spawn(step) => variant(&step),
                other => variant(&other),
            });
        }
        texts
    }

    fn input(&mut self, input: Input) -> Vec<String> {
        let effects = self.reconciler.handle(self.now, input);
        [self.describe(effects), self.pass()].concat()
    }

    fn wait(&mut self, time: Duration) -> Vec<String> {
        self.now += time;
        self.pass()
    }

    fn grant(&mut self, revision: u64) -> Vec<String> {
        self.facts.grants.held = Arc::new([(web().lease(), token(revision))].into());
        self.pass()
    }

    fn view(&mut self, revision: u64, orders: Vec<Order>) -> Vec<String> {
        let view = MachineView { revision: Revision(revision), orders, ..MachineView::default() };
        self.input(Input::View(view))
    }

    fn order(&mut self, revision: u64, action: Action) -> Vec<String> {
        self.view(20, vec![Order { server: web(), token: token(revision), action }])
    }

    fn started(&mut self, outcome: Result<(), Error>) -> Vec<String> {
        self.input(Input::Started { server: web(), token: token(7), outcome, may_be_alive: false })
    }

    fn stopped(&mut self, revision: u64, outcome: Result<Certificate, Error>) -> Vec<String> {
        self.input(Input::Stopped { server: web(), token: token(revision), outcome })
    }

    fn event(&mut self, revision: u64, what: SupervisorEventKind) -> Vec<String> {
        let event = SupervisorEvent { server: web(), token: token(revision), attempt: 0, what };
        self.input(Input::Event(ServerEvent { event, is_miss_tolerated: false, ran_out_of_lease: false }))
    }
}

#[test]
fn server_starts_once_and_only_under_a_valid_renewal_of_its_token() {
    let mut agent = Agent::adopting(&[]);
    assert_eq!([agent.order(7, run(spec())), agent.grant(6)].concat(), NOTHING);
    agent.facts.grants.is_in_doubt = true;
    assert_eq!(agent.grant(7), NOTHING);
    (agent.facts.grants.is_in_doubt, agent.facts.grants.left) = (false, Duration::ZERO);
    assert_eq!(agent.pass(), NOTHING);

    agent.facts.grants.left = TTL;
    assert_eq!(agent.pass(), ["Start 7"]);
    assert_eq!([agent.order(7, run(spec())), agent.started(Ok(())), agent.pass()].concat(), NOTHING);
}

#[test]
fn ended_instance_is_not_started_again_by_an_old_view() {
    let mut agent = Agent::running();
    assert_eq!(agent.event(7, exited(7)), ["Failed 7"]);
    assert_eq!([agent.order(7, run(spec())), agent.order(7, Action::Kill)].concat(), NOTHING);
    assert_eq!([agent.grant(9), agent.order(9, run(spec()))].concat(), ["Start 9"]);
}

#[test]
fn record_is_dropped_once_its_server_has_ended_and_left_the_view_and_the_session() {
    let mut agent = Agent::running();
    assert_eq!(agent.view(21, Vec::new()), ["Force 7"]);
    agent.facts.grants.held = Arc::default();
    assert_eq!(agent.stopped(7, Ok(certificate(7))), ["Dead 7"]);
    assert!(agent.reconciler.records.is_empty());

    let mut agent = Agent::running();
    assert_eq!([agent.event(7, exited(7)), agent.view(21, Vec::new())].concat(), ["Failed 7"]);
    assert_eq!(agent.reconciler.records.len(), 1, "the session still holds the lease");
    agent.facts.grants.held = Arc::default();
    assert_eq!(agent.pass(), NOTHING);
    assert!(agent.reconciler.records.is_empty());
}

#[test]
fn end_is_remembered_while_the_view_is_older_than_its_token() {
    let mut agent = Agent::adopting(&[]);
    assert_eq!([agent.view(6, Vec::new()), agent.event(7, exited(7))].concat(), ["Failed 7"]);
    assert_eq!([agent.grant(7), agent.order(7, run(spec()))].concat(), NOTHING);
}

#[test]
fn stop_cancels_a_start_and_reports_its_outcome() {
    let mut agent = Agent::starting();
    assert_eq!(agent.order(7, Action::Stop { grace_ms: 1 }), ["Graceful 7"]);
    assert_eq!([agent.started(Ok(())), agent.event(7, exited(7))].concat(), NOTHING);
    assert_eq!(agent.stopped(7, Ok(certificate(7))), ["Dead 7"]);
}

#[test]
fn result_or_event_of_another_token_does_not_forget_the_instance() {
    let mut agent = Agent::running();
    assert_eq!(agent.stopped(6, Ok(certificate(6))), NOTHING);
    assert_eq!(agent.event(6, exited(6)), ["Failed 6"]);
    assert!(agent.reconciler.has_instances());

    assert_eq!(agent.order(9, Action::Kill), ["Force 7"]);
    assert_eq!(agent.stopped(7, Ok(certificate(7))), ["Dead 7", "Force 9"]);
}

#[test]
fn instance_without_an_order_is_killed_unless_the_view_is_older() {
    let mut agent = Agent::running();
    assert_eq!(agent.view(6, Vec::new()), NOTHING);
    assert_eq!(agent.view(8, Vec::new()), ["Force 7"]);
}

#[test]
fn missing_instance_is_absent_only_if_this_session_was_assigned_it() {
    for (revision, expected) in [(7, &["Absent 7"][..]), (4, &[])] {
        let mut agent = Agent::adopting(&[]);
        agent.order(revision, Action::Kill);
        assert_eq!(agent.stopped(revision, Err(Error::NotHere { server: "web".into() })), expected);
    }
}

#[test]
fn new_spec_is_applied_in_place_and_only_the_new_run_can_fail() {
    let mut agent = Agent::running();
    assert_eq!(agent.order(7, run(ServerSpec { priority: 3, ..spec() })), ["Revise"]);
    assert_eq!(agent.order(7, run(ServerSpec::new(["other"]))), ["Graceful 7 to restart"]);
    assert_eq!(agent.stopped(7, Ok(certificate(7))), ["Start 7"]);
    assert_eq!(agent.event(7, exited(7)), NOTHING);

    // The new run's exit overtakes the result of its start.
    assert_eq!(agent.event(7, SupervisorEventKind::Started { pid: 1 }), ["Starting 7"]);
    assert_eq!(agent.event(7, exited(7)), ["Failed 7"]);
    assert_eq!(agent.started(Ok(())), NOTHING);
    assert!(!agent.reconciler.has_instances());
}

fn with_addresses(ips: &[&str]) -> ServerSpec {
    let announce = Announce::BeforeStart;
    let address = |ip: &&str| FloatingAddress {
        ip: (*ip).into(),
        interface: None,
        announce,
        tickle: false,
        network_fence: false,
    };
    ServerSpec { addresses: ips.iter().map(address).collect(), ..spec() }
}

#[test]
fn addresses_change_in_place_if_the_cluster_expects_that_and_no_hook_has_added_them() {
    let (one, two) = (with_addresses(&["10.0.0.1"]), with_addresses(&["10.0.0.1", "10.0.0.2"]));
    let hooks = [(HookStep::AddressAdd, Hook::new(vec!["add".into()], 1))].into();
    let hooked = ServerSpec { hooks, ..one.clone() };
    let order = |agent: &mut Agent, version, spec: &ServerSpec, is_revised: bool| {
        let action = Action::Run { version, spec: Box::new(spec.clone()), paused: false, clients: Vec::new() };
        let addresses =
            AddressOrders { revised: is_revised.then(web).into_iter().collect(), ..AddressOrders::default() };
        let orders = vec![Order { server: web(), token: token(7), action }];
        agent.input(Input::View(MachineView { revision: Revision(20), orders, addresses, ..MachineView::default() }))
    };
    let adopting = |spec: &ServerSpec| {
        let spec = spec.clone();
        Agent::adopting(&[Adopted {
            server: web(),
            token: token(7),
            pid: 1,
            deadline: BootInstant(1),
            attempt: 0,
            spec,
        }])
    };
    assert_eq!(order(&mut adopting(&one), 2, &two, false), ["Graceful 7 to restart"]);

    // An earlier agent may have changed the addresses, so even an equal spec is applied.
    let mut agent = adopting(&one);
    assert_eq!([order(&mut agent, 3, &one, true), agent.pass()].concat(), ["Revise"]);
    assert_eq!(order(&mut agent, 4, &two, true), ["Revise"]);
    assert_eq!(agent.event(7, SupervisorEventKind::AddressesChanged { version: 4, unclaimed: Vec::new() }), ["Report"]);

    let mut agent = adopting(&hooked);
    assert_eq!(order(&mut agent, 2, &one, false), ["Revise"]);
    assert_eq!(order(&mut agent, 3, &two, true), ["Graceful 7 to restart"]);
}

#[test]
fn start_that_a_hook_defers_is_retried_after_a_pause() {
    let mut agent = Agent::starting();
    let hook = |outcome| Err(Error::Hook { server: "web".into(), step: HookStep::PreStart, outcome, why: "".into() });
    for _ in 0..3 {
        assert_eq!([agent.started(hook(HookOutcome::TryLater)), agent.wait(TRY_LATER_PAUSE / 2)].concat(), NOTHING);
        assert_eq!(agent.wait(TRY_LATER_PAUSE / 2), ["Start 7"]);
    }
}

#[test]
fn failed_launch_is_reported_only_once_no_attempt_is_alive() {
    let mut agent = Agent::starting();
    let failure = || Err(Error::Launch { server: "web".into(), why: String::new() });
    let started = Input::Started { server: web(), token: token(7), outcome: failure(), may_be_alive: true };
    assert_eq!([agent.input(started), agent.wait(TRY_LATER_PAUSE)].concat(), ["Start 7"]);
    assert_eq!(agent.started(failure()), ["NotStarted 7"]);
}

#[test]
fn leftovers_of_an_earlier_run_are_retried_with_backoff_until_the_start_times_out() {
    let mut agent = Agent::starting();
    let remains = || Err(Error::Remains { server: "web".into(), token: token(3), why: "".into() });
    assert_eq!(agent.started(remains()), ["Stuck 7"]);

    let mut pauses = Vec::new();
    for _ in 0..7 {
        pauses.push(agent.reconciler.next_pass(agent.now, &agent.facts.grants).unwrap() - agent.now);
        assert_eq!([agent.wait(pauses[pauses.len() - 1]), agent.started(remains())].concat(), ["Start 7"]);
    }
    assert_eq!((pauses[0].as_millis(), pauses[1].as_millis(), pauses[6]), (10, 20, RETRY_AFTER));
    assert_eq!([agent.wait(Duration::from_secs(10)), agent.started(remains())].concat(), ["Start 7", "NotStarted 7"]);
}

#[test]
fn server_stops_one_budget_before_the_deadline_even_while_it_drains() {
    let mut agent = Agent::running();
    agent.facts.is_probed = true;
    assert_eq!([agent.order(7, Action::Stop { grace_ms: 1 }), agent.pass()].concat(), ["Drain"]);
    let budget = stop_budget(TTL, false);
    assert_eq!(agent.reconciler.next_pass(agent.now, &agent.facts.grants), Some(agent.now + TTL - budget));

    agent.facts.grants.left = budget;
    assert_eq!([agent.pass(), agent.input(Input::Drained(web(), token(7)))].concat(), ["InTime 7"]);
}

#[test]
fn announced_kill_holds_back_the_stop_and_a_confirmed_one_overtakes_it() {
    let mut agent = Agent::running();
    agent.facts.kills.insert(web(), Kill::Announced);
    assert_eq!(agent.order(7, Action::Stop { grace_ms: 1 }), NOTHING);
    agent.facts.kills.clear();
    assert_eq!(agent.pass(), ["Graceful 7"]);

    agent.facts.kills.insert(web(), Kill::Confirmed);
    assert_eq!(agent.pass(), ["Force 7"]);
    agent.facts.kills.clear();
    assert_eq!([agent.stopped(7, Ok(certificate(7))), agent.stopped(7, Ok(certificate(7)))].concat(), ["Dead 7"]);
}

#[test]
fn mounts_of_an_earlier_instance_hold_back_every_order() {
    let mut agent = Agent::adopting(&[]);
    agent.facts.held_mounts.insert(web(), token(6));
    assert_eq!([agent.grant(7), agent.order(7, Action::Kill), agent.order(7, run(spec()))].concat(), NOTHING);
    agent.facts.held_mounts.insert(web(), token(7));
    assert_eq!(agent.pass(), ["Start 7"]);
}

#[test]
fn adopted_server_keeps_its_status_until_its_checks_are_overdue() {
    let adopted =
        [Adopted { server: web(), token: token(7), pid: 1, deadline: BootInstant(1), attempt: 0, spec: spec() }];
    for (is_ready, expected) in [(true, "Running 7"), (false, "Starting 7")] {
        let mut agent = Agent::adopting(&adopted);
        assert_eq!(
            [agent.order(7, run(spec())), agent.event(7, SupervisorEventKind::Started { pid: 1 })].concat(),
            NOTHING
        );
        let ready = if is_ready { agent.event(7, SupervisorEventKind::Ready { pid: 1 }) } else { Vec::new() };
        assert_eq!([ready, agent.wait(crate::limits::ADOPTED_READY_TIMEOUT)].concat(), [expected]);
    }
}

#[test]
fn preparation_runs_once_for_each_instance_and_ends_with_its_order() {
    let mut agent = Agent::adopting(&[]);
    let prepare = || Action::Prepare { spec: Box::new(spec()) };
    let prepared = |revision| Input::Prepared { server: web(), token: token(revision), failure: None };
    assert_eq!([agent.order(7, prepare()), agent.pass(), agent.order(9, prepare())].concat(), ["Prepare", "Prepare"]);
    assert_eq!([agent.input(prepared(7)), agent.input(prepared(9))].concat(), ["Report"]);
    assert_eq!(agent.view(21, Vec::new()), ["EndPreparation"]);
}
