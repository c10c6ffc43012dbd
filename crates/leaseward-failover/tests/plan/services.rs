//! Services: the policies, and the rule that a service is granted only when it is known to be inactive.

use std::collections::BTreeMap;

use leaseward_failover::plan::service::ServicePlanner;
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

use crate::world::{Dice, World, machine, machines, ms, server};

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
struct Scene {
    world: World,
    planner: ServicePlanner,
}

impl Scene {
    fn defined(policy: MigrationPolicy) -> Self {
        let mut world = World::three();
        world.subscribe();
        world.policy(|policy| policy.quarantine_losses = 0);
        world.server("a", |spec| spec.candidates = machines(&["m1"]));
        world.server("b", |spec| spec.candidates = machines(&["m2"]));
        world.converge();
        world.apply(put(policy, &["a", "b"]).on(&queue()));
        Self { world, planner: ServicePlanner::default() }
    }

    fn active(policy: MigrationPolicy) -> Self {
        let mut scene = Self::defined(policy);
        assert_eq!(scene.host_after(0), "a");
        assert!(scene.report(Claim) && scene.report(Activated));
        scene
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
        let mut scene = Scene::active(policy);
        scene.world.wanted("a", Wanted::Stopped);
        assert!(matches!(scene.order_of_a(), Action::Run { .. }) && !scene.grant("b"));
        assert!(scene.report(Deactivated));
        assert_eq!(scene.world.converge(), "-a");
        assert_eq!(scene.host_after(0), meanwhile, "{policy:?}");
        scene.world.wanted("a", Wanted::Running);
        scene.world.converge();
        assert_eq!(scene.host_after(0), finally, "{policy:?}");
    }
}

#[test]
fn service_leaves_a_lost_host_only_after_its_grace() {
    for (policy, next) in [(ExactlyOnce, "b"), (FailureRecovery, "b"), (Manual, "")] {
        let mut scene = Scene::active(policy);
        scene.world.close("m1");
        assert_eq!(scene.host_after(99), "a");
        assert!(!scene.grant("b"));
        assert_eq!(scene.host_after(1), next, "{policy:?}");
        assert_eq!(scene.world.announced().contains(&"failover service/queue".to_owned()), next == "b");
    }
}

#[test]
fn failed_service_tries_the_other_candidate_and_then_backs_off() {
    for (policy, attempts) in [(FailureRecovery, [(0, "b"), (1_000, "a")]), (Manual, [(1_000, "a"), (2_000, "a")])] {
        let mut scene = Scene::active(policy);
        for (backoff, host) in attempts {
            assert!(scene.report(Unhealthy("sick".into())) && scene.report(Deactivated));
            assert!(backoff == 0 || scene.host_after(backoff - 1).is_empty());
            assert_eq!(scene.host_after(1), host);
            assert!(scene.report(Claim) && scene.report(Activated));
        }
    }
}

#[test]
fn overdue_deactivation_kills_the_host_before_the_next_grant() {
    let mut scene = Scene::active(Manual);
    assert!(scene.act(ServiceAction::Move { to: server("b") }));
    assert_eq!(scene.host_after(31_999), "a");
    assert_ne!(scene.order_of_a(), Action::Kill);
    assert_eq!(scene.host_after(3_600_000), "a");
    assert_eq!(scene.order_of_a(), Action::Kill);
    assert_eq!(scene.world.converge(), "-a +a@m1");
    assert_eq!(scene.host_after(0), "b");
}

#[test]
fn spec_that_never_worked_costs_one_host_until_an_operator_acts() {
    let killed = [Claim, ActivateFailed("x".into()), DeactivateFailed("y".into())];
    let never_healthy = [Claim, Activated, ActivateFailed("x".into()), DeactivateFailed("y".into())];
    let resumes = [ServiceAction::Move { to: server("b") }, put(FailureRecovery, &["b"])];
    for (reports, resume) in [&killed[..], &never_healthy].into_iter().zip(resumes) {
        let mut scene = Scene::defined(ExactlyOnce);
        assert_eq!(scene.host_after(0), "a");
        assert!(reports.iter().all(|report| scene.report(report.clone())));
        scene.world.converge();
        assert_eq!(scene.host_after(3_600_000), "");
        assert!(!scene.grant("b"));
        assert_eq!(scene.world.state.service_halt(&queue()), Some(&[server("a")][..]));
        assert_eq!(scene.world.announced(), ["service_halted service/queue"]);
        assert!(scene.act(resume));
        assert_eq!(scene.host_after(0), "b");
    }
}

