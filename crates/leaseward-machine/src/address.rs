//! Floating IP addresses, assigned only on the machine that runs their server.
//!
//! An address is probed, recorded, added with a lifetime, and announced. If the agent dies, the kernel removes the
//! address within about a second of its deadline. A network fence blocks its packets within milliseconds.
//!
//! Invariants:
//! - An address that another host answers for, or that this machine has without a record, is neither claimed nor
//!   removed. Conflicts are never won by announcing over the other holder.
//! - The record is written before the address is added and deleted after it is removed, so a new agent finds every
//!   address.
//! - A lifetime exceeds the server's deadline by at most the kernel's one-second granularity.
//! - Nothing is announced after the server's deadline or the release of the address.
//!
//! Out of scope: clouds that ignore announcements (use a hook), and two machines probing at once, which the lease
//! rules out.

mod alerts;
mod announcer;
mod claim;
pub(crate) mod connections;
mod error;
pub(crate) mod frame;
pub(crate) mod inspect;
pub(crate) mod link;
mod link_health;
mod monitor;
mod neighbours;
pub(crate) mod netlink;
mod nft;
mod record;
mod route;
mod segment;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use leaseward_os::spawn_blocking;
use leaseward_state::name::ServerName;
use leaseward_state::server::FloatingAddress;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use announcer::AnnounceGate;
pub use connections::{Connection, connections};
pub use error::AddressError;
use error::failed;
pub use frame::Mac;
use link::{Link, Links, Subnet};
use record::{Record, Records};

use tokio::time::sleep;

use crate::limits::{ADDRESS_CONFLICT_PAUSE, ADDRESS_FREE_FOR, TICKLES_MAX};
use crate::os::clock::BootInstant;

/// The floating addresses of this machine. Cheap to clone; clones share their state.
#[derive(Debug, Clone)]
pub struct Addresses {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    records: Records,
    subnets: Vec<Subnet>,
    state: Mutex<State>,
    /// Wakes the monitor.
    changed: Notify,
    /// Held while a claim sets the network fence. Dozens of `nft` processes at once would time out.
    fencing: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    held: BTreeMap<IpAddr, HeldAddress>,
    /// A lock for each address, which serialises the operations on it.
    locks: BTreeMap<IpAddr, Arc<tokio::sync::Mutex<()>>>,
    /// How often each server's addresses were released. A claim that began before a release is aborted.
    releases: BTreeMap<ServerName, u64>,
    connections: BTreeMap<ServerName, Vec<Connection>>,
    /// For each watched address, when a probe last found it free.
    free: BTreeMap<IpAddr, BootInstant>,
    /// The addresses that are claimed without a probe.
    unprobed: BTreeSet<IpAddr>,
    /// The prefix lengths of the addresses that bring a route.
    prefixes: BTreeMap<IpAddr, u8>,
    alerts: BTreeMap<alerts::Subject, alerts::Alert>,
    /// The interfaces whose gateways do not respond.
    silent_gateways: BTreeSet<String>,
}

/// An address that this machine has claimed.
#[derive(Debug, Clone)]
struct HeldAddress {
    record: Record,
    gate: Arc<AnnounceGate>,
    announcer_task: Option<AbortHandle>,
}

/// Checks that the network fence works on this machine, by setting it up without addresses. Cancel safe.
///
/// # Errors
/// [`AddressError::NoNft`]; [`AddressError::Nft`] with the output of `nft`.
pub async fn check_network_fence() -> Result<(), AddressError> {
    nft::check().await
}

