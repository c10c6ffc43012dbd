//! The pace and the deadline of a loop that polls for a condition.
//!
//! Several tests share the processors, and each poll costs the test and its cluster some CPU time. So a short wait
//! polls often, and a long or expensive one rarely. The clock is tokio's, so a test with a paused clock controls it.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// The deadline of a wait that names none. It allows for a busy machine, and only a failing test reaches it.
pub const TIMEOUT: Duration = Duration::from_secs(60);

const PAUSE_MIN: Duration = Duration::from_millis(5);

/// The longest pause after a poll that took no time.
const CHEAP_PAUSE_MAX: Duration = Duration::from_millis(50);

const PAUSE_MAX: Duration = Duration::from_millis(500);

/// One wait for a condition.
#[derive(Debug)]
pub struct Wait {
    began: Instant,
    poll_began: Instant,
    timeout: Duration,
    /// The pause of a wait that measures time, and so must not slow down.
    fixed_pause: Option<Duration>,
}

impl Wait {
    /// Starts a wait of at most [`TIMEOUT`]. Call it just before the first poll.
    #[must_use]
    pub fn start() -> Self {
        Self::within(TIMEOUT)
    }

    /// Starts a wait with its own deadline.
    #[must_use]
    pub fn within(timeout: Duration) -> Self {
        Self { began: Instant::now(), poll_began: Instant::now(), timeout, fixed_pause: None }
    }

    /// Polls at a fixed interval.
    #[must_use]
    pub fn every(self, pause: Duration) -> Self {
        Self { fixed_pause: Some(pause), ..self }
    }

    /// Returns the pause before the next poll, or nothing after the deadline.
    fn pause(&self) -> Option<Duration> {
        let by_age = (self.began.elapsed() / 10).clamp(PAUSE_MIN, CHEAP_PAUSE_MAX);
        let by_cost = (self.poll_began.elapsed() * 4).clamp(by_age, PAUSE_MAX);
        (self.began.elapsed() < self.timeout).then(|| self.fixed_pause.unwrap_or(by_cost))
    }

    /// Pauses after a poll that failed. Returns false after the deadline.
    #[must_use]
    pub async fn again(&mut self) -> bool {
        let Some(pause) = self.pause() else { return false };
        sleep(pause).await;
        self.poll_began = Instant::now();
        true
    }

    /// Waits until `holds` returns true.
    ///
    /// # Panics
    /// After the deadline.
    pub async fn until(mut self, description: &str, mut holds: impl AsyncFnMut() -> bool) {
        while !holds().await {
            assert!(self.again().await, "timed out waiting until {description}");
        }
    }

    /// Blocks the thread until `find` returns a value.
    ///
    /// # Panics
    /// After the deadline.
    #[track_caller]
    pub fn block_for<T>(mut self, description: &str, mut find: impl FnMut() -> Option<T>) -> T {
        loop {
            if let Some(found) = find() {
                return found;
            }
            let Some(pause) = self.pause() else {
                panic!("timed out after {:?} waiting for: {description}", self.timeout)
            };
            std::thread::sleep(pause);
            self.poll_began = Instant::now();
        }
    }
}

/// Waits until `holds` returns true.
///
/// # Panics
/// If it does not within [`TIMEOUT`].
pub async fn eventually(description: &str, holds: impl AsyncFnMut() -> bool) {
    Wait::start().until(description, holds).await;
}

/// As [`eventually`], for a condition that awaits nothing.
pub async fn until(description: &str, mut holds: impl FnMut() -> bool) {
    let mut wait = Wait::start();
    while !holds() {
        assert!(wait.again().await, "timed out waiting until {description}");
    }
}

/// As [`until`], for a test without a runtime.
#[track_caller]
pub fn block_until(description: &str, mut holds: impl FnMut() -> bool) {
    Wait::start().block_for(description, || holds().then_some(()));
}

/// Returns the result of `work`.
///
/// # Panics
/// If that takes longer than [`TIMEOUT`].
pub async fn within<T>(description: &str, work: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, work).await.unwrap_or_else(|_| panic!("timed out waiting until {description}"))
}
