//! Generates random commands that are often valid: names, sessions and tokens are taken from the state, or nearly
//! so.

use std::collections::BTreeMap;

use leaseward_state::access::{AccessToken, Role};
use leaseward_state::command::{Acquire, Assign, Condition, OpenMachine, PublishSet, ServerReport};
use leaseward_state::config::program::{ProgramReport, RejectedVersion};
use leaseward_state::config::{Digest, SyncState};
use leaseward_state::lease::LeaseCommand;
use leaseward_state::machine::{Cordon, MachineProfile};
use leaseward_state::policy::{Pause, Policy};
use leaseward_state::server::{
    Cause, Certificate, Destination, Exit, FenceLevel, FenceProof, ServerSpec, ServerStatus, Wanted,
};
use leaseward_state::session::Incarnation;
use leaseward_state::{
    Command, FencingToken, LeaseName, MachineName, ServerName, SessionId, SetName, State, Term, TokenName, UnixMillis,
};

/// A seeded random number generator (splitmix64): the same walk for the same seed, on every machine.
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x5851_f42d)
    }

    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> Option<T> {
        if items.is_empty() { None } else { Some(items[self.below(items.len() as u64) as usize].clone()) }
    }

    fn lease(&mut self) -> LeaseName {
        let name = ["a", "b", "c", "d/e", "server/s1"][self.below(5) as usize];
        LeaseName::new(name).expect("a name")
    }

    fn machine(&mut self) -> MachineName {
        MachineName::new(format!("m{}", self.below(4))).expect("a name")
    }

    fn server(&mut self) -> ServerName {
        ServerName::new(format!("s{}", self.below(4))).expect("a name")
    }

    fn set(&mut self) -> SetName {
        SetName::new(format!("set{}", self.below(3))).expect("a name")
    }

    fn session(&mut self, state: &State) -> SessionId {
        let open: Vec<_> = state.sessions().map(|(id, _)| *id).collect();
        if self.chance(90) { self.pick(&open).unwrap_or_default() } else { SessionId(self.below(50)) }
    }

    fn token(&mut self, state: &State, lease: &LeaseName) -> FencingToken {
        let current = state.leases().find(|(name, _)| *name == lease).map(|(_, lease)| match &lease.state {
            leaseward_state::lease::LeaseState::Held(grant) => grant.token,
            leaseward_state::lease::LeaseState::Delayed { token, .. } => *token,
        });
        if self.chance(90) { current.unwrap_or(FencingToken(1)) } else { FencingToken(self.below(100)) }
    }
}

