//! The pace and the deadline of a loop that polls for a condition.
//!
//! Several tests share the processors, and each poll costs the test and its cluster some CPU time. So a short wait
//! polls often, and a long or expensive one rarely.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::PATIENCE;

const PAUSE_MIN: Duration = Duration::from_millis(5);

/// The longest pause after a poll that took no time.
const CHEAP_PAUSE_MAX: Duration = Duration::from_millis(50);

const PAUSE_MAX: Duration = Duration::from_millis(200);

/// One wait for a condition.
#[derive(Debug)]
pub struct Wait {
    began: Instant,
    poll_began: Instant,
}

impl Wait {
    /// Starts the wait. Call it just before the first poll.
    #[must_use]
    pub fn start() -> Self {
        Self { began: Instant::now(), poll_began: Instant::now() }
    }

    /// Pauses after a poll that failed. Returns false if the wait has lasted for [`PATIENCE`].
    #[must_use]
    pub async fn again(&mut self) -> bool {
        if self.began.elapsed() >= PATIENCE {
            return false;
        }
        let by_age = (self.began.elapsed() / 10).clamp(PAUSE_MIN, CHEAP_PAUSE_MAX);
        sleep((self.poll_began.elapsed() * 4).clamp(by_age, PAUSE_MAX)).await;
        self.poll_began = Instant::now();
        true
    }
}

/// Waits until `holds` returns true.
///
/// # Panics
/// If it does not within [`PATIENCE`].
pub async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let mut wait = Wait::start();
    while !holds().await {
        assert!(wait.again().await, "timed out waiting until {what}");
    }
}
