//! Resolves the host names of peers, and falls back to their last known addresses while DNS fails.
//!
//! An outdated address is safe, because the handshake checks the cluster, the node and any certificate.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::{LazyLock, Mutex, PoisonError};

use leaseward_os::{CachedName, Durability, Replacement, format_addresses, parse_addresses, spawn_blocking};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;

use crate::limits::{HOST_NAMES_MAX, PREFETCH_INTERVAL, RESOLVE_TIMEOUT};

/// Shared by the whole process, as the system's resolver is.
static NAMES: Mutex<BTreeMap<String, CachedName<SocketAddr>>> = Mutex::new(BTreeMap::new());

/// Changes whenever a name resolves to other addresses than before.
static CHANGED: LazyLock<watch::Sender<()>> = LazyLock::new(Default::default);

/// The usual name of the file for [`keep_addresses_in`].
pub const ADDRESSES_FILE: &str = "peer-addresses";

/// Loads the addresses that an earlier process saved in `file`, so that a restart does not need DNS. Returns a future
/// that keeps the file current until it is dropped. Each line of the file has a name and one of its addresses.
pub fn keep_addresses_in(file: PathBuf) -> impl Future<Output = ()> + Send + 'static {
    let mut saved = std::fs::read_to_string(&file).unwrap_or_default();
    for (name, addresses) in parse_addresses(&saved) {
        cached(name).restore(addresses);
    }

    let mut changed = CHANGED.subscribe();
    async move {
        loop {
            let text = format_addresses(&NAMES.lock().unwrap_or_else(PoisonError::into_inner));
            if text != saved {
                let (file, content) = (file.clone(), text.clone());
                let save = move || Replacement::new(&file, Durability::Volatile).write(content.as_bytes());
                match spawn_blocking(save).await {
                    Ok(Ok(())) => saved = text,
                    failed => {
                        debug!(?failed, "cannot save the addresses of the peers; retrying");
                        sleep(PREFETCH_INTERVAL).await;
                        continue;
                    }
                }
            }
            changed.changed().await.ok();
        }
    }
}

/// Returns the IP addresses of `host:port`. Cancel safe.
pub(super) async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(literal) = address.parse() {
        return Ok(vec![literal]);
    }
    let name = cached(address);
    refresh(&name, address);
    name.addresses(RESOLVE_TIMEOUT).await
}

/// Returns the last known IP address of `host:port`, without blocking. Without one, starts a lookup in the background.
pub fn last_known(address: &str) -> Option<SocketAddr> {
    address.parse().ok().or_else(|| {
        let name = cached(address);
        let cached_address = name.last_known().first().copied();
        if name
            .started_at()
            .is_none_or(|started_at| cached_address.is_none() && started_at.elapsed() >= PREFETCH_INTERVAL)
        {
            refresh(&name, address);
        }
        cached_address
    })
}

fn refresh(name: &CachedName<SocketAddr>, address: &str) {
    let look_up = |address: &str| address.to_socket_addrs().map(Iterator::collect);
    name.refresh(address, look_up, |is_new| _ = CHANGED.send_if_modified(|()| is_new));
}

/// Returns the entry of a name. A full table first drops the names whose last lookup is the oldest.
fn cached(address: &str) -> CachedName<SocketAddr> {
    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    if names.len() >= HOST_NAMES_MAX && !names.contains_key(address) {
        let oldest = names.values().map(CachedName::started_at).min().flatten();
        names.retain(|_, name| name.started_at() > oldest);
    }
    names.entry(address.to_owned()).or_default().clone()
}
