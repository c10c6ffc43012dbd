//! The checks behind `leaseward doctor`: what this machine supports, and whether its fence holds under attack.

pub mod attack;
pub mod checkup;
pub mod directory;
mod finding;
pub mod host;
pub mod program;
pub mod server;
pub(crate) mod unit;
