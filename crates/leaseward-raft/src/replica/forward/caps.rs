//! Limits the times that a command may set, because a recovery must outwait commands that the database lost. Pure.

use std::time::Duration;

use leaseward_postgres::Database;
use leaseward_state::server::{FenceEarned, FenceLevel};
use leaseward_state::timer::TimerCommand;
use leaseward_state::{Code, Command};

/// Returns the message, with its code, that refuses a command.
pub(super) fn check(command: &Command, database: &Database) -> Result<(), String> {
    let ttl = |ms: u64| within("a session TTL", ms, "max_ttl", database.max_ttl);
    let grace = |what, ms: Option<u64>| within(what, ms.unwrap_or(0), "max_grace", database.max_grace);
    match command {
        Command::OpenSession { ttl_ms, .. } => ttl(*ttl_ms),
        Command::OpenMachine(open) => {
            let watchdog = FenceEarned { level: FenceLevel::F4, watchdog_ms: open.profile.watchdog_ms };
            ttl(open.ttl_ms).and(grace("the watchdog's grace period", watchdog.grace_ms(FenceLevel::F4)))
        }
        Command::Acquire(acquire) => grace("a lock delay", Some(acquire.lock_delay_ms)),
        Command::AcquireOpening { ttl_ms, acquire, .. } => {
            ttl(*ttl_ms).and(grace("a lock delay", Some(acquire.lock_delay_ms)))
        }
        Command::PutServer { spec, .. } => grace("a grace period", spec.grace_ms),
        Command::Timer(timer) => match &**timer {
            TimerCommand::Put(_, spec, _) | TimerCommand::Declare(_, Some(spec)) => {
                grace("a grace period", spec.grace_ms)
            }
            // A worker's session has the TTL of its parent.
            _ => Ok(()),
        },
        Command::Atomic { commands, .. } => commands.iter().try_for_each(|command| check(command, database)),
        Command::As { command, .. } | Command::Authorized { command, .. } => check(command, database),
        _ => Ok(()),
    }
}

fn within(what: &str, ms: u64, setting: &str, max: Duration) -> Result<(), String> {
    let asked = Duration::from_millis(ms);
    if asked <= max {
        return Ok(());
    }
    Err(Code::ExceedsRecoveryWait.message(format!(
        "{what} of {asked:?} exceeds leasing.{setting} ({max:?}): shorten it, or raise that setting on every node"
    )))
}
