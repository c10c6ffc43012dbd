//! A one-node cluster that requires TLS, with credentials for every kind of caller.

use std::sync::Arc;
use std::time::Duration;

use leaseward_raft::net::connection::{CallError, Connection};
use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::net::wire::{EnrolRequest, Hello, Outcome, PROTOCOL, Purpose, RpcRequest, RpcResponse};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::tls::tokens::{Secret, hash};
use leaseward_raft::tls::{ClientTls, Signer, Tls, TlsFiles};
use leaseward_raft::{Replica, Settings, Start, StartOptions};
use leaseward_state::access::AccessToken;
use leaseward_state::audit::Principal;
use leaseward_state::propose::{NotCommitted, Propose};
use leaseward_state::tls::{JoinToken, MachineRole, TlsChange, TlsMode, Trust};
use leaseward_state::{Code, Command, Reply, State, UnixMillis};

pub(super) const HELLO: Hello =
    Hello { protocol: PROTOCOL, cluster: None, node: None, instance: 1, purpose: Purpose::Client };

pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);

pub(super) struct Cluster {
    pub(super) replica: Replica,
    pub(super) address: String,
    pub(super) callers: Vec<(&'static str, Connector)>,
    dir: tempfile::TempDir,
}

pub(super) fn code(response: &RpcResponse) -> Option<Code> {
    match response {
        RpcResponse::Failed { code, .. } => Code::parse(code),
        RpcResponse::Proposed(Outcome::Committed { reply: Reply::Refused(refusal), .. }) => Code::parse(refusal.code()),
        _ => None,
    }
}

pub(super) fn join_token(role: MachineRole) -> JoinToken {
    JoinToken {
        hash: hash("s"),
        role,
        machine: None,
        replace: false,
        gateway: false,
        until: UnixMillis(u64::MAX),
        used_by: None,
    }
}

impl Cluster {
    pub(super) async fn start() -> Self {
        let listen = leaseward_test_support::ports::free_address();
        let dir = tempfile::tempdir().expect("a directory");
        let tls = Tls::open(TlsFiles::in_dir(dir.path().join("n1")), false).expect("no files yet");
        let options = StartOptions { tls: Some(tls.clone()), ..StartOptions::default() };
        let settings = Settings { propose_within: WAIT_MAX, ..Settings::new("n1", dir.path().join("data"), listen) };
        let replica = Replica::start(settings, Start::Bootstrap, options).await.expect("it starts");
        let ca = Signer::generate().expect("a CA");
        let pinned = ClientTls::pinned(ca.authority().id);
        let trust = Trust { mode: TlsMode::Require, lifetime_ms: 86_400_000, ..Trust::default() };
        replica.init_ca(ca, trust, false, Principal::Anonymous("test".into()), None).await.expect("a certificate");
        let callers = vec![
            ("plaintext", Transport::PlainLoopback.into()),
            ("anonymous", Connector::Program(pinned.clone(), None)),
            ("n1", Connector::Machine(tls)),
        ];
        let mut cluster = Self { replica, address: listen.to_string(), callers, dir };
        for (name, role) in [("n2", MachineRole::Voter), ("m1", MachineRole::Member), ("m2", MachineRole::Member)] {
            cluster.change(TlsChange::JoinToken(name.parse().expect("a name"), Some(join_token(role)))).await;
            let RpcResponse::Issued(issued) = cluster.enrol(cluster.application(name, name)).await else {
                panic!("{name}")
            };
            let files = cluster.files(name);
            files.install(&issued.trust.expect("a policy"), &issued.certificate.expect("issued")).expect("saved");
            cluster.callers.push((name, Connector::Machine(Tls::open(files, false).expect("valid"))));
        }
        let programs = [
            ("metrics", "metrics"),
            ("viewer", "viewer"),
            ("holder", "holder:a/"),
            ("other-holder", "holder:z/"),
            ("publisher", "publisher:app"),
            ("other-publisher", "publisher:z"),
            ("operator", "operator"),
            ("admin", "admin"),
        ];
        for (name, role) in programs.into_iter().rev() {
            let roles = vec![role.parse().expect("a role")];
            let token = Some(Box::new(AccessToken {
                hash: hash("s"),
                roles,
                until: None,
                by: "t".into(),
                made: UnixMillis(0),
            }));
            cluster.commit(Command::ChangeToken { name: name.parse().expect("a name"), token, by: "t".into() }).await;
        }
        let program = |token: String| Connector::Program(pinned.clone(), Some(Secret(token)));
        cluster.callers.extend(programs.map(|(name, _)| (name, program(format!("lwt1.s.{name}")))));
        cluster.callers.push(("wrong-secret", program("lwt1.x.admin".into())));
        cluster
    }

    pub(super) fn files(&self, name: &str) -> TlsFiles {
        TlsFiles::in_dir(self.dir.path().join(name))
    }

    pub(super) fn application(&self, token: &str, name: &str) -> EnrolRequest {
        EnrolRequest {
            token: token.parse().expect("a name"),
            secret: Secret("s".into()),
            name: name.parse().expect("a name"),
            role: None,
            public_key: self.files(name).pending_key().expect("a key").public(),
            now: UnixMillis(wall_millis()),
            dry_run: false,
        }
    }

    pub(super) async fn enrol(&self, request: EnrolRequest) -> RpcResponse {
        self.call(self.caller("anonymous"), &RpcRequest::Enrol(Box::new(request))).await
    }

    pub(super) fn caller(&self, name: &str) -> &Connector {
        &self.callers.iter().find(|(caller, _)| *caller == name).expect("a known caller").1
    }

    pub(super) fn state(&self) -> Arc<State> {
        self.replica.published().borrow().state.clone()
    }

    pub(super) async fn commit(&self, command: Command) -> Reply {
        let committed: Result<_, NotCommitted> = match command.is_internal() {
            true => self.replica.propose_internal(command.into()).await,
            false => self.replica.propose(command.into()).await,
        };
        self.replica.read().await.expect("a leader");
        committed.expect("committed").reply
    }

    pub(super) async fn change(&self, change: TlsChange) {
        assert_eq!(self.commit(Command::Tls(Box::new(change))).await, Reply::Done);
    }

    /// Sends one request on a new connection. A refused connection counts as its response.
    pub(super) async fn call(&self, connector: &Connector, request: &RpcRequest) -> RpcResponse {
        // A hundred handshakes at once would time out on a loaded machine.
        static HANDSHAKES: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(16);
        let permit = HANDSHAKES.acquire().await;
        let opened = Connection::open_with(connector, &self.address, &HELLO).await;
        drop(permit);
        match opened {
            Err(CallError::Refused { code, why }) => RpcResponse::Failed { code, why },
            opened => opened.expect("a connection").call(request, WAIT_MAX).await.expect("a response"),
        }
    }
}
