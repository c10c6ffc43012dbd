//! Database leasing, against a real PostgreSQL.

mod connections;
mod content;
mod log;
mod machines;
mod outages;
mod recovery;
mod setup;
mod statements;
