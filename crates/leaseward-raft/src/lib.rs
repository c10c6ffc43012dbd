//! Consensus for Leaseward: Raft, log storage, the peer protocol, membership and session timekeeping.
//!
//! [`Replica`] is one node of a cluster.
//!
//! - A proposal is forwarded to the leader, batched into an entry, made durable in the write-ahead log and applied.
//!   Readers then see it in the [`Published`] state.
//! - A session renewal writes no entry. The leader confirms its leadership with a quorum and moves a deadline.
//! - When the leader fails, a pre-vote precedes the election. Autopilot decides which nodes vote.
//!
//! Only this crate uses openraft, sled and bincode. It neither runs servers nor manages config files on members.

mod admission;
mod autopilot;
mod background;
mod blobs;
pub mod clock;
mod cluster_time;
pub mod codec;
pub mod confirm;
mod digest;
pub mod disk;
mod divergence;
pub mod election;
pub mod forward;
mod freshness;
mod housekeeping;
pub mod identity;
mod join;
pub mod last_word;
pub mod life;
pub mod limits;
mod local_users;
pub mod log_store;
pub mod machine;
mod members;
pub mod net;
mod network;
mod open;
mod outgoing;
pub mod proposer;
mod questions;
pub mod random;
pub mod recall;
mod reign;
mod removal;
pub mod replica;
pub mod restore;
pub mod rules;
mod serve;
pub mod sessions;
pub mod settings;
#[cfg(feature = "simulation")]
pub mod simulation;
pub mod sled_store;
pub mod snapshot;
pub mod store;
pub mod stored;
pub mod survivor;
pub mod types;
mod upgrade;
pub mod wal;

pub use blobs::{BlobSender, Blobs, BoxedFuture, Frames, PublishCheck};
pub use forward::Internal;
pub use machine::Published;
pub use replica::{Replica, Start, StartError};
pub use serve::machine_view;
pub use settings::{Settings, Timing};
pub use types::{NodeId, NodeInfo, VotingEligibility};

#[doc(hidden)]
pub use self::{BlobSender as Giver, BoxedFuture as Later, VotingEligibility as Standing};

/// Log targets under which openraft reports every failed attempt to reach a peer, dozens of times a second. Fatal
/// errors of the core are logged under other targets.
pub const REPETITIONS: [&str; 2] = ["openraft::replication", "openraft::engine::handler::replication_handler"];
