//! The boundary between the live types and their stored and sent forms.
//!
//! Some released layouts are encoded by position, so they carry a later setting inside another field, or beside the
//! value. Only these modules know that. They `lift` a stored form into a live type with plain fields, and `lower` it again.
//!
//! Invariants:
//! - `lower(lift(x)) == x` for every `x` that a release can store or send. Voters compare digests of these bytes.
//! - The list of encodings is closed. A new setting is a field of a document (`doc.rs`).

mod bad_version;
mod boot_id;
mod failure;
mod hook;
mod ignore;
mod kv_error;
pub(crate) mod options_spelling;
pub mod orders;
mod probe;
mod reply;
pub(crate) mod server_extension;
mod server_options;
mod server_put;
mod server_record;
mod server_spec;
#[cfg(test)]
mod server_tests;
mod set_order;
mod set_spec;
mod spelling;
mod status;
mod storable;
mod stored_arguments;
mod stored_as;
pub(crate) mod withheld;

pub use ignore::StoredIgnore;
pub use options_spelling::OptionsSpelling;
pub use spelling::Spelling;
pub use storable::check_specs;