impl Addresses {
    /// Returns the addresses recorded under `record_dir`. That directory is created if it is missing, and should be one
    /// that a reboot empties. `interfaces` maps subnets (`10.0.0.0/24`) to interfaces; an invalid subnet is logged and
    /// ignored.
    #[must_use]
    pub fn new(record_dir: PathBuf, interfaces: BTreeMap<String, String>) -> Self {
        let subnet = |(text, interface): (&String, &String)| {
            let subnet = Subnet::parse(text, interface);
            if subnet.is_none() {
                tracing::warn!(subnet = text, interface, "ignoring an invalid subnet in machine.interfaces");
            }
            subnet
        };
        let subnets = interfaces.iter().filter_map(subnet).collect();
        let inner = Inner {
            records: Records::new(record_dir),
            subnets,
            state: Mutex::default(),
            changed: Notify::new(),
            fencing: tokio::sync::Mutex::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Checks whether any host has the address, with three probes in 90 ms. Changes nothing. Cancel safe.
    ///
    /// # Errors
    /// [`AddressError::Conflict`] with the holder, which may be this machine. Any other error means that the probe
    /// failed.
    pub async fn probe(&self, address: &FloatingAddress) -> Result<(), AddressError> {
        self.probe_conflict(address, parse(address)?).await.map(drop)
    }

    pub(crate) fn set_unprobed(&self, addresses: BTreeSet<IpAddr>) {
        let mut state = self.state();
        // A restarted agent announces its addresses before it has their settings.
        for ip in &addresses {
            if state.alerts.remove(&alerts::Subject::Conflict(*ip)).is_some() {
                self.inner.changed.notify_one();
            }
        }
        state.unprobed = addresses;
    }

    /// Returns the name of the interface that an address would be assigned to. Changes nothing.
    ///
    /// # Errors
    /// [`AddressError::NoInterface`], or why this machine's interfaces cannot be read.
    pub async fn interface_of(&self, address: &FloatingAddress) -> Result<String, AddressError> {
        let ip = parse(address)?;
        let links = read_links().await?;
        links.choose(ip, address.interface.as_deref(), &self.inner.subnets).map(|link| link.name.clone())
    }

    /// Probes an address repeatedly until it is cancelled, so that a claim soon afterwards can skip its own probe. Use
    /// it for the addresses of a server that may fail over to this machine.
    pub async fn monitor_for_failover(&self, address: &FloatingAddress) {
        let Ok(ip) = parse(address) else { return };
        loop {
            let free = self.probe_conflict(address, ip).await.is_ok();
            {
                let mut state = self.state();
                match free {
                    true => drop(state.free.insert(ip, BootInstant::now())),
                    false => drop(state.free.remove(&ip)),
                }
            }
            sleep(ADDRESS_CONFLICT_PAUSE).await;
        }
    }

    /// Returns whether a recent probe found the address free. Each result is used only once.
    fn was_free(&self, ip: IpAddr) -> bool {
        let probed_at = self.state().free.remove(&ip);
        probed_at.is_some_and(|at| BootInstant::now().saturating_since(at) <= ADDRESS_FREE_FOR)
    }

    /// Starts to announce a server's addresses: at 0, 100, 300, 700 and 1500 ms, and then every minute while they are
    /// held. Addresses with `tickle` also send tickle ACKs to the former owner's clients.
    ///
    /// Returns at once, and logs failures to send. Must be called within a runtime.
    pub fn announce(&self, server: &ServerName) {
        for held_address in self.held_addresses(server) {
            self.announce_one(held_address.record.ip);
        }
    }

    /// Sets the connections that the former owner of a server's addresses had. The next announcement sends tickle ACKs
    /// to at most [`TICKLES_MAX`] of them.
    pub fn set_connections(&self, server: &ServerName, mut connections: Vec<Connection>) {
        connections.truncate(TICKLES_MAX);
        self.state().connections.insert(server.clone(), connections);
    }

    /// Removes all addresses of a server, confirms that they are gone, and deletes their records. Idempotent. A
    /// concurrent claim for this server either fails with [`AddressError::Late`] or is undone here.
    ///
    /// Tries every address before it returns the first failure. If it is cancelled, some addresses may remain; call it
    /// again.
    ///
    /// # Errors
    /// The kernel's error, if an address may still be assigned.
    pub async fn release(&self, server: &ServerName) -> Result<(), AddressError> {
        // Count the release before listing the records: a concurrent claim has then either written its record, or will
        // fail.
        *self.state().releases.entry(server.clone()).or_default() += 1;
        let mut result = Ok(());
        for record in self.inner.records.list()? {
            if record.server == *server {
                result = result.and(self.remove_address(record.ip, server).await.map(drop));
            }
        }
        self.state().connections.remove(server);
        result
    }

    /// As [`Self::release`], but leaves the addresses in `keep` that are on the right interface. No claim for this server
    /// may be in progress.
    ///
    /// # Errors
    /// Why another address may still be assigned.
    pub async fn release_except(&self, server: &ServerName, keep: &[FloatingAddress]) -> Result<(), AddressError> {
        let is_kept = |record: &Record| {
            let is_there = |it: &FloatingAddress| it.interface.as_ref().is_none_or(|name| *name == record.interface);
            keep.iter().any(|it| it.ip.parse() == Ok(record.ip) && is_there(it))
        };
        let mut result = Ok(());
        for record in self.inner.records.list()?.iter().filter(|it| it.server == *server && !is_kept(it)) {
            result = result.and(self.remove_address(record.ip, server).await.map(drop));
        }
        // The list omits a record that cannot be read.
        let mut remaining = self.held_addresses(server).into_iter().filter(|held| !is_kept(&held.record));
        result.and(remaining.try_for_each(|held| self.inner.records.check_absent(held.record.ip, server)))
    }

    /// Confirms [`Self::release`], which skips the records that it cannot read.
    pub(crate) fn check_released(
        &self,
        server: &ServerName,
        addresses: &[FloatingAddress],
    ) -> Result<(), AddressError> {
        addresses
            .iter()
            .filter_map(|address| address.ip.parse().ok())
            .try_for_each(|ip| self.inner.records.check_absent(ip, server))
    }

    /// Removes every recorded address whose server is not in `keep`, and adopts the others. Returns the removed
    /// addresses. Call it when an agent starts, and then extend and announce the adopted ones, whose lifetimes are
    /// running out.
    ///
    /// # Errors
    /// The first failure to remove an address, after all were tried.
    pub async fn sweep(&self, keep: &BTreeSet<ServerName>) -> Result<Vec<String>, AddressError> {
        let (mut removed, mut result) = (Vec::new(), Ok(()));
        for record in self.inner.records.list()? {
            if keep.contains(&record.server) {
                self.hold(record);
                continue;
            }
            match self.remove_address(record.ip, &record.server).await {
                Ok(true) => removed.push(record.ip.to_string()),
                Ok(false) => {}
                Err(error) => result = result.and(Err(error)),
            }
        }
        result.map(|()| removed)
    }

    /// Chooses the interface for an address. Fails with a conflict if this machine already has the address.
    async fn choose_link(&self, address: &FloatingAddress, ip: IpAddr) -> Result<Link, AddressError> {
        let links = read_links().await?;
        if let Some(link) = links.with_address(ip).first() {
            return Err(AddressError::Conflict { ip, mac: link.mac_or_zero(), interface: link.name.clone() });
        }
        links.choose(ip, address.interface.as_deref(), &self.inner.subnets).cloned()
    }

    /// Probes for a conflict. Returns the address's interface if there is none.
    async fn probe_conflict(&self, address: &FloatingAddress, ip: IpAddr) -> Result<Link, AddressError> {
        let link = self.choose_link(address, ip).await?;
        if self.state().unprobed.contains(&ip) {
            return Ok(link);
        }
        match wire::holder(&link, ip).await.map_err(failed(format!("probe {ip} on {}", link.name)))? {
            Some(mac) => Err(AddressError::Conflict { ip, mac, interface: link.name.clone() }),
            None => Ok(link),
        }
    }

    /// Removes an address that is recorded for `server`. Returns whether it was assigned.
    async fn remove_address(&self, ip: IpAddr, server: &ServerName) -> Result<bool, AddressError> {
        let address_lock = self.address_lock(ip);
        let _guard = address_lock.lock().await;
        let Some(record) = self.inner.records.get(ip).filter(|record| record.server == *server) else {
            return Ok(false);
        };

        // Stop the announcements and block the packets first, so that the address is silent even if its removal fails.
        self.stop_holding(ip);
        if record.network_fence {
            match nft::close(ip).await {
                Ok(was_missing) => self.alert_if_fence_missing(was_missing),
                Err(error) => tracing::warn!(%ip, %error, "failed to block the address in the network fence"),
            }
        }

        let was_assigned = remove_and_prove(ip).await?;

        // The guard and the record go only after the removal is confirmed. Until then, a retry must find them.
        if record.network_fence
            && let Err(error) = nft::unguard(ip).await
        {
            tracing::warn!(%ip, %error, "failed to remove the address from the network fence");
        }
        self.inner.records.remove(ip)?;
        tracing::info!(%ip, %server, token = %record.token, "address released");
        Ok(was_assigned)
    }

    fn announce_one(&self, ip: IpAddr) {
        let mut state = self.state();
        if let Some(held_address) = state.held.get_mut(&ip) {
            let announcer_task = announcer::start(&self.inner, ip, Arc::clone(&held_address.gate));
            if let Some(previous) = held_address.announcer_task.replace(announcer_task) {
                previous.abort();
            }
        }
    }

    /// Registers an address as held, and returns its gate. A new gate is closed; an existing one is unchanged.
    fn hold(&self, record: Record) -> Arc<AnnounceGate> {
        let mut state = self.state();
        let new = HeldAddress { record: record.clone(), gate: Arc::new(AnnounceGate::closed()), announcer_task: None };
        let held_address = state.held.entry(record.ip).or_insert(new);
        held_address.record = record;
        self.inner.changed.notify_one();
        Arc::clone(&held_address.gate)
    }

    fn stop_holding(&self, ip: IpAddr) {
        let held_address = self.state().held.remove(&ip);
        self.inner.changed.notify_one();
        if let Some(held_address) = held_address {
            held_address.gate.close();
            if let Some(announcer_task) = held_address.announcer_task {
                announcer_task.abort();
            }
        }
    }

    /// Returns the addresses that a server holds, in ascending order.
    fn held_addresses(&self, server: &ServerName) -> Vec<HeldAddress> {
        let state = self.state();
        state.held.values().filter(|held_address| held_address.record.server == *server).cloned().collect()
    }

    fn address_lock(&self, ip: IpAddr) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(self.state().locks.entry(ip).or_default())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.inner.state()
    }
}

impl Inner {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("lock is not poisoned")
    }

