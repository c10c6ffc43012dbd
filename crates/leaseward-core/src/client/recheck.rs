//! Waits for a lease's deadline in a way that notices a suspend.
//!
//! The runtime's timer does not count a suspend. After a resume, work under an expired lease can therefore wake before
//! the timer that should stop it. So the wait also reads the clock whenever its task is polled.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use leaseward_state::rules::SafetyRule;
use tokio::time::sleep;

/// An idle task reads the clock at least this often.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until a lease that has `left` should be checked again. Returns at any poll at which `is_lost` holds.
pub(crate) async fn until_recheck(left: Duration, is_lost: impl Fn() -> bool) {
    sleep_unless(left.min(CHECK_INTERVAL), is_lost).await;
}

/// Sleeps for `duration`. Returns at any poll at which `is_lost` holds.
pub(super) async fn sleep_unless(duration: Duration, is_lost: impl Fn() -> bool) {
    let mut timer = pin!(sleep(duration));
    poll_fn(move |context| {
        if !SafetyRule::Resume.is_disabled() && is_lost() { Poll::Ready(()) } else { timer.as_mut().poll(context) }
    })
    .await;
}
