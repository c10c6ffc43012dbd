//! Raft itself: the openraft adapters, elections, leadership confirmation, proposals and session deadlines.

pub(crate) mod benchmark;
pub(crate) mod cluster_time;
pub mod confirm;
pub(crate) mod disk_speed;
pub mod election;
pub(crate) mod freshness;
pub mod leader_contact;
pub(crate) mod leader_probe;
pub(crate) mod leader_ready;
pub mod log_store;
pub(crate) mod log_sync;
pub(crate) mod network;
pub(crate) mod outgoing_snapshots;
pub mod peer_acks;
pub mod proposer;
pub(crate) mod published;
pub mod sessions;
pub(crate) mod state_digest;
pub mod state_machine;
pub mod wakeups;
pub(crate) mod workers;

/// openraft's consensus core.
pub(crate) type Raft = openraft::Raft<crate::types::TypeConfig, state_machine::StateMachine>;