    /// Returns the connections that get a tickle ACK when `ip` has moved here.
    fn connections_to_tickle(&self, ip: IpAddr) -> Vec<Connection> {
        let state = self.state();
        let Some(held_address) = state.held.get(&ip).filter(|held_address| held_address.record.tickle) else {
            return Vec::new();
        };
        let connections = state.connections.get(&held_address.record.server).into_iter().flatten();
        connections.filter(|(local, _)| local.ip() == ip).copied().collect()
    }
}

fn parse(address: &FloatingAddress) -> Result<IpAddr, AddressError> {
    let ip = address.ip.parse().ok().filter(|ip: &IpAddr| !ip.is_unspecified() && !ip.is_multicast());
    ip.ok_or_else(|| AddressError::NotAnAddress { ip: address.ip.clone() })
}

/// Runs work that may block briefly on a blocking thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

async fn read_links() -> Result<Links, AddressError> {
    blocking(Links::read).await.map_err(failed("list the machine's addresses"))
}

/// Removes `ip` from every interface that has it as /32 or /128, and confirms that. Returns whether it was assigned.
async fn remove_and_prove(ip: IpAddr) -> Result<bool, AddressError> {
    let remove = move || {
        let before = Links::read()?;
        let before = before.with_host_prefix(ip);
        for link in &before {
            netlink::remove(ip, link.index)?;
        }
        if Links::read()?.with_host_prefix(ip).is_empty() {
            return Ok(!before.is_empty());
        }
        Err(io::Error::other("the address is still assigned after its removal"))
    };
    blocking(remove).await.map_err(failed(format!("remove {ip}")))
}
