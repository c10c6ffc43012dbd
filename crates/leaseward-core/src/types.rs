//! The types of other crates that appear in this crate's signatures, so that a program needs no other dependency than
//! Tokio and serde. The types inside them are under [`state`], [`raft`], [`sync`] and [`node`].

pub use leaseward_raft as raft;
pub use leaseward_raft::net::connection::CallError;
pub use leaseward_raft::net::connector::Connector;
pub use leaseward_raft::net::transport::Transport;
pub use leaseward_raft::net::wire::{Issued, MachineView, NodeStatus, Renewal, Renewed, RpcRequest, RpcResponse};
pub use leaseward_raft::runtime::BoxedFuture;
pub use leaseward_raft::tls::tokens::{Invitation, Secret};
pub use leaseward_raft::tls::{ClientTls, Tls, TlsError, TlsFiles};
pub use leaseward_state as state;
pub use leaseward_state::config::Digest;
pub use leaseward_state::config::delta::InlineDelta;
pub use leaseward_state::propose::{Committed, NotCommitted};
pub use leaseward_state::tls::MachineRole;
pub use leaseward_state::{BadName, Command, Generation, Refusal, Reply, Revision, SessionId, UnixMillis};
pub use leaseward_sync as sync;
pub use leaseward_sync::EncodedManifest;
pub use leaseward_sync::format::secret::{Key, Keys};

// Only embedded nodes and agents use these.
pub use leaseward_node as node;
pub use leaseward_node::Adopted;
pub use leaseward_raft::{Replica, Settings, Start, StartOptions, Timing};
pub use leaseward_sync::BlobStore;
pub use leaseward_sync::member::template::Filler;
