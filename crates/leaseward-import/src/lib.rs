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

mod input;
mod keepalived;
mod limits;
mod pacemaker;
mod report;
mod spec;

/// Unstable items for the binary and the fuzz targets.
#[doc(hidden)]
pub mod internal {
    pub use crate::input::{ImportError, Source};
    pub use crate::keepalived::{Includes, Machine, import_keepalived, machine_name};
    pub use crate::limits::INPUT_BYTES_MAX;
    pub use crate::pacemaker::import_pacemaker;
    pub use crate::report::{Finding, Import, Outcome};
}
