//! Seedable randomness for elections and retries, so that a simulation can replay them.

use std::cell::RefCell;
use std::convert::Infallible;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng, TryRng};

thread_local! {
    static SEEDED: RefCell<Option<SmallRng>> = const { RefCell::new(None) };
}

/// Seeds this thread's random numbers.
pub fn seed(seed: u64) {
    SEEDED.with(|rng| *rng.borrow_mut() = Some(SmallRng::seed_from_u64(seed)));
}

/// The source: the operating system's, or the seeded one of this thread.
#[derive(Debug, Clone, Copy, Default)]
pub struct Source;

impl TryRng for Source {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(self.next_u64() as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(SEEDED.with_borrow_mut(|seeded| seeded.as_mut().map_or_else(rand::random, Rng::next_u64)))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        rand::rand_core::utils::fill_bytes_via_next_word(bytes, || self.try_next_u64())
    }
}

/// Returns a random number that is unique in practice.
#[must_use]
pub fn unique() -> u128 {
    u128::from(Source.next_u64()) << 64 | u128::from(Source.next_u64())
}

/// Returns a duration between the two.
#[must_use]
pub fn between(low: Duration, high: Duration) -> Duration {
    Source.random_range(low..=high.max(low))
}
