//! The feeder: the process that holds the machine's watchdog (fence level F4).
//!
//! The feeder outlives the agent, as shims do. The supervisor tells it which instances the machine holds, and until
//! when. An instance is *overdue* if its deadline has passed and it is not released.
//!
//! Invariants:
//! - The watchdog is armed before an instance's first setup step, and stays armed while the machine holds one.
//! - While an instance is overdue, the watchdog is neither fed nor opened, because opening feeds it.
//! - Otherwise the watchdog is fed or disarmed, whatever happens to the agent. One that cannot be disarmed is opened as
//!   late as possible, and then fed until the machine shuts down.
//! - An armed watchdog keeps its timeout. The leader may not have learnt of a longer one.

mod link;
mod protocol;
mod serve;
mod state;

pub(crate) use link::FeederLink;
pub(crate) use protocol::{HeldInstance, HeldInstances, ROLE, Release, Setting};
pub(crate) use serve::serve;
