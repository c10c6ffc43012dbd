//! A state with a clock, for tests that apply commands one by one.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::collections::BTreeMap;

use leaseward_state::command::Acquire;
use leaseward_state::{ClusterMillis, Command, Entry, Reply, SessionId, State, Term, UnixMillis};

pub(crate) struct Driver {
    pub(crate) state: State,
    /// Both the wall clock and cluster time.
    pub(crate) now_ms: u64,
}

impl Driver {
    /// Returns a new cluster at the newest feature level.
    pub(crate) fn new() -> Self {
        Self { state: State::default(), now_ms: 0 }
    }

    pub(crate) fn apply(&mut self, command: Command) -> Reply {
        let (at, elapsed) = (UnixMillis(self.now_ms), ClusterMillis(self.now_ms));
        let entry =
            Entry { revision: self.state.revision().next(), term: Term(1), at, elapsed, request: command.into() };
        let reply = self.state.apply(&entry).reply;
        self.state.check_invariants().unwrap();
        // As after a restart.
        self.state = State::restore(self.state.records().collect::<Vec<_>>()).unwrap();
        reply
    }

    pub(crate) fn opened(&mut self, command: Command) -> SessionId {
        match self.apply(command) {
            Reply::Session(session) => session,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn holder(&self, lease: &str) -> Option<SessionId> {
        Some(self.state.lease(&lease.parse().unwrap())?.grant()?.session)
    }
}

pub(crate) fn open(ttl_ms: u64) -> Command {
    Command::OpenSession { name: "client".into(), ttl_ms }
}

pub(crate) fn acquire(lease: &str, session: SessionId, wait: bool) -> Command {
    let (lease, holder, meta) = (lease.parse().unwrap(), "h".into(), BTreeMap::new());
    Command::Acquire(Acquire { lease, session, holder, wait, priority: 0, lock_delay_ms: 0, meta })
}
