//! Bounds the memory that calls hold, and takes it back from clients that have stalled.
//!
//! Invariant: a slow client is disconnected only when another call lacks the memory that it holds up.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use hyper::body::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::limits::{CHECK_INTERVAL, SLOW_BYTES_PER_SECOND, SMALL_BYTES, STALLED_AFTER};

/// Bytes or slots that all connections share.
pub(crate) struct Pool {
    capacity: usize,
    free: Arc<Semaphore>,
    waits: Mutex<Waits>,
}

/// The connections that charges wait for, by the time from which they count as stalled.
#[derive(Default)]
struct Waits {
    last_id: u64,
    all: BTreeMap<(Instant, u64), CancellationToken>,
}

impl Pool {
    pub(crate) fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { capacity, free: Arc::new(Semaphore::new(capacity)), waits: Mutex::default() })
    }

    pub(crate) fn used(&self) -> usize {
        self.capacity - self.free.available_permits()
    }

    /// An amount above the capacity takes the whole pool.
    pub(crate) fn try_take(self: &Arc<Self>, amount: usize) -> Option<Charge> {
        let permit = Arc::clone(&self.free).try_acquire_many_owned(amount.min(self.capacity) as u32);
        let permit = permit.inspect_err(|_| self.disconnect_stalled()).ok()?;
        Some(Charge { pool: Arc::clone(self), amount, wait: None, _permit: permit })
    }

    /// Waits in line for an amount. Cancel safe.
    pub(crate) async fn take(self: &Arc<Self>, amount: usize) -> Charge {
        if let Some(charge) = self.try_take(amount) {
            return charge;
        }
        let mut permit = pin!(Arc::clone(&self.free).acquire_many_owned(amount.min(self.capacity) as u32));
        loop {
            if let Ok(permit) = timeout(CHECK_INTERVAL, &mut permit).await {
                let permit = permit.expect("the semaphore is never closed");
                return Charge { pool: Arc::clone(self), amount, wait: None, _permit: permit };
            }
            self.disconnect_stalled();
        }
    }

    fn disconnect_stalled(&self) {
        let (mut waits, now) = (self.waits(), Instant::now());
        while let Some(wait) = waits.all.first_entry().filter(|wait| wait.key().0 <= now) {
            wait.remove().cancel();
        }
    }

    fn waits(&self) -> MutexGuard<'_, Waits> {
        self.waits.lock().expect("lock is not poisoned")
    }
}

/// Two pools, so that small amounts never wait behind large ones.
pub(crate) struct Lanes {
    pub(crate) small: Arc<Pool>,
    pub(crate) large: Arc<Pool>,
}

impl Lanes {
    pub(crate) fn pool_for(&self, bytes: usize) -> &Arc<Pool> {
        if bytes <= SMALL_BYTES { &self.small } else { &self.large }
    }

    /// Returns the reserved charge if it is enough, or a new one if that needs no wait.
    pub(crate) fn claim(&self, reserved: Option<Charge>, bytes: usize) -> Option<Charge> {
        reserved.filter(|charge| charge.amount >= bytes).or_else(|| self.pool_for(bytes).try_take(bytes))
    }

    /// Waits for memory for a response that is then computed again, and may have grown.
    pub(crate) async fn reserve(&self, bytes: usize) -> Charge {
        self.pool_for(bytes).take(bytes + bytes / 8).await
    }
}

/// A part of a pool, until it is dropped.
pub(crate) struct Charge {
    pool: Arc<Pool>,
    amount: usize,
    wait: Option<(Instant, u64)>,
    _permit: OwnedSemaphorePermit,
}

impl Charge {
    /// Records that only the client can end this charge. Cancelling `close` ends its connection.
    pub(crate) fn await_client(&mut self, close: &CancellationToken) {
        self.wait.get_or_insert_with(|| {
            let allowed = STALLED_AFTER + Duration::from_secs((self.amount / SLOW_BYTES_PER_SECOND) as u64);
            let mut waits = self.pool.waits();
            waits.last_id += 1;
            let key = (Instant::now() + allowed, waits.last_id);
            waits.all.insert(key, close.clone());
            key
        });
    }

    pub(crate) fn end_wait(&mut self) {
        if let Some(key) = self.wait.take() {
            self.pool.waits().all.remove(&key);
        }
    }

    /// Returns a response that holds this charge until it is written to the socket.
    pub(crate) fn attach(mut self, mut body: Vec<u8>, close: &CancellationToken) -> Bytes {
        self.await_client(close);
        body.shrink_to_fit();
        Bytes::from_owner(Charged { body, _charge: self })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.end_wait();
    }
}

struct Charged {
    body: Vec<u8>,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stalled_client_is_disconnected_only_when_memory_is_short() {
        let (pool, stalled, prompt) = (Pool::new(10), CancellationToken::new(), CancellationToken::new());
        let unread = pool.take(6).await.attach(Vec::new(), &stalled);
        drop(pool.take(2).await.attach(Vec::new(), &prompt));
        tokio::time::sleep(STALLED_AFTER).await;
        let recent = pool.take(4).await.attach(Vec::new(), &prompt);
        assert!(!stalled.is_cancelled());
        assert!(pool.try_take(1).is_none() && stalled.is_cancelled() && !prompt.is_cancelled());
        drop((unread, recent));
        assert!(pool.try_take(100).is_some(), "a response that exceeds the pool is sent alone");
    }
}
