//! Counts a limited resource by access token, so that one token cannot use up what the others need.
//!
//! Invariant: beyond the limit there is a reserve, which only tokens that hold little can use.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use leaseward_state::TokenName;

use crate::status::{Result, Status};

/// A token, or `None` for all callers without a valid one.
pub(crate) type Holder = Option<TokenName>;

/// From this use on, the resource is a problem in the cluster's list.
const WARN_PERCENT: usize = 80;

/// Returns a limit with its reserve.
pub(crate) const fn with_reserve(limit: usize) -> usize {
    limit + limit / 8
}

pub(crate) struct Shares {
    limit: usize,
    held: Mutex<Held>,
}

#[derive(Default)]
struct Held {
    total: usize,
    by_holder: BTreeMap<Holder, usize>,
}

/// A part of the resource, until it is dropped.
pub(crate) struct Share {
    shares: Arc<Shares>,
    holder: Holder,
    amount: usize,
}

impl Shares {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, held: Mutex::default() })
    }

    pub(crate) fn take(self: &Arc<Self>, holder: Holder, amount: usize) -> Result<Share> {
        let mut held = self.lock();
        let (own, total) = (held.by_holder.get(&holder).unwrap_or(&0) + amount, held.total + amount);
        let is_small_holder = own <= self.limit.div_ceil(100);
        if total > if is_small_holder { with_reserve(self.limit) } else { self.limit } {
            return Err(Status::BUSY);
        }
        held.total = total;
        held.by_holder.insert(holder.clone(), own);
        Ok(Share { shares: Arc::clone(self), holder, amount })
    }

    pub(crate) fn used(&self) -> usize {
        self.lock().total
    }

    /// Describes the use of `resource`, if it is near the limit.
    pub(crate) fn warning(&self, resource: &str) -> Option<String> {
        let held = self.lock();
        let percent = Some(held.total * 100 / self.limit.max(1)).filter(|percent| *percent >= WARN_PERCENT)?;
        let largest = match held.by_holder.iter().max_by_key(|(_, amount)| **amount)? {
            (Some(token), amount) => format!("; token {token} has {amount}"),
            (None, _) => String::new(),
        };
        Some(format!("{percent}% of its {} {resource}{largest}", self.limit))
    }

    fn lock(&self) -> MutexGuard<'_, Held> {
        self.held.lock().expect("lock is not poisoned")
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut held = self.shares.lock();
        held.total -= self.amount;
        match held.by_holder.get_mut(&self.holder) {
            Some(own) if *own > self.amount => *own -= self.amount,
            _ => _ = held.by_holder.remove(&self.holder),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_at_the_limit_leaves_a_reserve_for_small_holders() {
        let (shares, token) = (Shares::new(200), |name: &str| TokenName::new(name).ok());
        let largest = shares.take(token("cache"), 159).unwrap();
        assert_eq!(shares.warning("watchers"), None);
        let _rest = shares.take(token("cache"), 41).unwrap();
        assert_eq!(shares.warning("watchers").unwrap(), "100% of its 200 watchers; token cache has 200");

        assert!(shares.take(token("cache"), 1).is_err());
        let _small = shares.take(token("db"), 2).unwrap();
        assert!(shares.take(token("db"), 1).is_err());

        drop(largest);
        assert_eq!(shares.used(), 43);
        assert!(shares.take(token("db"), 100).is_ok());
    }
}
