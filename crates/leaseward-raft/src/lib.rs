//! Consensus for Leaseward: Raft, log storage, the peer protocol, membership and session timekeeping.
//!
//! [`Replica`] is one node of a cluster.
//!
//! - A proposal is forwarded to the leader, batched into an entry, made durable in the write-ahead log and applied.
//!   Readers then see it in the [`Published`] state.
//! - A session renewal writes no entry. The leader confirms its leadership with a quorum and moves a deadline.
//! - When the leader fails, a pre-vote precedes the election. Autopilot decides which nodes vote.
//!
//! The modules that clients need too are re-exported from `leaseward-raft-proto`. Only these two crates use openraft,
//! sled and bincode. They neither run servers nor manage config files on members.
//!
//! This crate is internal to `leaseward`: its interface can change in any release.

pub mod consensus;
mod database;
mod hosting;
pub mod limits;
pub mod replica;
pub mod settings;
pub mod storage;
mod timings;

pub use consensus::benchmark::apply_encoded;
pub use consensus::published::Published;
pub use database::exemption::inherit_exemption;
pub use hosting::Hosting;
pub use leaseward_postgres as postgres;
pub use leaseward_postgres::{Database, DatabaseError};
#[doc(inline)]
pub use leaseward_raft_proto::{codec, net, rules, runtime, stored, tls, types};
pub use replica::blobs::{BlobSender, Blobs, Frames, PublishCheck};
pub use replica::forward::LeaderHandle;
pub use replica::health::marker::{former_peers, save_former_peers, successor_in};
pub use replica::leasing::LeasingStatus;
pub use replica::membership::founding::{ListedPeers, check_no_cluster, probe_listed};
pub use replica::membership::readiness::NotReadyReason;
pub use replica::membership::sites::Site;
pub use replica::restore::peers::Peers;
pub use replica::restore::unfinished::{AWAITS_INIT, OldNode};
pub use replica::survivor::peers_of;
pub use replica::unopened::refuse_peers;
pub use replica::{Replica, Start, StartError, StartOptions};
pub use runtime::BoxedFuture;
pub use settings::{Settings, Timing};
pub use storage::identity::Backend;
pub use types::{NodeId, NodeInfo, VotingEligibility};

/// Log targets under which openraft reports every failed attempt to reach a peer, dozens of times a second. Fatal
/// errors of the core are logged under other targets.
pub const REPETITIONS: [&str; 3] =
    ["openraft::replication", "openraft::engine::handler::replication_handler", "openraft::core::heartbeat"];
