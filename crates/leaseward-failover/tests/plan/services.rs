//! Services: the policies, and the rule that a service is granted only when it is known to be inactive.

use std::collections::BTreeMap;

use leaseward_failover::plan::service::{ServicePlanner, next_host};
use leaseward_state::audit::Principal;
use leaseward_state::command::Acquire;
use leaseward_state::order::Action;
use leaseward_state::policy::Pause;
use leaseward_state::server::{Cause, Destination, Wanted};
use leaseward_state::service::MigrationPolicy::{self, ExactlyOnce, FailureRecovery, Manual};
use leaseward_state::service::ServiceReport::{
    self, ActivateFailed, Activated, Claim, DeactivateFailed, Deactivated, HostExited, Unhealthy,
};
use leaseward_state::service::{Activation, ServiceAction, ServiceSpec};
use leaseward_state::{Command, Reply, ServiceName, State, Term, UnixMillis};

use crate::world::{Rng, World, machine, machines, ms, server};

fn queue() -> ServiceName {
    "queue".parse().expect("a name")
}

fn put(policy: MigrationPolicy, candidates: &[&str]) -> ServiceAction {
    let spec = ServiceSpec {
        candidates: candidates.iter().map(|name| server(name)).collect(),
        policy,
        activate: vec!["on".into()],
        activate_timeout_ms: 1_000,
        deactivate: vec!["off".into()],
        deactivate_timeout_ms: 1_000,
        environment: BTreeMap::new(),
        check: None,
    };
    ServiceAction::Put { spec, if_version: None }
}

/// The servers `a` on m1 and `b` on m2, and the service `queue`.
struct Fixture {
    world: World,
    planner: ServicePlanner,
}

impl Fixture {
    fn defined(policy: MigrationPolicy) -> Self {
        let mut world = World::with_three_machines();
        world.subscribe();
        world.policy(|policy| policy.quarantine_losses = 0);
        world.server("a", |spec| spec.candidates = machines(&["m1"]));
        world.server("b", |spec| spec.candidates = machines(&["m2"]));
        world.converge();
        world.apply(put(policy, &["a", "b"]).on(&queue()));
        Self { world, planner: ServicePlanner::default() }
    }

    fn active(policy: MigrationPolicy) -> Self {
        let mut fixture = Self::defined(policy);
        assert_eq!(fixture.host_after(0), "a");
        assert!(fixture.report(Claim) && fixture.report(Activated));
        fixture
    }

    fn accepts(&mut self, command: Command) -> bool {
        !matches!(self.world.apply(command), Reply::Refused(_))
    }

    fn act(&mut self, action: ServiceAction) -> bool {
        self.accepts(action.on(&queue()))
    }

    fn activation(&self) -> Option<Activation> {
        self.world.state.service(&queue())?.activation.clone()
    }

    fn report(&mut self, report: ServiceReport) -> bool {
        self.activation().is_some_and(|at| self.act(ServiceAction::Report { token: at.token, attempt: 0, report }))
    }

    /// Proposes a grant that the planner did not choose.
    fn grant(&mut self, to: &str) -> bool {
        let seen = self.world.state.service(&queue()).map(|service| service.modified);
        seen.is_some_and(|seen| self.act(ServiceAction::Grant { to: server(to), seen, term: Term(1) }))
    }

    /// Plans before and after a wait. Returns the host, or an empty string.
    fn host_after(&mut self, wait_ms: u64) -> String {
        for wait in [0, wait_ms, 0] {
            self.world.now += ms(wait);
            let mut plan = self.world.plan(Term(1));
            self.planner.extend(&mut plan, &self.world.state, self.world.now, Term(1));
            plan.commands.into_iter().for_each(|command| drop(self.world.apply(command)));
        }
        self.activation().map(|at| at.server.to_string()).unwrap_or_default()
    }

    fn order_of_a(&self) -> Action {
        self.world.state.orders(&machine("m1")).remove(0).action
    }
}

