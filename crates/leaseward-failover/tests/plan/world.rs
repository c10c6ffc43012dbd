//! The fixture of the planner tests: a state, the leader's clock and helpers for common steps.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use leaseward_failover::plan::{LeaderObservations, Plan, plan};
use leaseward_failover::predict::predict;
use leaseward_failover::validate::misfit;
use leaseward_state::command::{OpenMachine, PublishSet, ServerReport};
use leaseward_state::config::{Digest, SyncState};
use leaseward_state::feature::FEATURE_LEVEL;
use leaseward_state::machine::{Cordon, MachineProfile};
use leaseward_state::policy::{Pause, Policy};
use leaseward_state::server::{
    Certificate, Exit, FenceCapability, FenceLevel, FenceProof, Placement, ServerSpec, ServerStatus, Wanted,
};
use leaseward_state::session::Incarnation;
use leaseward_state::{
    ClusterMillis, Command, Entry, FencingToken, MachineName, Reply, ServerName, SetName, State, Term, UnixMillis,
};

#[derive(Clone, Default)]
pub(crate) struct World {
    pub(crate) now: Duration,
    pub(crate) state: State,
    observed: LeaderObservations,
    clock: u64,
    /// How far the leader's wall clock is ahead of cluster time.
    pub(crate) wall_ahead: u64,
    instance: u128,
    profiles: BTreeMap<MachineName, MachineProfile>,
    /// When this leader saw each instance's lease expire, recorded independently of the code under test.
    expired_at: BTreeMap<(ServerName, FencingToken), Duration>,
}

pub(crate) fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(crate) fn machines(names: &[&str]) -> Vec<MachineName> {
    names.iter().map(|name| machine(name)).collect()
}

pub(crate) fn machine(name: &str) -> MachineName {
    MachineName::new(name).expect("a name")
}

pub(crate) fn server(name: &str) -> ServerName {
    ServerName::new(name).expect("a name")
}

/// A seeded random number generator.
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }
}

impl World {
    /// Returns a cluster of an earlier feature level.
    pub(crate) fn at_level(level: u32) -> Self {
        Self { state: State::at_level(level), ..Self::default() }
    }

    /// Raises the feature level to the current one.
    pub(crate) fn finish_upgrade(&mut self) {
        assert_eq!(self.apply(Command::RaiseFeatureLevel { to: FEATURE_LEVEL, term: Term(1) }), Reply::Done);
    }

    pub(crate) fn apply(&mut self, command: Command) -> Reply {
        let reply = self.apply_unchecked(command);
        self.state.check_invariants().expect("the state is consistent");
        reply
    }

    /// For large clusters, because the check visits every server.
    pub(crate) fn apply_unchecked(&mut self, command: Command) -> Reply {
        let entry = Entry {
            revision: self.state.revision().next(),
            term: Term(1),
            at: UnixMillis(self.clock + self.wall_ahead),
            elapsed: ClusterMillis(self.clock),
            request: command.into(),
        };
        self.state.apply(&entry).reply
    }

    pub(crate) fn clock(&mut self, later_ms: u64) {
        self.clock += later_ms;
        // Refused; every entry carries the time.
        self.apply(Command::RemoveMachine { machine: machine("nobody") });
    }

    pub(crate) fn machine(&mut self, name: &str, level: FenceLevel) {
        self.machine_with(name, |profile| profile.fence = level);
    }

    pub(crate) fn machine_with(&mut self, name: &str, change: impl FnOnce(&mut MachineProfile)) {
        let mut profile = MachineProfile { fence: FenceLevel::F2, ..MachineProfile::default() };
        change(&mut profile);
        self.profiles.insert(machine(name), profile);
        self.open_machine(name, false);
    }

    /// Restarts a machine's agent, whose sweep finds no earlier process.
    pub(crate) fn restart_agent(&mut self, name: &str) {
        self.open_machine(name, true);
    }

    pub(crate) fn open_machine(&mut self, name: &str, swept: bool) {
        self.instance += 1;
        self.apply(Command::OpenMachine(OpenMachine {
            machine: machine(name),
            incarnation: Incarnation { boot_id: "b".into(), instance: self.instance },
            profile: self.profiles[&machine(name)].clone(),
            swept,
            ttl_ms: 3_000,
        }));
    }

    pub(crate) fn server(&mut self, name: &str, change: impl FnOnce(&mut ServerSpec)) {
        let mut spec = ServerSpec::new(["serve"]);
        change(&mut spec);
        self.apply(Command::PutServer { server: server(name), spec: Box::new(spec), if_version: None });
    }

    /// Returns why a server could not work here, in words.
    pub(crate) fn misfit(&self, name: &str, change: impl FnOnce(&mut ServerSpec)) -> Option<String> {
        let mut spec = ServerSpec::new(["serve"]);
        change(&mut spec);
        misfit(&self.state, &server(name), &spec).map(|reason| reason.to_string())
    }

