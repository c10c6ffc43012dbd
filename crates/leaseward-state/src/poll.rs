//! Polls: the reads that agents and programs send to a node. A capability defines its own, and lists them in
//! `named_polls.rs`. The node serves them all with one handler.
//!
//! Invariant: [`Poll::has_update`] depends only on records in [`Poll::topics`], or a waiting caller would miss a change.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::audit::Principal;
use crate::config::Digest;
use crate::doc::from_cbor;
use crate::kv::is_key_table;
use crate::kv::spec::Bytes;
use crate::name::{LeaseName, MachineName, ServerName, ServiceName};
use crate::record::RecordKey;
use crate::state::State;
use crate::token::SessionId;

/// Who may send a poll, and when the node responds.
pub trait Poll: Send + Sync {
    /// Returns whether a member or a program may send it over TLS.
    fn permits(&self, state: &State, principal: &Principal) -> bool;

    /// Returns whether any local user may send it without TLS.
    fn is_unprivileged(&self) -> bool;

    /// Returns whether the response may hold secrets. A cluster with access tokens then refuses it without TLS.
    fn is_secret(&self) -> bool {
        false
    }

    /// Returns whether the response must reflect every write that was committed before the request.
    fn is_linearizable(&self) -> bool;

    /// Returns the parts of the state that it waits on.
    fn topics(&self) -> Vec<Topic> {
        Vec::new()
    }

    /// Returns fewer topics, if they suffice from this state on until the next update.
    fn topics_in(&self, _: &State) -> Vec<Topic> {
        self.topics()
    }

    /// Returns whether to respond now. Otherwise the node waits, for ten seconds at most.
    fn has_update(&self, _: &State) -> bool {
        true
    }
}

/// A poll's result.
pub trait Respond: Poll {
    /// Sent as CBOR. A reader ignores unknown fields, so anything that it must not drop belongs in a `Doc`.
    type Response: Serialize + DeserializeOwned;

    /// Computes the response.
    fn respond(&self, state: &State) -> Self::Response;

    /// Decodes a response.
    #[must_use]
    fn decode(bytes: &[u8]) -> Option<Self::Response> {
        from_cbor(bytes)
    }
}

/// A part of the state.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// One machine.
    Machine(MachineName),
    /// All machines.
    Machines,
    /// One server.
    Server(ServerName),
    /// All servers.
    Servers,
    /// One service.
    Service(ServiceName),
    /// All services.
    Services,
    /// One session.
    Session(SessionId),
    /// One lease.
    Lease(LeaseName),
    /// All config sets.
    Sets,
    /// All timers.
    Timers,
    /// All access tokens.
    Tokens,
    /// The TLS policy and the join tokens.
    Tls,
    /// One enrolled key.
    Enrolment(Digest),
    /// All documents of the table with this name.
    Table(Box<str>),
    /// The key-value store.
    Keys,
    /// The keys with this prefix. A record's key does not name them, so [`Topic::of`] never returns it.
    KeysUnder(Bytes),
    /// Everything that an acquire, a release or a write of keys leaves unchanged.
    Objects,
}

impl Topic {
    /// Returns the topics that contain a record.
    #[must_use]
    pub fn of(key: &RecordKey) -> [Option<Self>; 3] {
        let object = Some(Self::Objects);
        let table = match key {
            RecordKey::Machine(_) => Some(Self::Machines),
            RecordKey::Server(_) => Some(Self::Servers),
            RecordKey::Service(_) => Some(Self::Services),
            _ => None,
        };
        let [topic, object] = match key {
            RecordKey::Meta | RecordKey::Answer(_) | RecordKey::Ledger(..) | RecordKey::Audit(_) => [None, None],
            RecordKey::Session(id) => [Some(Self::Session(*id)), None],
            RecordKey::Lease(name) => [Some(Self::Lease(name.clone())), None],
            RecordKey::Machine(name) => [Some(Self::Machine(name.clone())), object],
            RecordKey::Server(name) => [Some(Self::Server(name.clone())), object],
            RecordKey::Service(name) => [Some(Self::Service(name.clone())), object],
            RecordKey::Set(_) => [Some(Self::Sets), object],
            RecordKey::Timer(_) => [Some(Self::Timers), object],
            RecordKey::Access => [Some(Self::Tokens), object],
            RecordKey::Tls => [Some(Self::Tls), object],
            RecordKey::Enrolment(key) => [Some(Self::Enrolment(*key)), object],
            RecordKey::Doc(table, _) if is_key_table(table) => [Some(Self::Keys), None],
            RecordKey::Doc(table, _) => [Some(Self::Table(table.clone())), object],
            _ => [None, object],
        };
        [topic, table, object]
    }
}
