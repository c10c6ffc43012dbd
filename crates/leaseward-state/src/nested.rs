//! Deserializes recursive values with a depth limit, so that untrusted input cannot exhaust the stack.
//!
//! Invariant: the limit does not change the encoding.

use std::cell::Cell;

use serde::{Deserialize, Deserializer};

use crate::command::Command;

/// The deepest nesting of lists that is decoded. Valid commands have one level; deeper ones are refused when applied.
const DEPTH_MAX: u32 = 16;

/// Returns whether a command is shallow enough for the log. A node wraps a client's command in further levels, and no
/// node could then read the entry.
#[must_use]
pub fn is_decodable(command: &Command) -> bool {
    fits(command, DEPTH_MAX)
}

fn fits(command: &Command, levels: u32) -> bool {
    let inner = match command {
        Command::Atomic { commands, .. } => commands,
        Command::As { command, .. } | Command::Authorized { command, .. } | Command::Extended { put: command, .. } => {
            std::slice::from_ref(&**command)
        }
        _ => return true,
    };
    levels > 0 && inner.iter().all(|command| fits(command, levels - 1))
}

thread_local! {
    static DEPTH: Cell<u32> = const { Cell::new(0) };
}

/// A list that is being read on this thread.
struct Level;

impl Level {
    fn enter() -> Option<Self> {
        let depth = DEPTH.get();
        (depth < DEPTH_MAX).then(|| {
            DEPTH.set(depth + 1);
            Self
        })
    }
}

impl Drop for Level {
    fn drop(&mut self) {
        DEPTH.set(DEPTH.get() - 1);
    }
}

pub(crate) fn bounded<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    let Some(_level) = Level::enter() else {
        return Err(serde::de::Error::custom("lists are nested too deeply"));
    };
    T::deserialize(from)
}
