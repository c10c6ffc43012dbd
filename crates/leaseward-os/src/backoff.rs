//! The delay between the attempts of a retry loop.

use std::time::Duration;

/// A delay that doubles after each failure, up to a limit. It reads no clock, so the caller sleeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    delay: Duration,
}

impl Backoff {
    /// Returns a backoff whose first delay is `first`, and whose later ones are at most `longest`.
    #[must_use]
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest, delay: first }
    }

    /// Returns the delay after the next failure.
    #[must_use]
    pub fn delay(&self) -> Duration {
        self.delay
    }

    /// Counts a failure, and returns how long to wait after it.
    pub fn fail(&mut self) -> Duration {
        let longer = self.delay.saturating_mul(2).min(self.longest);
        std::mem::replace(&mut self.delay, longer)
    }

    /// Starts again with the first delay, as after a success.
    pub fn reset(&mut self) {
        self.delay = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_limit_until_a_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!([(); 5].map(|()| backoff.fail().as_secs()), [1, 2, 4, 5, 5]);
        backoff.reset();
        assert_eq!(backoff.delay().as_secs(), 1);
    }
}
