//! Samples of the types for services.

use leaseward_state::service::{Duty, DutyResult, HostRun, Position, ReplicaAction, ReplicaHook, ServiceExtension, *};
use leaseward_state::{ClusterMillis, FencingToken, Revision, ServiceName, Term, UnixMillis};

use super::{machine, server};

pub(crate) fn name() -> ServiceName {
    "queue".parse().expect("a name")
}

fn spec(policy: MigrationPolicy) -> ServiceSpec {
    ServiceSpec {
        candidates: vec![server()],
        policy,
        activate: vec!["a".into()],
        activate_timeout_ms: 101,
        deactivate: vec!["d".into()],
        deactivate_timeout_ms: 102,
        environment: [("k".into(), "v".into())].into(),
        check: Some(ServiceCheck { command: vec!["c".into()], interval_ms: 103, timeout_ms: 104, misses: 5 }),
    }
}

pub(crate) fn order() -> ServiceOrder {
    let activation = Activation {
        server: server(),
        machine: machine(),
        server_token: FencingToken(1),
        token: FencingToken(2),
        spec: spec(MigrationPolicy::Manual).into(),
        at: UnixMillis(3),
        claim: Some(4),
        active_since: Some(ClusterMillis(5)),
        ending: Some("e".into()),
        fencing: true,
    };
    ServiceOrder { activation, paused: false }
}

pub(crate) fn service() -> Service {
    let failure = ServiceFailure { count: 4, token: Some(FencingToken(5)), why: "w".into(), blocked: true };
    Service {
        spec: spec(MigrationPolicy::FailureRecovery).into(),
        version: 1,
        created: Revision(2),
        modified: Revision(3),
        home: server(),
        recovering: true,
        removing: false,
        activation: Some(order().activation),
        failures: [(server(), failure)].into(),
    }
}

pub(crate) fn actions() -> Vec<ServiceAction> {
    vec![
        ServiceAction::Put { spec: spec(MigrationPolicy::ExactlyOnce), if_version: Some(1) },
        ServiceAction::Remove { if_version: Some(1) },
        ServiceAction::Move { to: server() },
        ServiceAction::Grant { to: server(), seen: Revision(1), term: Term(2) },
        ServiceAction::TimeOut { seen: Revision(1), term: Term(2) },
        ServiceAction::Report { token: FencingToken(1), attempt: 2, report: ServiceReport::Claim },
    ]
}

pub(crate) fn reports() -> Vec<ServiceReport> {
    use ServiceReport::*;
    let failures = [NotStarted, ActivateFailed, Unhealthy, DeactivateFailed].map(|report| report("w".into()));
    [[Claim, Activated, Deactivated, HostExited], failures].concat()
}

pub(crate) fn changes() -> Vec<ServiceChange> {
    use ServiceChange::*;
    let mut all = vec![Defined(1), Moving(server()), Removing, Removed, Granted, Activating, Activated, HostExited];
    all.extend([Deactivating, Fencing, Inactive].map(|change| change("w".into())));
    all
}

pub(crate) fn event() -> ServiceEvent {
    ServiceEvent { service: name(), host: Some((server(), FencingToken(1))), change: ServiceChange::Granted }
}

pub(super) fn replica_commands() -> Vec<leaseward_state::Command> {
    let run = HostRun { server: super::server(), machine: super::machine(), token: super::TOKEN, attempt: 1 };
    let (seen, term) = (leaseward_state::Revision(3), leaseward_state::Term(2));
    let actions = [
        ReplicaAction::Force { to: super::server() },
        ReplicaAction::HandOver { to: super::server(), seen, term },
        ReplicaAction::RollBack { why: "w".into(), seen, term },
        ReplicaAction::StepDown(run.clone()),
        ReplicaAction::Report(run.clone(), Duty::Follow(seen), DutyResult::Followed),
        ReplicaAction::Report(run.clone(), Duty::Record(seen), DutyResult::At(Position(4, 5))),
        ReplicaAction::Report(run, Duty::Compete(seen), DutyResult::Failed("w".into())),
    ];
    actions.map(|action| action.on(&name())).into()
}

pub(super) fn follower_commands() -> Vec<leaseward_state::Command> {
    let run = HostRun { server: server(), machine: machine(), token: super::TOKEN, attempt: 1 };
    let hook = Some(ReplicaHook { command: vec!["h".into()], timeout_ms: 1_000 });
    let mut added = ServiceExtension::default();
    (added.position, added.follow, added.max_lag, added.min_followers) = (hook.clone(), hook, Some(6), Some(2));
    added.follow_check = Some(ServiceCheck { command: vec!["c".into()], interval_ms: 200, timeout_ms: 300, misses: 4 });
    let put = ServiceAction::Put { spec: spec(MigrationPolicy::ExactlyOnce), if_version: None };
    vec![
        ReplicaAction::Report(run.clone(), Duty::Check(Revision(3)), DutyResult::Healthy(Some(4))).on(&name()),
        ReplicaAction::Report(run, Duty::Compete(Revision(3)), DutyResult::Diverged(Position(4, 5))).on(&name()),
        put.on(&name()).extended(added, None),
    ]
}
