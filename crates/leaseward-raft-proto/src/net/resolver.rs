//! Resolves the host names of peers, and falls back to their last known addresses while DNS fails.
//!
//! An outdated address is safe, because the handshake checks the cluster, the node and any certificate.
//!
//! Invariants:
//! - A name has at most one lookup in progress. It runs on its own thread, so that a silent DNS server neither fills
//!   a runtime's blocking pool nor delays its shutdown.
//! - A lookup outlives its callers, so a result that comes too late for one connection serves the next.
//! - Saved addresses never replace the result of a lookup.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Mutex, PoisonError};

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{debug, warn};

use crate::limits::{HOST_NAMES_MAX, PREFETCH_EACH, RESOLVE_WITHIN};

/// Shared by the whole process, as the system's resolver is.
static NAMES: Mutex<BTreeMap<String, Name>> = Mutex::new(BTreeMap::new());

/// Changes whenever a name resolves to other addresses than before.
static CHANGED: LazyLock<watch::Sender<()>> = LazyLock::new(Default::default);

/// The usual name of the file for [`keep_addresses_in`].
pub const ADDRESSES_FILE: &str = "peer-addresses";

/// Loads the addresses that an earlier process saved in `file`, so that a restart does not need DNS. Returns a future
/// that keeps the file current until it is dropped. Each line of the file has a name and one of its addresses.
pub fn keep_addresses_in(file: PathBuf) -> impl Future<Output = ()> + Send + 'static {
    let mut saved = std::fs::read_to_string(&file).unwrap_or_default();
    let mut known = BTreeMap::<_, Vec<_>>::new();
    for (name, address) in saved.lines().filter_map(|line| line.split_once(' ')) {
        known.entry(name).or_default().extend(address.parse::<SocketAddr>());
    }
    for (name, addresses) in known {
        Name::of(name).0.send_if_modified(|lookups| {
            if lookups.addresses.is_empty() {
                lookups.addresses = addresses;
            }
            false
        });
    }

    let mut changed = CHANGED.subscribe();
    async move {
        loop {
            let text = known_addresses();
            if text != saved {
                let (file, content) = (file.clone(), text.clone());
                match tokio::task::spawn_blocking(move || save(&file, &content)).await {
                    Ok(Ok(())) => saved = text,
                    failed => {
                        debug!(?failed, "cannot save the addresses of the peers; retrying");
                        sleep(PREFETCH_EACH).await;
                        continue;
                    }
                }
            }
            changed.changed().await.ok();
        }
    }
}

fn known_addresses() -> String {
    let names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    let lines = names.iter().flat_map(|(name, lookups)| {
        let addresses = lookups.0.borrow().addresses.clone();
        addresses.into_iter().map(move |address| format!("{name} {address}\n"))
    });
    lines.collect()
}

fn save(file: &Path, text: &str) -> io::Result<()> {
    let temporary = file.with_extension("tmp");
    std::fs::write(&temporary, text)?;
    std::fs::rename(temporary, file)
}

/// Returns the IP addresses of `host:port`. Cancel safe.
pub(super) async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(literal) = address.parse() {
        return Ok(vec![literal]);
    }
    let name = Name::of(address);
    name.refresh(address, system_lookup);
    name.addresses().await
}

/// Returns the last known IP address of `host:port`, without blocking. Without one, starts a lookup in the background.
pub fn last_known(address: &str) -> Option<SocketAddr> {
    address.parse().ok().or_else(|| {
        let name = Name::of(address);
        let Lookups { addresses, began, .. } = name.0.borrow().clone();
        if began.is_none_or(|began| addresses.is_empty() && began.elapsed() >= PREFETCH_EACH) {
            name.refresh(address, system_lookup);
        }
        addresses.first().copied()
    })
}

fn system_lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    address.to_socket_addrs().map(Iterator::collect)
}

#[derive(Clone, Default)]
struct Name(watch::Sender<Lookups>);

