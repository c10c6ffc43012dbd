//! Which nodes belong to the cluster and which of them vote: joining, admission after a restart, removal,
//! automatic replacement and feature-level upgrades.

pub(crate) mod addresses;
pub(crate) mod admission;
pub(crate) mod autopilot;
pub(crate) mod changes;
pub(crate) mod formation;
pub(crate) mod join;
pub(crate) mod removal;
pub(crate) mod upgrade;