#[test]
fn host_stops_after_its_service_and_only_exactly_once_moves() {
    for (policy, meanwhile, finally) in [(ExactlyOnce, "b", "b"), (FailureRecovery, "", "a"), (Manual, "", "a")] {
        let mut fixture = Fixture::active(policy);
        fixture.world.set_wanted("a", Wanted::Stopped);
        assert!(matches!(fixture.order_of_a(), Action::Run { .. }) && !fixture.grant("b"));
        assert!(fixture.report(Deactivated));
        assert_eq!(fixture.world.converge(), "-a");
        assert_eq!(fixture.host_after(0), meanwhile, "{policy:?}");
        fixture.world.set_wanted("a", Wanted::Running);
        fixture.world.converge();
        assert_eq!(fixture.host_after(0), finally, "{policy:?}");
    }
}

#[test]
fn service_that_waits_for_its_stopped_host_names_the_policy() {
    for (policy, reason) in [(Manual, "is manual"), (FailureRecovery, "moves the service only after a failure")] {
        let mut fixture = Fixture::active(policy);
        fixture.world.set_wanted("a", Wanted::Stopped);
        assert!(fixture.report(Deactivated));
        fixture.world.converge();
        let state = &fixture.world.state;
        let next = next_host(state, &queue(), state.service(&queue()).unwrap());
        assert_eq!(next, Err(format!("a is not running, and the policy {reason}")));
    }
}

#[test]
fn service_leaves_a_lost_host_only_after_its_grace() {
    for (policy, next) in [(ExactlyOnce, "b"), (FailureRecovery, "b"), (Manual, "")] {
        let mut fixture = Fixture::active(policy);
        fixture.world.close("m1");
        assert_eq!(fixture.host_after(99), "a");
        assert!(!fixture.grant("b"));
        assert_eq!(fixture.host_after(1), next, "{policy:?}");
        assert_eq!(fixture.world.announced().contains(&"failover service/queue".to_owned()), next == "b");
    }
}

#[test]
fn failed_service_tries_the_other_candidate_and_then_backs_off() {
    for (policy, attempts) in [(FailureRecovery, [(0, "b"), (1_000, "a")]), (Manual, [(1_000, "a"), (2_000, "a")])] {
        let mut fixture = Fixture::active(policy);
        for (backoff, host) in attempts {
            assert!(fixture.report(Unhealthy("sick".into())) && fixture.report(Deactivated));
            assert!(backoff == 0 || fixture.host_after(backoff - 1).is_empty());
            assert_eq!(fixture.host_after(1), host);
            assert!(fixture.report(Claim) && fixture.report(Activated));
        }
    }
}

#[test]
fn service_of_a_lost_host_returns_to_a_candidate_where_it_failed() {
    let mut fixture = Fixture::active(FailureRecovery);
    assert!(fixture.report(Unhealthy("sick".into())) && fixture.report(Deactivated));
    assert_eq!(fixture.host_after(0), "b");
    assert!(fixture.report(Claim) && fixture.report(Activated));
    fixture.world.close("m2");
    assert_eq!(fixture.host_after(100), "", "a second failure in a row backs off");
    assert_eq!(fixture.host_after(1_000), "a");
}

#[test]
fn overdue_deactivation_kills_the_host_before_the_next_grant() {
    let mut fixture = Fixture::active(Manual);
    assert!(fixture.act(ServiceAction::Move { to: server("b") }));
    assert_eq!(fixture.host_after(31_999), "a");
    assert_ne!(fixture.order_of_a(), Action::Kill);
    assert_eq!(fixture.host_after(3_600_000), "a");
    assert_eq!(fixture.order_of_a(), Action::Kill);
    assert_eq!(fixture.world.converge(), "-a +a@m1");
    assert_eq!(fixture.host_after(0), "b");
}

#[test]
fn spec_that_never_worked_costs_one_host_until_an_operator_acts() {
    let killed = [Claim, ActivateFailed("x".into()), DeactivateFailed("y".into())];
    let never_healthy = [Claim, Activated, ActivateFailed("x".into()), DeactivateFailed("y".into())];
    let resumes = [ServiceAction::Move { to: server("b") }, put(FailureRecovery, &["b"])];
    for (reports, resume) in [&killed[..], &never_healthy].into_iter().zip(resumes) {
        let mut fixture = Fixture::defined(ExactlyOnce);
        assert_eq!(fixture.host_after(0), "a");
        assert!(reports.iter().all(|report| fixture.report(report.clone())));
        fixture.world.converge();
        assert_eq!(fixture.host_after(3_600_000), "");
        assert!(!fixture.grant("b"));
        assert_eq!(fixture.world.state.service_halt(&queue()), Some(&[server("a")][..]));
        assert_eq!(fixture.world.announced(), ["service_halted service/queue"]);
        assert!(fixture.act(resume));
        assert_eq!(fixture.host_after(0), "b");
    }
}

