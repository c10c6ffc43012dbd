//! A pool of pre-started shims. Loading the executable is the slowest step of starting a server.
//!
//! Invariant: the pool is only an optimisation. Dead spares are skipped, and a new shim is started if the pool is
//! empty.

use std::sync::{Mutex, PoisonError};

use crate::limits::{SPARE_SHIMS, SPARES_PAUSE};
use crate::shim::launch::{IdleShim, Program};

/// The shims of a machine that wait for an order.
#[derive(Debug)]
pub(crate) struct Spares {
    pub(crate) program: Program,
    waiting: Mutex<Vec<IdleShim>>,
}

impl Spares {
    /// Returns none yet.
    pub(crate) fn of(program: Program) -> Self {
        Self { program, waiting: Mutex::default() }
    }

    /// Returns a shim that waits for an order, if need be a new one.
    ///
    /// # Errors
    /// None waited, and none could be started.
    pub(crate) fn take(&self) -> Result<IdleShim, String> {
        loop {
            let spare = self.waiting.lock().unwrap_or_else(PoisonError::into_inner).pop();
            let Some(mut spare) = spare else { return self.fresh() };
            if spare.lives() {
                return Ok(spare);
            }
        }
    }

    /// Returns a new shim.
    pub(crate) fn fresh(&self) -> Result<IdleShim, String> {
        IdleShim::for_a_server(&self.program)
    }

    /// Starts those that are missing, once whoever is starting now is through.
    pub(crate) async fn refill_soon(&self) {
        tokio::time::sleep(SPARES_PAUSE).await;
        self.refill();
    }

    /// Starts those that are missing.
    fn refill(&self) {
        let missing = |waiting: &mut Vec<IdleShim>| {
            waiting.retain_mut(IdleShim::lives);
            waiting.len() < SPARE_SHIMS
        };
        // Not under the lock: who starts a server must not wait for this.
        while missing(&mut self.waiting.lock().unwrap_or_else(PoisonError::into_inner)) {
            let Ok(spare) = self.fresh() else { return };
            let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
            if missing(&mut waiting) {
                waiting.push(spare);
            }
        }
    }
}
