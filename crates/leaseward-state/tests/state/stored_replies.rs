//! Tests which stored replies are evicted at the limit.

use leaseward_state::feature::FEATURE_LEVEL;
use leaseward_state::limits::REPLIES_KEPT_MAX;
use leaseward_state::{ClusterMillis, Command, Entry, Request, RequestKey, Revision, State, Term, UnixMillis};

/// Applies a request under a key, and returns the revision of its reply: its own, unless it is a retry.
fn apply_with_key(state: &mut State, key: u64, named: bool) -> (Revision, bool) {
    let revision = state.revision().next();
    // The command must succeed, because the reply to a refused one is always short-lived.
    let command = Command::RaiseFeatureLevel { to: FEATURE_LEVEL, term: Term(1) };
    let request = Request { key: Some(RequestKey { client: 1, sequence: key }), named, command };
    let entry = Entry { revision, term: Term(1), at: UnixMillis(0), elapsed: ClusterMillis(0), request };
    let reply_revision = state.apply(&entry).revision;
    (reply_revision, reply_revision != revision)
}

#[test]
fn short_lived_replies_do_not_evict_that_of_an_idempotency_key() {
    let mut state = State::default();
    let (keyed, _) = apply_with_key(&mut state, 0, true);
    for key in 1..=REPLIES_KEPT_MAX as u64 + 10 {
        apply_with_key(&mut state, key, false);
    }
    assert_eq!(state.answers_kept(), REPLIES_KEPT_MAX + 1);
    assert_eq!(apply_with_key(&mut state, 0, true), (keyed, true), "it was applied twice");
}

#[test]
fn full_reply_cache_evicts_the_oldest() {
    let mut state = State::default();
    // Fill the cache with day-long replies, then add a short-lived one.
    let capacity = REPLIES_KEPT_MAX as u64;
    for key in 0..capacity {
        apply_with_key(&mut state, key, true);
    }
    let (short_lived, _) = apply_with_key(&mut state, capacity, false);
    for key in 1..=1_000 {
        apply_with_key(&mut state, capacity + key, true);
    }
    assert_eq!(apply_with_key(&mut state, capacity, false), (short_lived, true), "it was applied twice");
    assert!(state.answers_kept() <= REPLIES_KEPT_MAX + 1);
    assert!(!apply_with_key(&mut state, 999, true).1, "it was among the oldest");
    assert!(apply_with_key(&mut state, 1_100, true).1, "a newer reply was evicted");

    // A reloaded state behaves the same.
    let mut reloaded = State::restore(state.records()).expect("the state is consistent");
    let short_lived = (short_lived, true);
    assert_eq!(
        (apply_with_key(&mut state, capacity, false), apply_with_key(&mut reloaded, capacity, false)),
        (short_lived, short_lived)
    );
    let next =
        (apply_with_key(&mut state, capacity + 2_000, true), apply_with_key(&mut reloaded, capacity + 2_000, true));
    assert_eq!(next.0, next.1);
    assert_eq!(
        apply_with_key(&mut state, 1_003, true),
        apply_with_key(&mut reloaded, 1_003, true),
        "eviction order differs"
    );
}