#[test]
fn spec_that_has_worked_is_retried_with_a_growing_delay() {
    let mut fixture = Fixture::active(ExactlyOnce);
    assert!(fixture.report(Unhealthy("x".into())) && fixture.report(DeactivateFailed("y".into())));
    fixture.world.converge();
    assert_eq!(fixture.host_after(0), "b");

    // Both servers soon are blocked, and are still tried.
    for seconds in [2, 4, 8, 16, 32, 60, 60] {
        assert!(
            [Claim, ActivateFailed("x".into()), DeactivateFailed("y".into())].into_iter().all(|it| fixture.report(it))
        );
        fixture.world.converge();
        assert_eq!(fixture.world.state.service_halt(&queue()), None);
        assert_eq!(fixture.host_after(seconds * 1_000 - 1), "");
        assert_ne!(fixture.host_after(1), "");
    }
}

#[test]
fn spec_whose_activation_crashes_its_host_does_not_reach_the_next() {
    let mut fixture = Fixture::defined(ExactlyOnce);
    assert_eq!(fixture.host_after(0), "a");
    assert!([Claim, HostExited, Claim, HostExited].into_iter().all(|it| fixture.report(it)));
    assert_eq!(fixture.world.state.service_halt(&queue()), Some(&[server("a")][..]));
    assert_eq!(fixture.host_after(3_600_000), "");
}

#[test]
fn grant_that_an_old_agent_ignores_is_withdrawn_with_a_reason() {
    let mut fixture = Fixture::defined(ExactlyOnce);
    assert_eq!(fixture.host_after(0), "a");
    let token = fixture.activation().unwrap().token;
    assert_eq!(fixture.host_after(10_000), "b");
    assert!(fixture.world.state.service(&queue()).unwrap().failures[&server("a")].why.reason().contains("upgrade"));
    assert!(!fixture.act(ServiceAction::Report { token, attempt: 0, report: Claim }));
}

#[test]
fn report_counts_only_from_the_hosts_machine_and_for_the_claimed_attempt() {
    let mut fixture = Fixture::active(ExactlyOnce);
    let token = fixture.activation().unwrap().token;
    let from = |name, attempt, report| {
        ServiceAction::Report { token, attempt, report }.on(&queue()).by(Principal::Member(machine(name)))
    };
    assert!(!fixture.accepts(from("m2", 0, HostExited)));
    assert!(fixture.accepts(from("m1", 0, HostExited)) && fixture.accepts(from("m1", 1, Claim)));
    assert!(!fixture.accepts(from("m1", 0, HostExited)));
}

#[test]
fn maintenance_suspends_checks_and_automatic_moves() {
    let mut fixture = Fixture::active(ExactlyOnce);
    fixture.world.policy(|policy| policy.maintenance = Some(Pause { why: "work".into(), until: None }));
    assert!(!fixture.report(Unhealthy("sick".into())));
    fixture.world.dead("a", Some("exit 1"));
    assert_eq!(fixture.host_after(60_000), "");
    assert!(fixture.act(ServiceAction::Move { to: server("b") }));
    assert_eq!(fixture.host_after(0), "b");
}

