//! Keeps tests that rely on a short time in the modules that `.config/nextest.toml` gives few neighbours.
//!
//! Six unoptimised clusters on two cores can delay a process by seconds. A long TTL or bound survives that, and a short
//! one does not. `it/timed_rule.rs` finds the short elections and bounds that no function here sees.

use std::time::Duration;

use leaseward_test_support::tolerated::TTL_LONG;
use tokio::time::Instant;

/// Checks that the running test may rely on this TTL.
///
/// # Panics
/// If the TTL is below [`TTL_LONG`], and the test is in no module named `timed` or `alone`.
#[track_caller]
pub fn check_ttl(ttl: Duration) {
    if ttl < TTL_LONG {
        require_module();
    }
}

/// As [`check_ttl`], for the value of a setting, such as `3s`.
#[track_caller]
pub(crate) fn check_ttl_setting(ttl: &str) {
    check_ttl(leaseward_state::value::duration(ttl).expect("a duration"));
}

/// Asserts that less than `bound` has passed since `began`.
///
/// # Panics
/// Also if the bound is below [`TTL_LONG`], and the test is in no module named `timed` or `alone`.
#[track_caller]
pub fn assert_within(description: &str, began: Instant, bound: Duration) {
    if bound < TTL_LONG {
        require_module();
    }
    let took = began.elapsed();
    assert!(took < bound, "expected that {description} within {bound:?}, but {took:?} have passed");
}

/// Checks that the running test may rely on short times.
///
/// # Panics
/// In a test that is in no module named `timed` or `alone`.
#[track_caller]
pub fn require_module() {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    assert!(
        may_use_short_times(test),
        "{test} relies on a short TTL or bound, which a busy machine can miss; \
         allow it 10 s or more, or move it into a module named `timed` (tests/README.md)"
    );
}

/// A test's thread is named after its path. The threads of benchmarks and chaos runs have no `::` in their names.
fn may_use_short_times(thread: &str) -> bool {
    let Some((modules, _)) = thread.rsplit_once("::") else { return true };
    modules.split("::").any(|module| matches!(module, "timed" | "alone"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_module_of_that_name_counts() {
        for thread in ["main", "timed::hosts::a", "run::timed::a", "leases::timed::a::raft", "chaos::alone::a"] {
            assert!(may_use_short_times(thread), "{thread}");
        }
        for thread in ["run::a", "run::timed", "untimed::a", "run::timed_out::raft"] {
            assert!(!may_use_short_times(thread), "{thread}");
        }
    }

    #[test]
    #[should_panic(expected = "move it into a module named `timed`")]
    fn short_ttl_is_refused_elsewhere() {
        let _plan = crate::Plan::default().short_ttl();
    }

    #[test]
    #[should_panic(expected = "move it into a module named `timed`")]
    fn short_bound_is_refused_elsewhere() {
        assert_within("nothing happens", Instant::now(), TTL_LONG / 2);
    }
}
