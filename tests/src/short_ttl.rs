//! Keeps tests with a short TTL in the modules that `.config/nextest.toml` gives few neighbours.
//!
//! Six unoptimised clusters on two cores can delay a renewal by seconds. A long TTL survives that, and a short one does
//! not.

use std::time::Duration;

use leaseward_test_support::tolerated::TTL_LONG;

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

/// Panics in a test that is in no module named `timed` or `alone`.
#[track_caller]
pub(crate) fn require_module() {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    assert!(
        may_use_short_ttl(test),
        "{test} uses a short TTL, which a busy machine can miss; \
         give it the default TTL, or move it into a module named `timed` (tests/README.md)"
    );
}

/// A test's thread is named after its path. The threads of benchmarks and chaos runs have no `::` in their names.
fn may_use_short_ttl(thread: &str) -> bool {
    let Some((modules, _)) = thread.rsplit_once("::") else { return true };
    modules.split("::").any(|module| matches!(module, "timed" | "alone"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_module_of_that_name_counts() {
        for thread in ["main", "timed::hosts::a", "run::timed::a", "leases::timed::a::raft", "chaos::alone::a"] {
            assert!(may_use_short_ttl(thread), "{thread}");
        }
        for thread in ["run::a", "run::timed", "untimed::a", "run::timed_out::raft"] {
            assert!(!may_use_short_ttl(thread), "{thread}");
        }
    }

    #[test]
    #[should_panic(expected = "move it into a module named `timed`")]
    fn short_ttl_is_refused_elsewhere() {
        let _plan = crate::Plan::default().short_ttl();
    }
}
