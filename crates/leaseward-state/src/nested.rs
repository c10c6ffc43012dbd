//! Deserializes recursive values with a depth limit, so that untrusted input cannot exhaust the stack.
//!
//! Invariant: the limit does not change the encoding.

use std::cell::Cell;

use serde::{Deserialize, Deserializer};

/// The deepest nesting of lists that is decoded. Valid commands have one level; deeper ones are refused when applied.
pub(crate) const DEPTH_MAX: u32 = 16;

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
