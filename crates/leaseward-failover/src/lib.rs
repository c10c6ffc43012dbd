//! Server placement and failover.
//!
//! This crate is internal to `leaseward`: its interface can change in any release.
//!
//! [`plan::plan`] is a pure function of the state, the leader's own observations and the time. [`master::run`] is
//! the loop on the leader that proposes the plan and invokes node managers. Neither depends on processes, addresses
//! or Raft.
//!
//! Invariant: `leaseward-state` applies a planned command only if its preconditions still hold. So a deposed
//! leader's plan is harmless, and the placement rules may change between releases.

mod drain;
pub mod limits;
pub mod manager;
pub mod master;
mod obstacle;
pub mod placement;
pub mod plan;
pub mod predict;
mod standbys;
pub mod validate;

pub use drain::{awaited_servers, default_deadline, drain_obstacles, end_drains, running_timers};
pub use obstacle::Obstacles;
pub use placement::companions::companion_obstacle;
pub use plan::instances::{InstancePlanner, InstanceRollout, InstanceSet};
pub use plan::service::retry::describe_crash_delay;
pub use predict::rounds::{predict_rounds, restart_objection};
pub use standbys::{fit_counts, missing_standbys};