    /// Predicts the effect of giving a server this spec: each affected server's origin, destination and wait.
    pub(crate) fn predict(
        &self,
        name: &str,
        change: impl FnOnce(&mut ServerSpec),
    ) -> Vec<(Option<MachineName>, Option<MachineName>, Option<u64>)> {
        let mut spec = self.state.server(&server(name)).expect("it exists").spec.clone();
        change(&mut spec);
        let put = Command::PutServer { server: server(name), spec: Box::new(spec), if_version: None };
        let predictions = predict(&self.state, &put).expect("it is accepted");
        predictions.into_iter().map(|prediction| (prediction.from, prediction.to, prediction.wait_ms)).collect()
    }

    pub(crate) fn close(&mut self, name: &str) {
        let session = self.state.machine(&machine(name)).and_then(|machine| machine.session);
        if let Some(session) = session {
            self.apply(Command::CloseSessions { sessions: vec![session], term: Term(1) });
        }
    }

    pub(crate) fn suspect(&mut self, name: &str, suspected: bool) {
        let session = self.state.machine(&machine(name)).and_then(|machine| machine.session).expect("it is connected");
        self.apply(Command::Suspect { machine: machine(name), session, suspected, term: Term(1) });
    }

    /// Reports a failover target's preparation.
    pub(crate) fn prepared(&mut self, machine_name: &str, name: &str, lacking: Option<&str>) {
        let token = self.state.server(&server(name)).and_then(|server| server.last_token).expect("it has a token");
        let lacking = lacking.map(Into::into);
        let report = Command::ReportPrepared { machine: machine(machine_name), server: server(name), token, lacking };
        assert_eq!(self.apply(report), Reply::Done);
    }

    /// Reports a machine's sync status for the config set `app`, which is published first if necessary.
    pub(crate) fn report_sync(&mut self, machine_name: &str, applied: u64, state: SyncState) {
        let set = SetName::new("app").expect("a name");
        if self.state.set(&set).is_none() {
            let (set, manifest) = (set.clone(), Digest([7; 32]));
            let sets = vec![PublishSet { set, parent: None, manifest, files: 1, bytes: 1, delta: None }];
            self.apply(Command::Publish { sets, author: "ann".into(), message: String::new() });
        }
        self.apply(Command::ReportSync { machine: machine(machine_name), sets: vec![(set, applied, state)] });
    }

    pub(crate) fn cordon(&mut self, name: &str, reason: &str) {
        self.cordon_as(name, Cordon { why: reason.into(), drains: false, quarantine: false, until: None });
    }

    pub(crate) fn drain(&mut self, name: &str, reason: &str) {
        self.cordon_as(name, Cordon { why: reason.into(), drains: true, quarantine: false, until: None });
    }

    pub(crate) fn cordon_as(&mut self, name: &str, cordon: Cordon) {
        self.apply(Command::Cordon { machine: machine(name), cordon: Some(cordon) });
    }

    pub(crate) fn uncordon(&mut self, name: &str) {
        self.apply(Command::Cordon { machine: machine(name), cordon: None });
    }

    pub(crate) fn policy(&mut self, change: impl FnOnce(&mut Policy)) {
        let mut policy = self.state.policy().clone();
        change(&mut policy);
        self.apply(Command::PutPolicy { policy: Box::new(policy), if_version: None });
    }

    pub(crate) fn pause(&mut self, name: &str, pause: Option<Pause>) {
        self.apply(Command::Pause { server: server(name), pause });
    }

    pub(crate) fn restart(&mut self, name: &str) {
        self.apply(Command::Restart { server: server(name) });
    }

    pub(crate) fn confirm_dead(&mut self, name: &str) -> Reply {
        self.apply(Command::ConfirmDead { machine: machine(name), by: "ann".into() })
    }

    /// Reports that a server has passed its health check.
    pub(crate) fn ready(&mut self, name: &str) {
        self.report(name, |_| ServerReport::Status { status: ServerStatus::Running { pid: 7 }, restarts: 0 });
    }

    pub(crate) fn not_started(&mut self, name: &str) {
        self.report(name, |_| ServerReport::NotStarted { why: "no such file".into() });
    }

    /// Returns the machine that a server is assigned to.
    pub(crate) fn machine_of(&self, name: &str) -> Option<String> {
        self.state.server(&server(name))?.assignment().map(|at| at.machine.to_string())
    }

    pub(crate) fn report(&mut self, name: &str, report: impl FnOnce(FencingToken) -> ServerReport) {
        let token = self.state.server(&server(name)).and_then(|server| server.last_token);
        if let Some(token) = token {
            self.apply(Command::ReportServer { server: server(name), token, report: report(token) });
        }
    }

    pub(crate) fn crashed(&mut self, name: &str, restarts: u32) {
        self.report(name, |_| ServerReport::Crashed { restarts, why: "exit 1".into() });
    }