/// Returns a random command for this state.
pub(crate) fn command(rng: &mut Rng, state: &State, current_term: Term) -> Command {
    // Some commands come from a deposed leader.
    let term = if rng.chance(90) { current_term } else { Term(current_term.0 - 1) };
    let lease = rng.lease();
    match rng.below(28) {
        0 | 1 => Command::OpenSession { name: "c".into(), ttl_ms: 100 + rng.below(5_000) },
        2 | 3 => Command::OpenMachine(open_machine(rng)),
        4 => Command::EndSession { session: rng.session(state) },
        5 => {
            let count = rng.below(3) + 1;
            Command::CloseSessions { sessions: (0..count).map(|_| rng.session(state)).collect(), term }
        }
        6..=9 => Command::Acquire(acquire(rng, state)),
        10 => Command::Withdraw { lease, session: rng.session(state), holder: "h".into() },
        11 => Command::Release { token: rng.token(state, &lease), lease },
        12 => Command::Revoke { token: rng.chance(50).then(|| rng.token(state, &lease)), lease },
        13 => Command::EndDelay { token: rng.token(state, &lease), lease, term },
        14 if rng.chance(50) => Command::Cordon { machine: rng.machine(), cordon: rng.chance(50).then(|| cordon(rng)) },
        14 if rng.chance(70) => Command::RemoveMachine { machine: rng.machine() },
        14 if rng.chance(80) => change_token(rng),
        14 if rng.chance(50) => LeaseCommand::SetMaxTtl { ttl_ms: 4_000 + rng.below(2_000) }.into(),
        14 => LeaseCommand::EndRestoreWait.into(),
        15 => Command::PutServer {
            server: rng.server(),
            spec: Box::new(spec(rng)),
            if_version: rng.chance(30).then(|| rng.below(3)),
        },
        16 if rng.chance(30) => Command::RemoveServer { server: rng.server(), if_version: None },
        16 => {
            let wanted = if rng.chance(70) { Wanted::Running } else { Wanted::Stopped };
            Command::SetWanted { server: rng.server(), wanted }
        }
        17 => Command::Move { server: rng.server(), to: rng.machine(), rollback: rng.chance(50) },
        18 | 19 => Command::Assign(assign(rng, state, term)),
        20 if rng.chance(30) => Command::GiveUp { server: rng.server(), why: "tired".into(), term },
        20 => {
            let server = rng.server();
            let token = rng.token(state, &server.lease());
            Command::Settle { server, token, fence: rng.chance(70).then_some(FenceProof::Grace(100)), term }
        }
        21 => report(rng, state),
        22 => Command::Publish {
            sets: (0..=rng.below(2)).map(|_| publish(rng)).collect(),
            author: "a".into(),
            message: String::new(),
        },
        23 if rng.chance(20) => Command::RemoveSet { set: rng.set() },
        23 if rng.chance(40) => program(rng, state),
        23 => Command::ReportSync { machine: rng.machine(), sets: vec![(rng.set(), rng.below(4), SyncState::Applied)] },
        24 => admin_command(rng, state, term),
        25 => {
            let server = rng.server();
            let token = rng.token(state, &server.lease());
            let to = Destination { machine: rng.machine(), cause: Cause::Drained, back_to: None };
            Command::Relocate { server, token, to, term }
        }
        _ => atomic(rng, state),
    }
}

fn program(rng: &mut Rng, state: &State) -> Command {
    let reason = || "w".to_owned();
    let rejected = rng.chance(30).then(|| RejectedVersion { version: rng.below(4), why: reason().into() });
    let report = ProgramReport { set: rng.set(), file: "f".into(), applied: rng.below(3), rejected };
    Command::ReportProgram { session: rng.session(state), step: rng.below(20), report }
}

fn change_token(rng: &mut Rng) -> Command {
    let role = [Role::Admin, Role::Viewer, Role::Publisher("set*".into())][rng.below(3) as usize].clone();
    let token = AccessToken {
        hash: Digest([1; 32]),
        roles: vec![role],
        until: rng.chance(20).then_some(UnixMillis(5)),
        by: "op".into(),
        made: UnixMillis(0),
    };
    let name = TokenName::new(format!("t{}", rng.below(3))).expect("a name");
    Command::ChangeToken { name, token: rng.chance(60).then(|| Box::new(token)), by: "op".into() }
}

/// The commands of operators and of the leader about servers.
fn admin_command(rng: &mut Rng, state: &State, term: Term) -> Command {
    let pause = |rng: &mut Rng| Pause { why: "work".into(), until: rng.chance(50).then(|| state.now()) };
    match rng.below(7) {
        0 => Command::Restart { server: rng.server() },
        1 => Command::Pause { server: rng.server(), pause: rng.chance(60).then(|| pause(rng)) },
        2 => Command::ConfirmDead { machine: rng.machine(), by: "op".into() },
        3 => {
            let maintenance = rng.chance(50).then(|| pause(rng));
            let config_bytes_max = if rng.chance(30) { 1 + rng.below(10) } else { 0 };
            let policy = Box::new(Policy { maintenance, config_bytes_max, ..Policy::default() });
            Command::PutPolicy { policy, if_version: rng.chance(30).then(|| rng.below(3)) }
        }
        4 => Command::NoteVoters { voters: vec!["n1".into()], why: "one is lost".into(), term },
        5 => Command::Quarantine { machine: rng.machine(), cordon: cordon(rng), term },
        _ => Command::EndPauses { term },
    }
}

fn cordon(rng: &mut Rng) -> Cordon {
    let until = rng.chance(30).then(|| UnixMillis(rng.below(1_000)));
    Cordon { why: String::new(), drains: rng.chance(50), quarantine: false, until }
}

