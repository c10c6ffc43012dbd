//! Caches the addresses of a host name, so that connections outlast a DNS outage.
//!
//! Invariants:
//! - A name has at most one lookup in progress. It runs on its own thread, so that a silent DNS server neither fills
//!   a runtime's blocking pool nor delays its shutdown.
//! - A lookup outlives its callers, so a result that comes too late for one connection serves the next.
//! - A failed lookup keeps the known addresses, and saved addresses never replace the result of a lookup.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::str::FromStr;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tracing::warn;

/// What is known about one name. `A` is an IP address, with or without a port. Clones share the state.
#[derive(Debug, Clone)]
pub struct CachedName<A>(watch::Sender<Lookups<A>>);

#[derive(Debug, Clone)]
struct Lookups<A> {
    /// The result of the last lookup that succeeded.
    addresses: Vec<A>,
    /// Why the last lookup failed, if it did.
    error: Option<(io::ErrorKind, String)>,
    started_at: Option<Instant>,
    is_running: bool,
}

impl<A> Default for CachedName<A> {
    fn default() -> Self {
        Self(watch::Sender::new(Lookups { addresses: Vec::new(), error: None, started_at: None, is_running: false }))
    }
}

impl<A: Clone + PartialEq + Send + Sync + 'static> CachedName<A> {
    /// Returns the last known addresses, without waiting.
    #[must_use]
    pub fn last_known(&self) -> Vec<A> {
        self.0.borrow().addresses.clone()
    }

    /// Returns when the last lookup began.
    #[must_use]
    pub fn started_at(&self) -> Option<Instant> {
        self.0.borrow().started_at
    }

    /// Takes the addresses that an earlier process saved, unless some are known.
    pub fn restore(&self, addresses: Vec<A>) {
        self.0.send_modify(|lookups| {
            if lookups.addresses.is_empty() {
                lookups.addresses = addresses;
            }
        });
    }

    /// Starts a lookup of `name`, unless one is in progress. The lookup's thread then calls `finished`, with whether it
    /// has found a new address.
    pub fn refresh(
        &self,
        name: &str,
        resolve: impl FnOnce(&str) -> io::Result<Vec<A>> + Send + 'static,
        finished: impl FnOnce(bool) + Send + 'static,
    ) {
        let should_start = self.0.send_if_modified(|lookups| {
            let should_start = !std::mem::replace(&mut lookups.is_running, true);
            if should_start {
                lookups.started_at = Some(Instant::now());
            }
            should_start
        });
        if should_start {
            let (this, owned) = (self.clone(), name.to_owned());
            let thread = std::thread::Builder::new().name("leaseward-dns".into());
            if let Err(error) = thread.spawn(move || finished(this.finish(&owned, resolve(&owned)))) {
                self.finish(name, Err(error));
            }
        }
    }

    /// Records a result, and returns whether it has a new address.
    fn finish(&self, name: &str, result: io::Result<Vec<A>>) -> bool {
        let before = self.0.borrow().clone();
        if let Err(error) = &result
            && before.error.is_none()
            && !before.addresses.is_empty()
        {
            warn!(name, %error, "cannot resolve a host name; using its last known address");
        }

        // DNS servers rotate the order of their answers, which is no change.
        let is_new =
            result.as_ref().is_ok_and(|resolved| !resolved.iter().all(|address| before.addresses.contains(address)));
        self.0.send_modify(|lookups| {
            lookups.is_running = false;
            match result {
                Ok(addresses) => (lookups.addresses, lookups.error) = (addresses, None),
                Err(error) => lookups.error = Some((error.kind(), error.to_string())),
            }
        });
        is_new
    }

    /// Waits for the lookup in progress, and returns the addresses. If some are known, it waits only until the lookup
    /// has run for `fresh_within`. Cancel safe.
    ///
    /// # Errors
    /// The error of the last lookup, if no address is known.
    pub async fn addresses(&self, fresh_within: Duration) -> io::Result<Vec<A>> {
        let Lookups { addresses, started_at, .. } = self.0.borrow().clone();
        let mut lookups = self.0.subscribe();
        let finished = async { lookups.wait_for(|lookups| !lookups.is_running).await.is_ok() };
        match started_at.filter(|_| !addresses.is_empty()) {
            Some(started_at) => _ = timeout_at(started_at + fresh_within, finished).await,
            None => _ = finished.await,
        }

        let Lookups { addresses, error, .. } = self.0.borrow().clone();
        match error {
            Some((kind, reason)) if addresses.is_empty() => Err(io::Error::new(kind, reason)),
            _ => Ok(addresses),
        }
    }
}

/// Reads a file of saved addresses. Each line has a name and one or more addresses. Anything else is ignored.
#[must_use]
pub fn parse_addresses<A: FromStr>(text: &str) -> BTreeMap<&str, Vec<A>> {
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for (name, addresses) in text.lines().filter_map(|line| line.split_once(' ')) {
        by_name.entry(name).or_default().extend(addresses.split(' ').flat_map(str::parse));
    }
    by_name
}

/// Returns the text that [`parse_addresses`] reads.
#[must_use]
pub fn format_addresses<A: Display + Clone>(names: &BTreeMap<String, CachedName<A>>) -> String {
    let lines = |(name, cached): (&String, &CachedName<A>)| {
        cached.0.borrow().addresses.iter().map(|address| format!("{name} {address}\n")).collect::<String>()
    };
    names.iter().map(lines).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_millis(20);
    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn last_known_address_outlasts_a_failing_or_silent_resolver() {
        let name = CachedName::default();
        name.refresh("peer", |_| Err(io::ErrorKind::NotFound.into()), drop);
        assert_eq!(name.addresses(SHORT).await.unwrap_err().kind(), io::ErrorKind::NotFound);
        name.refresh("peer", |_| Ok(vec![1]), drop);
        assert_eq!(name.addresses(SHORT).await.unwrap(), [1]);
        name.refresh("peer", |_| Err(io::ErrorKind::NotFound.into()), drop);
        name.restore(vec![9]);
        assert_eq!(name.addresses(LONG).await.unwrap(), [1]);

        let (respond, response) = std::sync::mpsc::channel();
        name.refresh("peer", move |_| Ok(response.recv().unwrap()), drop);
        name.refresh("peer", |_| Ok(vec![3]), drop);
        assert_eq!(name.addresses(SHORT).await.unwrap(), [1], "the silent lookup is neither awaited nor repeated");
        respond.send(vec![2]).unwrap();
        assert_eq!(name.addresses(LONG).await.unwrap(), [2], "a late result is kept");
    }

    #[test]
    fn both_released_layouts_of_the_file_are_read() {
        let expected = BTreeMap::from([("a", vec![1, 2]), ("b", vec![3, 4])]);
        assert_eq!(parse_addresses::<u8>("a 1\na 2\nb 3 x 4\ntorn"), expected);
    }
}