#[test]
fn spec_that_has_worked_is_retried_with_a_growing_delay() {
    let mut scene = Scene::active(ExactlyOnce);
    assert!(scene.report(Unhealthy("x".into())) && scene.report(DeactivateFailed("y".into())));
    scene.world.converge();
    assert_eq!(scene.host_after(0), "b");

    // Both servers soon are blocked, and are still tried.
    for seconds in [2, 4, 8, 16, 32, 60, 60] {
        assert!(
            [Claim, ActivateFailed("x".into()), DeactivateFailed("y".into())].into_iter().all(|it| scene.report(it))
        );
        scene.world.converge();
        assert_eq!(scene.world.state.service_halt(&queue()), None);
        assert_eq!(scene.host_after(seconds * 1_000 - 1), "");
        assert_ne!(scene.host_after(1), "");
    }
}

#[test]
fn spec_whose_activation_crashes_its_host_does_not_reach_the_next() {
    let mut scene = Scene::defined(ExactlyOnce);
    assert_eq!(scene.host_after(0), "a");
    assert!([Claim, HostExited, Claim, HostExited].into_iter().all(|it| scene.report(it)));
    assert_eq!(scene.world.state.service_halt(&queue()), Some(&[server("a")][..]));
    assert_eq!(scene.host_after(3_600_000), "");
}

#[test]
fn grant_that_an_old_agent_ignores_is_withdrawn_with_a_reason() {
    let mut scene = Scene::defined(ExactlyOnce);
    assert_eq!(scene.host_after(0), "a");
    let token = scene.activation().unwrap().token;
    assert_eq!(scene.host_after(10_000), "b");
    assert!(scene.world.state.service(&queue()).unwrap().failures[&server("a")].why.contains("upgrade"));
    assert!(!scene.act(ServiceAction::Report { token, attempt: 0, report: Claim }));
}

#[test]
fn report_counts_only_from_the_hosts_machine_and_for_the_claimed_attempt() {
    let mut scene = Scene::active(ExactlyOnce);
    let token = scene.activation().unwrap().token;
    let from = |name, attempt, report| {
        ServiceAction::Report { token, attempt, report }.on(&queue()).by(Principal::Member(machine(name)))
    };
    assert!(!scene.accepts(from("m2", 0, HostExited)));
    assert!(scene.accepts(from("m1", 0, HostExited)) && scene.accepts(from("m1", 1, Claim)));
    assert!(!scene.accepts(from("m1", 0, HostExited)));
}

#[test]
fn maintenance_suspends_checks_and_automatic_moves() {
    let mut scene = Scene::active(ExactlyOnce);
    scene.world.policy(|policy| policy.maintenance = Some(Pause { why: "work".into(), until: None }));
    assert!(!scene.report(Unhealthy("sick".into())));
    scene.world.dead("a", Some("exit 1"));
    assert_eq!(scene.host_after(60_000), "");
    assert!(scene.act(ServiceAction::Move { to: server("b") }));
    assert_eq!(scene.host_after(0), "b");
}

