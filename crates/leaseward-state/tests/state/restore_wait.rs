//! Tests that a restored cluster grants no lease that an earlier holder may still consider valid.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::assert_matches;
use std::time::Duration;

use leaseward_state::command::Condition;
use leaseward_state::lease::LeaseCommand;
use leaseward_state::limits::{LOCK_DELAY_MS_MAX, TTL_MS_MAX};
use leaseward_state::{Command, Refusal, Reply, Term, UnixMillis};

use crate::driver::{Driver, acquire, open};

fn restored(mut old: Driver) -> Driver {
    old.state.begin_restore_wait();
    Driver { state: old.state.restored(UnixMillis(old.now_ms)).unwrap(), ..old }
}

fn limited_to(ttl_ms: u64) -> Driver {
    let mut old = Driver::new();
    assert_eq!(old.apply(LeaseCommand::SetMaxTtl { ttl_ms }.into()), Reply::Done);
    old
}

#[test]
fn unknown_lease_is_granted_only_after_the_longest_ttl_and_lock_delay() {
    let mut new = restored(limited_to(10_000));
    let session = new.opened(open(5_000));
    assert_matches!(new.apply(acquire("job", session, false)), Reply::Refused(Refusal::Delayed { .. }));
    let if_free =
        Command::Atomic { conditions: vec![Condition::LeaseFree("job".parse().unwrap())], commands: vec![open(5_000)] };
    assert_matches!(new.apply(if_free), Reply::Refused(_));
    assert_matches!(new.apply(acquire("job", session, true)), Reply::Queued { .. });
    for (now_ms, holder) in [(19_999, None), (20_000, Some(session))] {
        new.now_ms = now_ms;
        new.apply(Command::EndPauses { term: Term(1) });
        assert_eq!(new.holder("job"), holder, "at {now_ms}");
    }
    assert_eq!(new.state.restore_wait(), None);
}

#[test]
fn only_an_operator_ends_the_wait_early() {
    let mut new = restored(Driver::new());
    assert_eq!(new.state.restore_wait(), Some(Duration::from_millis(TTL_MS_MAX + LOCK_DELAY_MS_MAX)));
    let session = new.opened(open(1_000));
    new.apply(acquire("job", session, true));
    new.apply(LeaseCommand::SetMaxTtl { ttl_ms: 1_000 }.into());
    new.apply(Command::Revoke { lease: "job".parse().unwrap(), token: None });
    new.now_ms = 3_600_000;
    new.apply(Command::EndPauses { term: Term(1) });
    assert_eq!(new.holder("job"), None);
    new.apply(LeaseCommand::EndRestoreWait.into());
    assert_eq!(new.holder("job"), Some(session));
}

#[test]
fn session_that_is_older_than_the_limit_extends_the_wait() {
    let mut old = Driver::new();
    let long = old.opened(open(600_000));
    old.apply(LeaseCommand::SetMaxTtl { ttl_ms: 10_000 }.into());
    assert_matches!(old.apply(acquire("job", long, false)), Reply::Refused(Refusal::Ttl { max_ms: 10_000, .. }));
    assert_eq!(restored(old).state.restore_wait(), Some(Duration::from_millis(600_000 + LOCK_DELAY_MS_MAX)));
}

#[test]
fn agents_keep_their_own_leases_during_the_wait() {
    let mut new = restored(Driver::new());
    let session = new.opened(open(1_000));
    assert_matches!(new.apply(acquire("config-drain/0", session, false)), Reply::Granted { .. });
    assert_matches!(new.apply(acquire("remote/no-machine", session, false)), Reply::Refused(_));
}

#[test]
fn limit_is_replaced_only_if_it_is_unchanged() {
    let mut driver = Driver::new();
    let from_ms = driver.state.max_ttl_ms();
    assert_eq!(driver.apply(LeaseCommand::ReplaceMaxTtl { from_ms, to_ms: 5_000 }.into()), Reply::Done);
    assert_matches!(driver.apply(LeaseCommand::ReplaceMaxTtl { from_ms, to_ms: 6_000 }.into()), Reply::Refused(_));
}
