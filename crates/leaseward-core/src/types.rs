//! The types of other crates that appear in this crate's signatures, so that a program needs no other dependency than
//! Tokio and serde. The types inside them are under [`state`], [`raft`], [`sync`] and [`node`].

#[cfg(not(feature = "server"))]
pub use leaseward_raft_proto as raft;
pub use leaseward_raft_proto::net::connection::CallError;
pub use leaseward_raft_proto::net::connector::Connector;
pub use leaseward_raft_proto::net::transport::Transport;
pub use leaseward_raft_proto::net::wire::{Issued, MachineView, NodeStatus, Renewal, Renewed, RpcRequest, RpcResponse};
pub use leaseward_raft_proto::runtime::BoxedFuture;
pub use leaseward_raft_proto::tls::tokens::{Invitation, Secret};
pub use leaseward_raft_proto::tls::{ClientTls, TlsError};
pub use leaseward_state as state;
pub use leaseward_state::config::Digest;
pub use leaseward_state::config::delta::InlineDelta;
pub use leaseward_state::propose::{Committed, NotCommitted};
pub use leaseward_state::tls::MachineRole;
pub use leaseward_state::{BadName, Command, Generation, Refusal, Reply, Revision, SessionId, UnixMillis};

#[cfg(feature = "config")]
pub use leaseward_sync::{
    self as sync, EncodedManifest,
    format::secret::{Key, Keys},
};

#[cfg(feature = "server")]
pub use {
    leaseward_machine::{self as node, Adopted},
    leaseward_raft::tls::{Tls, TlsFiles},
    leaseward_raft::{self as raft, Replica, Settings, Start, StartOptions, Timing},
    leaseward_sync::{BlobStore, member::template::Filler},
};
