//! Records the use of tokens that will expire, and logs refused credentials.
//!
//! Invariants: a secret is never logged, and callers can neither flood the log nor grow the records.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

use leaseward_state::access::Access;
use leaseward_state::{TokenName, UnixMillis};
use tokio::time::Instant;
use tracing::warn;

use crate::net::origin::Origin;
use crate::replica::Replica;
use crate::runtime::clock::wall_millis;

/// A name and an address are logged once in this time.
const PERIOD: Duration = Duration::from_secs(60);

/// The most lines in one period.
const LINES_MAX: usize = 20;

#[derive(Default)]
pub(crate) struct CredentialLog {
    used: Mutex<BTreeMap<TokenName, UnixMillis>>,
    refusals: Mutex<Refusals>,
}

#[derive(Default)]
struct Refusals {
    period_began: Option<Instant>,
    logged: BTreeSet<(String, Option<IpAddr>)>,
    /// The refusals since the last line.
    unlogged: u64,
}

impl Refusals {
    /// Returns how many refusals went unlogged before this one, or `None` if this one must too.
    fn admit(&mut self, name: &str, address: Option<IpAddr>, now: Instant) -> Option<u64> {
        if self.period_began.is_none_or(|began| now - began >= PERIOD) {
            self.period_began = Some(now);
            self.logged.clear();
        }
        if self.logged.len() < LINES_MAX && self.logged.insert((name.to_owned(), address)) {
            return Some(std::mem::take(&mut self.unlogged));
        }
        self.unlogged += 1;
        None
    }
}

impl CredentialLog {
    pub(crate) fn note_use(&self, access: &Access, name: &TokenName) {
        if access.tokens.get(name).is_none_or(|token| token.until.is_none()) {
            return;
        }
        let mut used = self.used.lock().expect("lock is not poisoned");
        if used.insert(name.clone(), UnixMillis(wall_millis())).is_none() {
            used.retain(|name, _| access.tokens.contains_key(name));
        }
    }

    pub(crate) fn note_refusal(&self, port: &str, name: Option<&str>, origin: Option<&Origin>, why: impl Display) {
        let (name, ip) = (name.unwrap_or("-"), origin.and_then(Origin::ip));
        let admitted = self.refusals.lock().expect("lock is not poisoned").admit(name, ip, Instant::now());
        if let Some(unlogged) = admitted {
            let address = ip.map_or_else(|| "-".to_owned(), |ip| ip.to_string());
            let unlogged = Some(unlogged).filter(|count| *count > 0);
            warn!(port, name, address, unlogged, "refused a credential: {why}");
        }
    }

    pub(super) fn used(&self) -> BTreeMap<TokenName, UnixMillis> {
        self.used.lock().expect("lock is not poisoned").clone()
    }
}

impl Replica {
    /// Records that this node has accepted a token.
    pub fn note_token_use(&self, access: &Access, name: &TokenName) {
        self.parts.health.credentials.note_use(access, name);
    }

    /// Logs that this node has refused a credential that claims `name`, at a limited rate.
    pub fn note_refusal(&self, port: &str, name: Option<&str>, origin: Option<&Origin>, why: impl Display) {
        self.parts.health.credentials.note_refusal(port, name, origin, why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_caller_is_logged_once_a_minute_and_a_flood_is_counted() {
        let (mut refusals, now, address) = (Refusals::default(), Instant::now(), Some(IpAddr::from([10, 0, 0, 1])));
        assert_eq!(refusals.admit("ci", address, now), Some(0));
        assert_eq!(refusals.admit("ci", address, now + PERIOD / 2), None);
        assert_eq!(refusals.admit("ci", None, now), Some(1));

        let logged = (0..100).filter_map(|number| refusals.admit(&format!("guess-{number}"), address, now));
        assert_eq!(logged.count(), LINES_MAX - 2);
        assert_eq!(refusals.admit("ci", address, now + PERIOD), Some(82));
    }
}
