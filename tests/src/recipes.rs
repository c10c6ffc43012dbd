//! Runs the shipped hooks and example specs with the real programs, for the recipe tests and the chaos harness.
//!
//! `machines` is the cluster that the guides assume, and `disk` adds block devices to it. `replicas` installs
//! PostgreSQL or Redis there, `writer` has their clients, and `check` verifies what those clients recorded.

pub mod check;
pub mod disk;
pub mod machines;
pub mod replicas;
pub mod writer;

/// The path of `initdb` on the machines, where `/run/pgbin` links to [`crate::postgres::programs`].
pub const INITDB: &str = "/run/pgbin/initdb";

/// Returns the checkout with the hooks, examples and guides. `LEASEWARD_SOURCE` names that of another commit.
fn source() -> std::path::PathBuf {
    std::env::var_os("LEASEWARD_SOURCE").unwrap_or_else(|| concat!(env!("CARGO_MANIFEST_DIR"), "/..").into()).into()
}
