//! Runs the shipped hooks and example specs with the real programs, for the recipe tests and the chaos harness.
//!
//! `machines` is the cluster that the guides assume, and `disk` adds block devices to it. `replicas` installs
//! PostgreSQL or Redis there, `writer` has their clients, and `check` judges what those clients recorded.

pub mod check;
pub mod disk;
pub mod machines;
pub mod replicas;
pub mod writer;

/// The program whose presence shows that the guides' version of PostgreSQL is installed.
pub const INITDB: &str = "/usr/lib/postgresql/15/bin/initdb";

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
