//! Limits the times that a command may set, because a recovery must outwait commands that the database lost. Pure.

use std::time::Duration;

use leaseward_postgres::Database;
use leaseward_state::internal::CodedError;
use leaseward_state::{Code, Command};

/// Refuses a command whose TTL or delay exceeds the database's limits.
pub(super) fn check(command: &Command, database: &Database) -> Result<(), CodedError> {
    let Database { max_ttl, max_grace, .. } = *database;
    let ms = |max: Duration| max.as_millis().try_into().unwrap_or(u64::MAX);
    let (what, asked, setting, max) = match (command.ttl_above(ms(max_ttl)), command.delay_above(ms(max_grace))) {
        (Some(asked), _) => ("a session TTL", asked, "max_ttl", max_ttl),
        (None, Some((what, asked))) => (what, asked, "max_grace", max_grace),
        (None, None) => return Ok(()),
    };
    let asked = Duration::from_millis(asked);
    let why = format!(
        "{what} of {asked:?} exceeds leasing.{setting} ({max:?}): shorten it, or raise that setting on every node"
    );
    Err(CodedError::new(Code::ExceedsRecoveryWait, why))
}
