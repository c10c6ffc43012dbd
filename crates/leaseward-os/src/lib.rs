//! The operating-system jobs that several crates need: replacing a file, caching DNS, trusting certificates, backing
//! off, starting a task, running a command, and addressing and measuring a socket.
//!
//! This crate knows nothing about leases or clusters. Callers pass in their own limits.

mod backoff;
#[cfg(feature = "command")]
mod command;
mod dns;
mod file;
mod socket;
mod task;
mod tcp;
#[cfg(feature = "tls")]
mod trust;

/// Unstable items for Leaseward's own crates.
#[doc(hidden)]
pub mod internal {
    pub use crate::backoff::Backoff;
    #[cfg(feature = "command")]
    pub use crate::command::{
        Account, Credentials, DEFAULT_PATH, Tail, clean_command, exits_within, find_user, kill_group, one_line,
    };
    pub use crate::dns::{CachedName, format_addresses, parse_addresses};
    pub use crate::file::{Durability, Replacement};
    pub use crate::socket::SocketPath;
    pub use crate::task::{Blocking, TaskSet, spawn, spawn_blocking, spawn_on};
    pub use crate::tcp::{SendState, limit_unsent};
    #[cfg(feature = "tls")]
    pub use crate::trust::{Trust, client_builder, parse_certificates, read_certificates};
}