#[test]
fn lease_is_protected_only_while_the_service_exists() {
    let mut scene = Scene::active(ExactlyOnce);
    let (lease, token) = (queue().lease(), scene.activation().unwrap().token);
    let [host, session] = ["m1", "m3"].map(|name| scene.world.state.machine(&machine(name)).unwrap().session.unwrap());
    let acquire = Command::Acquire(Acquire {
        lease: lease.clone(),
        session,
        holder: "user".into(),
        wait: true,
        priority: 0,
        meta: BTreeMap::new(),
        lock_delay_ms: 0,
    });
    assert!(!scene.accepts(Command::Release { lease: lease.clone(), token }));
    assert!(!scene.accepts(Command::Revoke { lease: lease.clone(), token: None }));
    assert!(scene.accepts(Command::EndSession { session: host }));
    assert!(!scene.accepts(Command::EndDelay { lease: lease.clone(), token, term: Term(1) }));
    assert!(scene.act(ServiceAction::Remove { if_version: None }));
    assert_eq!(scene.host_after(3_099), "a");
    assert!(!scene.accepts(acquire.clone()) && !scene.act(put(Manual, &["b"])));
    assert_eq!(scene.host_after(1), "");

    assert!(scene.accepts(acquire) && !scene.act(put(Manual, &["b"])));
    let token = scene.world.state.token(&lease).unwrap();
    assert!(scene.accepts(Command::Release { lease, token }) && scene.act(put(Manual, &["b"])));
}

#[test]
fn restored_service_waits_for_every_candidate_because_it_may_have_moved() {
    let mut scene = Scene::active(ExactlyOnce);
    scene.world.state = scene.world.state.anew(UnixMillis(1)).unwrap();
    scene.world.machine_again("m1");
    scene.world.carry_out();
    scene.world.ready("a");
    assert!(!scene.grant("a"));
    assert_eq!(scene.host_after(3_099), "");
    assert_eq!(scene.host_after(1), "a");
}

#[test]
fn random_steps_never_grant_a_service_that_may_be_active() {
    let mut claims = 0;
    for seed in crate::seeds(15, 200) {
        let (mut scene, mut dice) = (Scene::defined(ExactlyOnce), Dice(seed));
        let (mut live, mut store) = (None::<Activation>, BTreeMap::new());
        for _ in 0..200 {
            let (host, machine) = [("a", "m1"), ("b", "m2")][dice.below(2) as usize];
            match dice.below(20) {
                0 => scene.world.close(machine),
                1 | 2 => scene.world.machine_again(machine),
                3 => drop(scene.act(ServiceAction::Move { to: server(host) })),
                4 => drop(scene.act(ServiceAction::Remove { if_version: None })),
                5 => drop(scene.act(put(FailureRecovery, &[host]))),
                6 => drop(scene.act(put(ExactlyOnce, &["a", "b"]))),
                7 => drop(scene.accepts(Command::Restart { server: server(host) })),
                8 => drop([DeactivateFailed, Unhealthy].map(|report| scene.report(report("x".into())))),
                9 => drop(scene.grant(host)),
                10 if scene.report(Deactivated) || scene.report(HostExited) => live = None,
                11..14 if scene.report(Claim) && scene.report(Activated) => {
                    (live, claims) = (scene.activation(), claims + 1);
                }
                14..17 => drop(scene.world.obey(|| true)),
                _ => drop(scene.host_after(dice.below(4).pow(10))),
            }
            for key in scene.world.state.take_touched() {
                store.insert(key.clone(), scene.world.state.record(&key));
            }
            let state = &scene.world.state;
            live.take_if(|at| {
                state.token(&at.server.lease()) != Some(at.server_token) && state.unfenced_since(&at.server).is_none()
            });
            assert!(live.iter().all(|at| Some(at.token) == scene.activation().map(|now| now.token)), "seed {seed}");
        }
        let stored = State::restore(store.into_iter().filter_map(|(key, record)| Some((key, record?)))).unwrap();
        assert!(stored.records().eq(scene.world.state.records()), "seed {seed}");
    }
    assert!(claims > 25, "{claims}");
}

#[test]
fn host_without_its_network_stops_without_waiting_for_its_service() {
    let mut scene = Scene::active(ExactlyOnce);
    scene.world.server("a", |spec| spec.candidates = machines(&["m1", "m3"]));
    let (token, to) = (
        scene.activation().unwrap().server_token,
        Destination { machine: machine("m3"), cause: Cause::NetworkLost, back_to: None },
    );
    assert!(scene.accepts(Command::Relocate { server: server("a"), token, to, term: Term(1) }));
    assert!(matches!(scene.order_of_a(), Action::Stop { .. }) && !scene.grant("b"));
}