fn open_machine(rng: &mut Rng) -> OpenMachine {
    OpenMachine {
        machine: rng.machine(),
        incarnation: Incarnation { boot_id: format!("b{}", rng.below(2)).into(), instance: u128::from(rng.below(3)) },
        profile: MachineProfile { fence: FenceLevel::F2, ..MachineProfile::default() },
        swept: rng.chance(50),
        ttl_ms: if rng.chance(90) { 3_000 } else { 5 },
    }
}

fn acquire(rng: &mut Rng, state: &State) -> Acquire {
    Acquire {
        lease: rng.lease(),
        session: rng.session(state),
        holder: if rng.chance(50) { "h".into() } else { String::new() },
        wait: rng.chance(70),
        priority: rng.below(3) as i32 - 1,
        lock_delay_ms: if rng.chance(30) { 1_000 } else { 0 },
        meta: BTreeMap::new(),
    }
}

fn spec(rng: &mut Rng) -> ServerSpec {
    ServerSpec {
        candidates: if rng.chance(50) { Vec::new() } else { vec![rng.machine(), rng.machine()] },
        start_timeout_ms: 1,
        stop_grace_ms: 1,
        priority: rng.below(3) as i32,
        ..ServerSpec::new(["serve"])
    }
}

fn assign(rng: &mut Rng, state: &State, term: Term) -> Assign {
    let (server, machine) = (rng.server(), rng.machine());
    let session = state.machine(&machine).and_then(|machine| machine.session);
    let after = state.server(&server).and_then(|server| server.last_token);
    Assign {
        session: if rng.chance(95) { session.unwrap_or_default() } else { rng.session(state) },
        after: if rng.chance(95) { after } else { None },
        fence: rng.chance(60).then_some(FenceProof::Grace(100)),
        cause: Cause::MachineLost,
        server,
        machine,
        term,
    }
}

fn report(rng: &mut Rng, state: &State) -> Command {
    let server = rng.server();
    let token = rng.token(state, &server.lease());
    let restarts = rng.below(4) as u32;
    let reason = || "w".into();
    let report = match rng.below(6) {
        5 => ServerReport::Absent,
        0 => ServerReport::Status { status: ServerStatus::Running { pid: 1 }, restarts },
        1 => ServerReport::Status { status: ServerStatus::Stopping, restarts },
        2 => ServerReport::Crashed { restarts, why: reason() },
        3 => ServerReport::NotStarted { why: reason() },
        _ => {
            let token = if rng.chance(90) { token } else { FencingToken(3) };
            let certificate = Certificate { token, boot_id: "b0".into(), proven_at_boottime_ns: 1, exit: Exit::Unseen };
            ServerReport::Dead { certificate, failure: rng.chance(50).then(reason) }
        }
    };
    Command::ReportServer { server, token, report }
}

fn publish(rng: &mut Rng) -> PublishSet {
    let parent = rng.chance(30).then(|| rng.below(4));
    PublishSet { set: rng.set(), parent, manifest: Digest([1; 32]), files: 1, bytes: 1, delta: None }
}

fn atomic(rng: &mut Rng, state: &State) -> Command {
    let lease = rng.lease();
    let condition = match rng.below(3) {
        0 => Condition::Fence { token: rng.token(state, &lease), lease },
        1 => Condition::LeaseFree(lease),
        _ => Condition::Set(rng.set(), rng.below(3)),
    };
    let part = |rng: &mut Rng| match rng.below(6) {
        0 | 1 => Command::Acquire(acquire(rng, state)),
        2 => {
            let lease = rng.lease();
            Command::Release { token: rng.token(state, &lease), lease }
        }
        3 => Command::PutServer { server: rng.server(), spec: Box::new(spec(rng)), if_version: None },
        4 => Command::Publish { sets: vec![publish(rng)], author: String::new(), message: String::new() },
        _ => Command::SetWanted { server: rng.server(), wanted: Wanted::Stopped },
    };
    let commands = (0..=rng.below(3)).map(|_| part(rng)).collect();
    Command::Atomic { conditions: if rng.chance(50) { vec![condition] } else { Vec::new() }, commands }
}
