//! The operating-system jobs that several crates need: reading a user's text file, replacing a file, caching DNS,
//! trusting certificates, backing off, starting a task, running a command, addressing and measuring a socket, and
//! reading the kernel's tables.
//!
//! This crate knows nothing about leases or clusters. Callers pass in their own limits.
//!
//! This crate is internal to `leaseward`: its interface can change in any release.

mod backoff;
#[cfg(feature = "command")]
mod command;
mod dns;
mod file;
pub mod netlink;
pub mod proc;
mod sock_diag;
mod socket;
mod task;
mod tcp;
mod text;
#[cfg(feature = "tls")]
mod trust;

pub use backoff::Backoff;
#[cfg(feature = "command")]
pub use command::{
    Account, Credentials, DEFAULT_PATH, Tail, clean_command, exits_within, find_user, kill_group, one_line,
};
pub use dns::{CachedName, format_addresses, parse_addresses};
pub use file::{Durability, Replacement};
pub use sock_diag::{find_tcp_socket, visit_tcp_sockets};
pub use socket::SocketPath;
pub use task::{Blocking, TaskSet, spawn, spawn_blocking, spawn_on};
pub use tcp::{SendState, limit_unsent};
pub use text::{TEXT_BYTES_MAX, decode_text, read_text, read_text_from};
#[cfg(feature = "tls")]
pub use trust::{Trust, client_builder, parse_certificates, read_certificates};
