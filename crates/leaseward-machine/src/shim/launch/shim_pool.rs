//! A pool of pre-started shims. Loading the executable is the slowest step of starting a server.
//!
//! Invariant: the pool is only an optimisation. Dead spares are skipped, and a new shim is started if the pool is
//! empty.

use std::sync::{Mutex, PoisonError};

use super::{IdleShim, Program};
use crate::limits::{SPARE_SHIMS, SPARES_PAUSE};

/// A machine's idle shims.
#[derive(Debug)]
pub(crate) struct ShimPool {
    pub(crate) program: Program,
    waiting: Mutex<Vec<IdleShim>>,
}

impl ShimPool {
    /// Creates an empty pool.
    pub(crate) fn new(program: Program) -> Self {
        Self { program, waiting: Mutex::default() }
    }

    /// Takes an idle shim, or starts a new one.
    ///
    /// # Errors
    /// The pool is empty, and a new shim failed to start.
    pub(crate) fn take(&self) -> Result<IdleShim, String> {
        loop {
            let spare = self.waiting.lock().unwrap_or_else(PoisonError::into_inner).pop();
            let Some(mut spare) = spare else { return self.fresh() };
            if spare.is_alive() {
                return Ok(spare);
            }
        }
    }

    /// Returns a new shim.
    pub(crate) fn fresh(&self) -> Result<IdleShim, String> {
        IdleShim::for_server(&self.program)
    }

    /// Refills the pool after a pause, so as not to slow the servers that are starting now.
    pub(crate) async fn refill_soon(&self) {
        tokio::time::sleep(SPARES_PAUSE).await;
        self.refill();
    }

    /// Starts shims until the pool is full.
    fn refill(&self) {
        let missing = |waiting: &mut Vec<IdleShim>| {
            waiting.retain_mut(IdleShim::is_alive);
            waiting.len() < SPARE_SHIMS
        };
        // Shims are spawned outside the lock, so that a server's start does not wait for them.
        while missing(&mut self.waiting.lock().unwrap_or_else(PoisonError::into_inner)) {
            let Ok(spare) = self.fresh() else { return };
            let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
            if missing(&mut waiting) {
                waiting.push(spare);
            }
        }
    }
}