#[derive(Clone, Default)]
struct Lookups {
    /// The result of the last lookup that succeeded.
    addresses: Vec<SocketAddr>,
    /// Why the last lookup failed, if it did.
    error: Option<(io::ErrorKind, String)>,
    began: Option<Instant>,
    is_running: bool,
}

impl Name {
    fn of(address: &str) -> Self {
        let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
        if names.len() >= HOST_NAMES_MAX && !names.contains_key(address) {
            let oldest = names.values().map(|name| name.0.borrow().began).min().flatten();
            names.retain(|_, name| name.0.borrow().began > oldest);
        }
        names.entry(address.to_owned()).or_default().clone()
    }

    /// Starts a lookup, unless one is in progress.
    fn refresh(&self, address: &str, lookup: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static) {
        let begins = self.0.send_if_modified(|lookups| {
            let begins = !std::mem::replace(&mut lookups.is_running, true);
            if begins {
                lookups.began = Some(Instant::now());
            }
            begins
        });
        if begins {
            let (name, owned) = (self.clone(), address.to_owned());
            let thread = std::thread::Builder::new().name("resolver".into());
            if let Err(error) = thread.spawn(move || name.finish(&owned, lookup(&owned))) {
                self.finish(address, Err(error));
            }
        }
    }

    fn finish(&self, address: &str, result: io::Result<Vec<SocketAddr>>) {
        let has_worked = |lookups: &Lookups| lookups.error.is_none() && !lookups.addresses.is_empty();
        if let Err(error) = &result
            && has_worked(&self.0.borrow())
        {
            warn!(address, %error, "cannot resolve a peer's name; using its last known address");
        }
        // DNS servers rotate the order of their answers.
        let is_known = |address| self.0.borrow().addresses.contains(address);
        let is_new = result.as_ref().is_ok_and(|addresses| !addresses.iter().all(is_known));
        self.0.send_modify(|lookups| {
            lookups.is_running = false;
            match result {
                Ok(addresses) => (lookups.addresses, lookups.error) = (addresses, None),
                Err(error) => lookups.error = Some((error.kind(), error.to_string())),
            }
        });
        if is_new {
            CHANGED.send_replace(());
        }
    }

    /// Waits for the lookup in progress, but only briefly if there is an earlier result.
    async fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        let Lookups { addresses, began, .. } = self.0.borrow().clone();
        let mut lookups = self.0.subscribe();
        let finished = async { lookups.wait_for(|lookups| !lookups.is_running).await.is_ok() };
        match began.filter(|_| !addresses.is_empty()) {
            Some(began) => _ = timeout_at(began + RESOLVE_WITHIN, finished).await,
            None => _ = finished.await,
        }
        let Lookups { addresses, error, .. } = self.0.borrow().clone();
        match error {
            Some((kind, why)) if addresses.is_empty() => Err(io::Error::new(kind, why)),
            _ => Ok(addresses),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn last_known_address_outlasts_a_failing_or_silent_resolver() {
        let (name, at) = (Name::default(), |port| vec![SocketAddr::from(([127, 0, 0, 1], port))]);
        let finished = async || name.0.subscribe().wait_for(|lookups| !lookups.is_running).await.map(drop).unwrap();
        name.refresh("peer", |_| Err(io::ErrorKind::NotFound.into()));
        assert_eq!(name.addresses().await.unwrap_err().kind(), io::ErrorKind::NotFound);
        name.refresh("peer", move |_| Ok(at(1)));
        assert_eq!(name.addresses().await.unwrap(), at(1));
        name.refresh("peer", |_| Err(io::ErrorKind::NotFound.into()));
        finished().await;
        assert_eq!(name.addresses().await.unwrap(), at(1));

        let (respond, response) = std::sync::mpsc::channel();
        name.refresh("peer", move |_| Ok(response.recv().unwrap()));
        name.refresh("peer", move |_| Ok(at(3)));
        assert_eq!(name.addresses().await.unwrap(), at(1), "the silent lookup is neither awaited nor repeated");
        respond.send(at(2)).unwrap();
        finished().await;
        assert_eq!(name.addresses().await.unwrap(), at(2), "a late result is kept");
    }
}
