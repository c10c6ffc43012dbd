//! Checks the nesting of a command against the limit of the decoder.

use super::Command;
use crate::nested::DEPTH_MAX;

/// Returns whether a command is shallow enough for the log. A node wraps a client's command in further levels, and no
/// node could then read the entry.
#[must_use]
pub fn is_decodable(command: &Command) -> bool {
    fits(command, DEPTH_MAX)
}

fn fits(command: &Command, levels: u32) -> bool {
    let inner = match command {
        Command::Atomic { commands, .. } => commands,
        Command::As { command, .. }
        | Command::Authorized { command, .. }
        | Command::FromHost { command, .. }
        | Command::Extended { put: command, .. } => std::slice::from_ref(&**command),
        _ => return command.lowered().is_none_or(|stored| fits(&stored, levels)),
    };
    levels > 0 && inner.iter().all(|command| fits(command, levels - 1))
}
