//! Tests which timer specs are refused, and the reasons.

use leaseward_state::server::FenceLevel;
use leaseward_state::timer::{Schedule, TimerSpec};

#[test]
fn schedule_is_either_a_cron_expression_or_an_interval() {
    for (cron, time_zone, every, cause) in [
        (None, None, None, "exactly one of `cron` and `every`"),
        (Some("* * * * *"), None, Some(1_000), "exactly one of `cron` and `every`"),
        (None, Some("UTC"), Some(1_000), "applies only to `cron`"),
    ] {
        let refusal = Schedule::from_keys(cron.map(Into::into), time_zone.map(Into::into), every).unwrap_err();
        assert!(refusal.to_string().contains(cause), "{refusal}");
    }
}

#[test]
fn interval_has_a_minimum() {
    let check = |interval_ms| TimerSpec::new(Schedule::Every(interval_ms)).check();
    for interval_ms in [0, 99] {
        assert_eq!(check(interval_ms).unwrap_err(), "`every` must be at least 100ms");
    }
    assert_eq!(check(100), Ok(()));
}

#[test]
fn unfenced_timer_needs_a_grace_period() {
    let mut spec = TimerSpec::new(Schedule::Every(1_000));
    spec.requires_fence = FenceLevel::F0;
    assert_eq!(spec.check().unwrap_err(), "`requires_fence` F0 needs `grace`");
    spec.grace_ms = Some(1_000);
    assert_eq!(spec.check(), Ok(()));
}
