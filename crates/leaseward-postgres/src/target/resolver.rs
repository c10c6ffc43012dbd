//! Resolves host names, and keeps their last addresses for a DNS outage.
//!
//! Invariants:
//! - Every connection starts a lookup or joins a running one, so a changed address is followed.
//! - A lookup outlives its caller, on a thread of its own: the system's resolver can take longer than any attempt.
//! - A failed lookup keeps the known addresses.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io, thread};

use tokio::sync::watch;
use tokio::time::timeout;

use crate::error::DatabaseError;

/// How long a connection waits for a lookup before it uses the known addresses.
const FRESH_WITHIN: Duration = Duration::from_millis(200);

type LookUp = fn(&str) -> io::Result<Vec<IpAddr>>;

pub(crate) struct Resolver {
    names: BTreeMap<String, watch::Sender<Lookup>>,
    file: Mutex<Option<PathBuf>>,
    look_up: LookUp,
}

#[derive(Default)]
struct Lookup {
    addresses: Vec<IpAddr>,
    is_running: bool,
    error: Option<String>,
}

pub(super) fn system(name: &str) -> io::Result<Vec<IpAddr>> {
    Ok((name, 0).to_socket_addrs()?.map(|address| address.ip()).collect())
}

impl Resolver {
    pub(super) fn new(names: impl IntoIterator<Item = String>, look_up: LookUp) -> Arc<Self> {
        let names = names.into_iter().map(|name| (name, watch::Sender::default())).collect();
        Arc::new(Self { names, file: Mutex::default(), look_up })
    }

    /// Starts to look up every name, so that a standby's address is known before it is needed.
    pub(super) fn refresh(self: &Arc<Self>) {
        for (name, lookup) in &self.names {
            if lookup.send_if_modified(|lookup| !std::mem::replace(&mut lookup.is_running, true)) {
                let (this, own) = (Arc::clone(self), name.clone());
                let run = move || {
                    this.finish(&own, (this.look_up)(&own));
                    this.save();
                };
                if let Err(error) = thread::Builder::new().name("leaseward-dns".to_owned()).spawn(run) {
                    self.finish(name, Err(error));
                }
            }
        }
    }

    fn finish(&self, name: &str, found: io::Result<Vec<IpAddr>>) {
        self.names[name].send_modify(|lookup| {
            (lookup.is_running, lookup.error) = (false, found.as_ref().err().map(ToString::to_string));
            if let Ok(mut addresses) = found {
                addresses.sort_unstable();
                lookup.addresses = addresses;
            }
        });
    }

    /// Returns the addresses of one of the names, after [`Resolver::refresh`]. `within` applies if none is known yet.
    pub(super) async fn addresses(&self, name: &str, within: Duration) -> Result<Vec<IpAddr>, DatabaseError> {
        let mut lookup = self.names[name].subscribe();
        let within = if lookup.borrow().addresses.is_empty() { within } else { FRESH_WITHIN };
        drop(timeout(within, lookup.wait_for(|lookup| !lookup.is_running)).await);
        let lookup = lookup.borrow();
        if lookup.addresses.is_empty() {
            let why = lookup.error.as_deref().unwrap_or("the DNS lookup timed out");
            return Err(DatabaseError::Unavailable(format!("cannot resolve the host name: {why}")));
        }
        Ok(lookup.addresses.clone())
    }

    /// Each line of the file has a name and its addresses.
    pub(crate) fn keep_in(&self, file: PathBuf) {
        for (name, addresses) in parse_cache(&fs::read_to_string(&file).unwrap_or_default()) {
            if let Some(lookup) = self.names.get(name) {
                lookup.send_modify(|lookup| {
                    if lookup.addresses.is_empty() {
                        lookup.addresses = addresses;
                    }
                });
            }
        }
        *self.file.lock().expect("lock is not poisoned") = Some(file);
        self.save();
    }

    /// The file is only a cache, so a failure is left to the next lookup.
    fn save(&self) {
        let file = self.file.lock().expect("lock is not poisoned");
        let mut text = String::new();
        for (name, lookup) in &self.names {
            let addresses: Vec<_> = lookup.borrow().addresses.iter().map(ToString::to_string).collect();
            text += &format!("{name} {}\n", addresses.join(" "));
        }
        if let Some(file) = file.as_ref().filter(|file| fs::read_to_string(file).unwrap_or_default() != text) {
            let temporary = file.with_extension("tmp");
            fs::write(&temporary, text).and_then(|()| fs::rename(&temporary, file)).ok();
        }
    }
}

pub(super) fn parse_cache(text: &str) -> impl Iterator<Item = (&str, Vec<IpAddr>)> {
    let lines = text.lines().filter_map(|line| line.split_once(' '));
    lines.map(|(name, addresses)| (name, addresses.split(' ').flat_map(str::parse::<IpAddr>).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn after(delay: Duration, last: u8) -> Vec<IpAddr> {
        thread::sleep(delay);
        vec![[127, 0, 0, last].into()]
    }

    #[tokio::test]
    async fn known_addresses_outlast_an_outage_and_a_restart_until_a_lookup_replaces_them() {
        let dir = tempfile::tempdir().unwrap();
        let start = |look_up: LookUp| {
            let resolver = Resolver::new(["db".to_owned()], look_up);
            resolver.keep_in(dir.path().join("addresses"));
            resolver.refresh();
            resolver
        };
        let (first, known) = (start(|_| Ok(after(2 * FRESH_WITHIN, 1))), Ok(after(Duration::ZERO, 1)));
        assert_eq!(first.addresses("db", LONG).await, known);
        first.save();
        assert_eq!(start(|_| Err(io::ErrorKind::NotFound.into())).addresses("db", LONG).await, known);
        assert_eq!(start(|_| Ok(after(LONG / 2, 3))).addresses("db", LONG).await, known);
        let moved = start(|_| Ok(after(2 * FRESH_WITHIN, 2)));
        drop(moved.names["db"].subscribe().wait_for(|lookup| !lookup.is_running).await);
        assert_eq!(moved.addresses("db", LONG).await, Ok(after(Duration::ZERO, 2)));
    }
}
