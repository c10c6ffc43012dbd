//! Parses the kernel's tables in `/proc`: a process's `stat`, TCP sockets and mounts. See proc(5).
//!
//! Invariant: a process name or a path may hold any bytes, and shifts no other field.
//!
//! The parsers allocate, so the child of a multi-threaded process must not call them before it executes a program.

mod mounts;
mod stat;
mod tcp;

pub use mounts::{MountLine, mount_lines, unescape};
pub use stat::ProcessStat;
pub use tcp::{TCP_TABLES, TcpSocket, tcp_sockets};
