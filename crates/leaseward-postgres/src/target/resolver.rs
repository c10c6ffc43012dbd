//! Resolves host names, and keeps their last addresses for a DNS outage.
//!
//! Invariant: every connection starts a lookup or joins a running one, so a changed address is followed.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use leaseward_os::{CachedName, Durability, Replacement, format_addresses, parse_addresses};
use tokio::time::timeout;

use crate::error::DatabaseError;

/// How long a connection waits for a lookup before it uses the known addresses.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(200);

type Lookup = fn(&str) -> io::Result<Vec<IpAddr>>;

pub(crate) struct Resolver {
    names: BTreeMap<String, CachedName<IpAddr>>,
    file: Mutex<Option<PathBuf>>,
    look_up: Lookup,
}

pub(super) fn system(name: &str) -> io::Result<Vec<IpAddr>> {
    let mut addresses: Vec<_> = (name, 0).to_socket_addrs()?.map(|address| address.ip()).collect();
    addresses.sort_unstable();
    Ok(addresses)
}

impl Resolver {
    pub(super) fn new(names: impl IntoIterator<Item = String>, look_up: Lookup) -> Arc<Self> {
        let names = names.into_iter().map(|name| (name, CachedName::default())).collect();
        Arc::new(Self { names, file: Mutex::default(), look_up })
    }

    /// Starts to look up every name, so that a standby's address is known before it is needed.
    pub(super) fn refresh(self: &Arc<Self>) {
        for (name, cached) in &self.names {
            let resolver = Arc::clone(self);
            cached.refresh(name, self.look_up, move |_| resolver.save());
        }
    }

    /// Returns the addresses of one of the names, after [`Resolver::refresh`]. `time_limit` applies if none is known
    /// yet.
    pub(super) async fn addresses(&self, name: &str, time_limit: Duration) -> Result<Vec<IpAddr>, DatabaseError> {
        let cached = &self.names[name];
        let reason = match (timeout(time_limit, cached.addresses(REFRESH_TIMEOUT)).await, cached.last_known()) {
            (_, cached_addresses) if !cached_addresses.is_empty() => return Ok(cached_addresses),
            (Ok(Err(error)), _) => error.to_string(),
            _ => "the DNS lookup timed out".to_owned(),
        };
        Err(DatabaseError::Unavailable(format!("cannot resolve the host name: {reason}")))
    }

    /// Loads the addresses that an earlier process saved in `file`, and keeps that file current.
    pub(crate) fn keep_in(&self, file: PathBuf) {
        for (name, addresses) in parse_addresses(&fs::read_to_string(&file).unwrap_or_default()) {
            if let Some(cached) = self.names.get(name) {
                cached.restore(addresses);
            }
        }
        *self.file.lock().expect("lock is not poisoned") = Some(file);
        self.save();
    }

    /// The file is only a cache, so a failure is left to the next lookup.
    fn save(&self) {
        let (file, text) = (self.file.lock().expect("lock is not poisoned"), format_addresses(&self.names));
        if let Some(file) = file.as_ref().filter(|file| fs::read_to_string(file).unwrap_or_default() != text) {
            Replacement::new(file, Durability::Volatile).write(text.as_bytes()).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn after(delay: Duration, last: u8) -> Vec<IpAddr> {
        std::thread::sleep(delay);
        vec![[127, 0, 0, last].into()]
    }

    #[tokio::test]
    async fn known_addresses_outlast_an_outage_and_a_restart_until_a_lookup_replaces_them() {
        let dir = tempfile::tempdir().unwrap();
        let start = |look_up: Lookup| {
            let resolver = Resolver::new(["db".to_owned()], look_up);
            resolver.keep_in(dir.path().join("addresses"));
            resolver.refresh();
            resolver
        };
        let (first, cached_addresses) = (start(|_| Ok(after(2 * REFRESH_TIMEOUT, 1))), Ok(after(Duration::ZERO, 1)));
        assert_eq!(first.addresses("db", LONG).await, cached_addresses);
        first.save();
        assert_eq!(start(|_| Err(io::ErrorKind::NotFound.into())).addresses("db", LONG).await, cached_addresses);
        assert_eq!(start(|_| Ok(after(LONG / 2, 3))).addresses("db", LONG).await, cached_addresses);
        let moved = start(|_| Ok(after(2 * REFRESH_TIMEOUT, 2)));
        moved.names["db"].addresses(LONG).await.unwrap();
        assert_eq!(moved.addresses("db", LONG).await, Ok(after(Duration::ZERO, 2)));
    }
}
