//! Limits the times that a command may set, because a recovery must outwait commands that the database lost. Pure.

use std::time::Duration;

use leaseward_postgres::Database;
use leaseward_state::Failure;
use leaseward_state::{Code, Command};

/// Refuses a command whose TTL or delay exceeds the database's limits.
pub(super) fn check(command: &Command, database: &Database) -> Result<(), Failure> {
    let Database { max_ttl, max_grace, .. } = *database;
    let ms = |max: Duration| max.as_millis().try_into().unwrap_or(u64::MAX);
    let (quantity, requested, setting, max) = match (command.ttl_above(ms(max_ttl)), command.delay_above(ms(max_grace)))
    {
        (Some(requested), _) => ("a session TTL", requested, "max_ttl", max_ttl),
        (None, Some((quantity, requested))) => (quantity, requested, "max_grace", max_grace),
        (None, None) => return Ok(()),
    };
    let requested = Duration::from_millis(requested);
    let reason = format!(
        "{quantity} of {requested:?} exceeds leasing.{setting} ({max:?}): shorten it, or raise that setting on every \
         node"
    );
    Err(Failure::coded(Code::ExceedsRecoveryWait, reason))
}