    pub(crate) fn dead(&mut self, name: &str, failure: Option<&str>) {
        self.report(name, |token| ServerReport::Dead {
            certificate: Certificate { token, boot_id: "b".into(), proven_at_boottime_ns: 1, exit: Exit::Code(0) },
            failure: failure.map(Into::into),
        });
    }

    pub(crate) fn set_wanted(&mut self, name: &str, wanted: Wanted) {
        self.apply(Command::SetWanted { server: server(name), wanted });
    }

    pub(crate) fn move_to(&mut self, name: &str, to: &str) {
        self.apply(Command::Move { server: server(name), to: machine(to), rollback: true });
    }

    /// Another node becomes the leader. It has the state, but none of its predecessor's observations.
    pub(crate) fn change_leader(&mut self) {
        self.observed = LeaderObservations::default();
        self.expired_at.clear();
    }

    /// Returns a clone whose state is reloaded from its records.
    pub(crate) fn reload(&self) -> Self {
        let state = State::restore(self.state.records().collect::<Vec<_>>()).expect("the state is consistent");
        Self { state, ..self.clone() }
    }

    pub(crate) fn plan(&mut self, term: Term) -> Plan {
        self.observed.observe(&self.state, self.now, UnixMillis(self.clock + self.wall_ahead));
        plan(&self.state, &self.observed, self.now, term)
    }

    /// Proposes the whole plan, and checks that nothing is refused: the planner knows the state's rules.
    pub(crate) fn apply_plan(&mut self) {
        for command in self.plan(Term(1)).commands {
            let reply = self.apply(command.clone());
            assert!(!matches!(reply, Reply::Refused(_)), "{command:?}: {reply:?}");
        }
    }

    /// Nothing is placed or settled before its last instance is proven dead, or its grace period is over.
    pub(crate) fn check_proofs(&mut self) {
        let (state, now) = (self.state.clone(), self.now);
        for (name, server) in state.servers() {
            if let Placement::Expired(expired) = &server.placement {
                self.expired_at.entry((name.clone(), expired.token)).or_insert(now);
            }
        }
        for command in self.plan(Term(1)).commands {
            let (name, fence) = match &command {
                Command::Assign(assign) => (&assign.server, assign.fence.as_ref()),
                Command::Settle { server, fence, .. } => (server, fence.as_ref()),
                Command::ProveDead { server, proof, .. } => (server, Some(proof)),
                _ => continue,
            };
            let server = state.server(name).expect("it exists");
            let Placement::Expired(expired) = &server.placement else { continue };
            if expired.fence.is_some() {
                continue;
            }
            let Some(FenceProof::Grace(grace_ms)) = fence else { panic!("{command:?} without a proof") };
            let level = state.machine(&expired.machine).expect("it exists").profile.fence;
            let earned = FenceCapability { level, watchdog_ms: None };
            let needed = server
                .spec
                .grace_ms
                .or(earned.grace_ms(server.spec.requires_fence))
                .expect("a level without a grace is never passed");
            assert_eq!(*grace_ms, needed);
            let since = self.expired_at[&(name.clone(), expired.token)];
            assert!(now >= since + ms(needed), "{command:?} at {now:?}, over since {since:?}");
        }
    }

    pub(crate) fn plan_text(&mut self) -> String {
        let plan = self.plan(Term(1));
        let mut out = String::new();
        let proof = |fence: &Option<FenceProof>| match fence {
            None => String::new(),
            Some(FenceProof::Certificate(_)) => " proof Certificate".into(),
            Some(other) => format!(" proof {other:?}"),
        };
        for command in &plan.commands {
            let line = match command {
                Command::Assign(assign) => {
                    let (server, machine, cause) = (&assign.server, &assign.machine, assign.cause);
                    format!("assign {server} to {machine} ({cause:?}){}", proof(&assign.fence))
                }
                Command::Settle { server, fence, .. } => format!("settle {server}{}", proof(fence)),
                Command::GiveUp { server, why, .. } => format!("give up {server}: {why}"),
                Command::Relocate { server, to, .. } => format!("relocate {server} to {} ({:?})", to.machine, to.cause),
                Command::Quarantine { machine, cordon, .. } => format!("quarantine {machine}: {}", cordon.why),
                Command::ProveDead { server, proof, .. } => format!("prove {server} dead: {proof:?}"),
                Command::EndPauses { .. } => "end pauses".to_owned(),
                Command::Prepare { server, machine, .. } => format!("{machine} prepares for {server}"),
                other => format!("{other:?}"),
            };
            writeln!(out, "{line}").expect("writing to a String cannot fail");
        }
        for (server, why) in &plan.waiting {
            writeln!(out, "{server} waits: {why}").expect("writing to a String cannot fail");
        }
        if let Some(again) = plan.again {
            writeln!(out, "again in {} ms", again.as_millis()).expect("writing to a String cannot fail");
        }
        out
    }
}
