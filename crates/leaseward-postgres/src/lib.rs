//! The PostgreSQL tables that hold a cluster's log, snapshot and config content.
//!
//! This crate connects and runs statements. It does not interpret entries; `leaseward-raft` does.
//!
//! Invariants:
//! - Each operation is one unnamed statement without session state, so it works through a transaction pooler.
//! - A write that returns `Ok` is durable, also on the synchronous standbys. After an error its outcome is unknown.
//! - No statement reads the database's clock.
//!
//! This crate is internal to `leaseward`: its interface can change in any release.

/// In the simulation, returns the model's result instead of running the statement.
macro_rules! modelled {
    ($tables:expr, $method:ident($($argument:expr),*)) => {
        #[cfg(feature = "simulation")]
        if let Some(model) = $crate::model::Session::for_database(&$tables.database, $tables.time_limit) {
            return Box::pin(model.$method($($argument),*)).await;
        }
    };
}

mod blobs;
mod database;
mod error;
mod head;
mod lock;
mod log;
#[cfg(feature = "simulation")]
mod model;
mod schema;
mod snapshot;
mod survey;
mod tables;
mod target;

pub use database::{
    Database, can_authenticate, certificate_expiry, exemption, inherited_options, keep_addresses_in, set_exempt,
};
pub use error::DatabaseError;
pub use head::{Head, Leadership, Position};
pub use lock::is_head_locked;
pub use log::Poll;
#[cfg(feature = "simulation")]
pub use model::{DatabaseModel, ModelRoute};
pub use schema::SCHEMA_VERSION;
pub use snapshot::PIECE_BYTES;
pub use survey::survey;
pub use tables::{BULK_WITHIN, Tables};
pub use target::complete_url;
#[cfg(feature = "fuzzing")]
pub use target::fuzzing::{fuzz_connection_string, fuzz_database_certificate, fuzz_host_names, fuzz_pgpass};