#[test]
fn lease_is_protected_only_while_the_service_exists() {
    let mut fixture = Fixture::active(ExactlyOnce);
    let (lease, token) = (queue().lease(), fixture.activation().unwrap().token);
    let [host, session] =
        ["m1", "m3"].map(|name| fixture.world.state.machine(&machine(name)).unwrap().session.unwrap());
    let acquire = Command::Acquire(Acquire {
        lease: lease.clone(),
        session,
        holder: "user".into(),
        wait: true,
        priority: 0,
        meta: BTreeMap::new(),
        lock_delay_ms: 0,
    });
    assert!(!fixture.accepts(Command::Release { lease: lease.clone(), token }));
    assert!(!fixture.accepts(Command::Revoke { lease: lease.clone(), token: None }));
    assert!(fixture.accepts(Command::EndSession { session: host }));
    assert!(!fixture.accepts(Command::EndDelay { lease: lease.clone(), token, term: Term(1) }));
    assert!(fixture.act(ServiceAction::Remove { if_version: None }));
    assert_eq!(fixture.host_after(3_099), "a");
    assert!(!fixture.accepts(acquire.clone()) && !fixture.act(put(Manual, &["b"])));
    assert_eq!(fixture.host_after(1), "");

    assert!(fixture.accepts(acquire) && !fixture.act(put(Manual, &["b"])));
    let token = fixture.world.state.token(&lease).unwrap();
    assert!(fixture.accepts(Command::Release { lease, token }) && fixture.act(put(Manual, &["b"])));
}

#[test]
fn restored_service_waits_for_every_candidate_because_it_may_have_moved() {
    let mut fixture = Fixture::active(ExactlyOnce);
    fixture.world.state = fixture.world.state.restored(UnixMillis(1)).unwrap();
    fixture.world.restart_agent("m1");
    fixture.world.apply_plan();
    fixture.world.ready("a");
    assert!(!fixture.grant("a"));
    assert_eq!(fixture.host_after(3_099), "");
    assert_eq!(fixture.host_after(1), "a");
}

#[test]
fn random_steps_never_grant_a_service_that_may_be_active() {
    let mut claims = 0;
    for seed in crate::seeds(15, 200) {
        let (mut fixture, mut rng) = (Fixture::defined(ExactlyOnce), Rng(seed));
        let (mut live, mut store) = (None::<Activation>, BTreeMap::new());
        for _ in 0..200 {
            let (host, machine) = [("a", "m1"), ("b", "m2")][rng.below(2) as usize];
            match rng.below(20) {
                0 => fixture.world.close(machine),
                1 | 2 => fixture.world.restart_agent(machine),
                3 => drop(fixture.act(ServiceAction::Move { to: server(host) })),
                4 => drop(fixture.act(ServiceAction::Remove { if_version: None })),
                5 => drop(fixture.act(put(FailureRecovery, &[host]))),
                6 => drop(fixture.act(put(ExactlyOnce, &["a", "b"]))),
                7 => drop(fixture.accepts(Command::Restart { server: server(host) })),
                8 => drop([DeactivateFailed, Unhealthy].map(|report| fixture.report(report("x".into())))),
                9 => drop(fixture.grant(host)),
                10 if fixture.report(Deactivated) || fixture.report(HostExited) => live = None,
                11..14 if fixture.report(Claim) && fixture.report(Activated) => {
                    (live, claims) = (fixture.activation(), claims + 1);
                }
                14..17 => drop(fixture.world.execute_orders(|| true)),
                _ => drop(fixture.host_after(rng.below(4).pow(10))),
            }
            for key in fixture.world.state.take_touched() {
                store.insert(key.clone(), fixture.world.state.record(&key));
            }
            let state = &fixture.world.state;
            live.take_if(|activation| {
                state.token(&activation.server.lease()) != Some(activation.server_token)
                    && state.unfenced_since(&activation.server).is_none()
            });
            assert!(
                live.iter().all(|activation| Some(activation.token) == fixture.activation().map(|now| now.token)),
                "seed {seed}"
            );
        }
        let stored = State::restore(store.into_iter().filter_map(|(key, record)| Some((key, record?)))).unwrap();
        assert!(stored.records().eq(fixture.world.state.records()), "seed {seed}");
    }
    assert!(claims > 25, "{claims}");
}

#[test]
fn host_without_its_network_stops_without_waiting_for_its_service() {
    let mut fixture = Fixture::active(ExactlyOnce);
    fixture.world.server("a", |spec| spec.candidates = machines(&["m1", "m3"]));
    let (token, to) = (
        fixture.activation().unwrap().server_token,
        Destination { machine: machine("m3"), cause: Cause::NetworkLost, back_to: None },
    );
    assert!(fixture.accepts(Command::Relocate { server: server("a"), token, to, term: Term(1) }));
    assert!(matches!(fixture.order_of_a(), Action::Stop { .. }) && !fixture.grant("b"));
}
