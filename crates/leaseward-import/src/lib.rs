//! Translates keepalived and Pacemaker configurations into server specs, for `leaseward import`.
//!
//! Both importers are pure functions from the bytes of files to the text of specs and a report. The caller reads and
//! writes the files.
//!
//! Invariants:
//! - Every directive appears in the report. One that no code has classified is listed as needing work.
//! - The specs are valid together. One that would be unsafe has a `todo`, so it cannot be applied.
//! - Reports and errors name directives and objects, but quote no value, because any value may be a password.
//! - Imported text stays text: the `toml` crate writes it, and a shell gets it only as quoted words.
//!
//! This crate is internal to `leaseward`: its interface can change in any release.

mod input;
mod keepalived;
mod limits;
mod pacemaker;
mod report;
mod spec;

pub use input::{ImportError, Source};
pub use keepalived::{Includes, Machine, import_keepalived, machine_name};
pub use limits::INPUT_BYTES_MAX;
pub use pacemaker::import_pacemaker;
pub use report::{Finding, Import, Outcome};
