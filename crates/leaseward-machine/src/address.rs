//! Floating IP addresses, assigned only on the machine that runs their server.
//!
//! An address is probed, recorded, added with a lifetime, and announced. If the agent dies, the kernel removes the
//! address within about a second of its deadline. A network fence blocks its packets within milliseconds.
//!
//! `claim.rs` adds an address, `renewal.rs` keeps it, and `route.rs` keeps its routes. `monitor.rs` reports on the links.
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
mod renewal;
mod route;
mod segment;
mod settings;
mod survey;
mod wire;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use leaseward_state::name::ServerName;
use leaseward_state::network::{ExpectedAddress, LinkFault};
use leaseward_state::server::{Connection, FloatingAddress, is_link_local};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use announcer::AnnounceGate;
pub use connections::connections;
pub use error::AddressError;
use error::failed;
pub use frame::Mac;
use link::{Link, Links, Subnet, host_prefix_len};
use record::{AddressId, InstalledRoute, Record, Records};
pub(crate) use route::remove_routes;

use tokio::time::sleep;

use crate::limits::{ADDRESS_CONFLICT_PAUSE, ADDRESS_FREE_FOR};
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
    /// Held during a renewal of the addresses without a network fence, and of those with one.
    passes: [tokio::sync::Mutex<()>; 2],
    /// The recorded routes of each server. Held while they change.
    routes: tokio::sync::Mutex<BTreeMap<ServerName, Vec<InstalledRoute>>>,
    worker: worker::Worker,
    sender: wire::Sender,
}

#[derive(Debug, Default)]
struct State {
    held: BTreeMap<AddressId, HeldAddress>,
    /// A lock for each address, which serialises the operations on it.
    locks: BTreeMap<AddressId, Arc<tokio::sync::Mutex<()>>>,
    /// How often each server's addresses were released. A claim that began before a release is aborted.
    releases: BTreeMap<ServerName, u64>,
    connections: BTreeMap<ServerName, Vec<Connection>>,
    /// For each watched address, when a probe last found it free.
    free: BTreeMap<AddressId, BootInstant>,
    /// The addresses that are claimed without a probe.
    unprobed: BTreeSet<IpAddr>,
    settings: BTreeMap<ServerName, settings::Settings>,
    expected: Vec<ExpectedAddress>,
    alerts: BTreeMap<alerts::Subject, alerts::Alert>,
    /// The interfaces whose gateways do not respond.
    silent_gateways: BTreeSet<String>,
    /// The result of each interface's test, for IPv4 or else IPv6.
    test_results: BTreeMap<(String, bool), LinkFault>,
}

/// An address that this machine has claimed.
#[derive(Debug, Clone)]
struct HeldAddress {
    record: Record,
    prefix: u8,
    /// The server's latest deadline.
    until: BootInstant,
    /// Whether the next pass must renew it.
    is_due: bool,
    gate: Arc<AnnounceGate>,
    announcer_task: Option<AbortHandle>,
}

impl HeldAddress {
    fn new(record: Record, prefix: u8, until: BootInstant) -> Self {
        Self { record, prefix, until, is_due: false, gate: Arc::new(AnnounceGate::closed()), announcer_task: None }
    }

    fn subnet(&self) -> Subnet {
        Subnet::new(self.record.ip, self.prefix, &self.record.interface)
    }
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
            passes: Default::default(),
            routes: tokio::sync::Mutex::default(),
            worker: worker::Worker::default(),
            sender: wire::Sender::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Checks whether any host has the address, with three probes in 90 ms. Changes nothing. Cancel safe.
    ///
    /// # Errors
    /// [`AddressError::Conflict`] with the holder, which may be this machine. Any other error means that the probe
    /// failed.
    pub async fn probe(&self, address: &FloatingAddress) -> Result<(), AddressError> {
        self.probe_conflict(address, &self.id_of(address).await?).await.map(drop)
    }

    /// Returns the name of the interface that an address would be assigned to. Changes nothing.
    ///
    /// # Errors
    /// [`AddressError::NoInterface`], or why this machine's interfaces cannot be read.
    pub async fn interface_of(&self, address: &FloatingAddress) -> Result<String, AddressError> {
        let ip = parse(address)?;
        let links = self.links().await?;
        links.choose(ip, address.interface.as_deref(), &self.inner.subnets).map(|link| link.name.clone())
    }

    async fn id_of(&self, address: &FloatingAddress) -> Result<AddressId, AddressError> {
        let ip = parse(address)?;
        let interface = match &address.interface {
            None if is_link_local(ip) => self.interface_of(address).await?,
            named => named.clone().unwrap_or_default(),
        };
        Ok(AddressId::new(ip, &interface))
    }

    /// Reads the interfaces, and marks the floating addresses among theirs.
    async fn links(&self) -> Result<Links, AddressError> {
        let mut links = self.inner.worker.links().await.map_err(failed("list the machine's addresses"))?;
        links.mark_floating(&self.state().floating());
        Ok(links)
    }

    /// Probes an address repeatedly until it is cancelled, so that a claim soon afterwards can skip its own probe. Use
    /// it for the addresses of a server that may fail over to this machine.
    pub async fn monitor_for_failover(&self, address: &FloatingAddress) {
        let Ok(id) = self.id_of(address).await else { return };
        loop {
            let free = self.probe_conflict(address, &id).await.is_ok();
            {
                let mut state = self.state();
                match free {
                    true => drop(state.free.insert(id.clone(), BootInstant::now())),
                    false => drop(state.free.remove(&id)),
                }
            }
            sleep(ADDRESS_CONFLICT_PAUSE).await;
        }
    }

    /// Returns whether a recent probe found the address free. Each result is used only once.
    fn was_free(&self, id: &AddressId) -> bool {
        let probed_at = self.state().free.remove(id);
        probed_at.is_some_and(|at| BootInstant::now().saturating_since(at) <= ADDRESS_FREE_FOR)
    }

    /// Starts to announce a server's addresses: at once, after 100 ms, and then with pauses that double up to a
    /// minute. Addresses with `tickle` also send tickle ACKs to the former owner's clients.
    ///
    /// Returns at once, and logs failures to send. Must be called within a runtime.
    pub fn announce(&self, server: &ServerName) {
        for held_address in self.held_addresses(server) {
            self.announce_one(&held_address.record.id());
        }
    }

    /// Sets the connections that the former owner of a server's addresses had. The next announcement sends tickle ACKs
    /// to them.
    pub fn set_connections(&self, server: &ServerName, connections: Vec<Connection>) {
        self.state().connections.insert(server.clone(), connections);
    }

    /// Removes all addresses and routes of a server, confirms that the addresses are gone, and deletes their records. Idempotent. A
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
                result = result.and(self.remove_address(&record.id(), server).await.map(drop));
            }
        }
        self.release_routes(server).await;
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
            result = result.and(self.remove_address(&record.id(), server).await.map(drop));
        }
        // A removed address takes the routes with it whose source it was.
        self.renew_routes(&[server.clone()].into()).await;
        // The list omits a record that cannot be read.
        let mut remaining = self.held_addresses(server).into_iter().filter(|held| !is_kept(&held.record));
        result.and(remaining.try_for_each(|held| self.inner.records.check_absent(&held.record.id(), server)))
    }

    /// Confirms [`Self::release`], which skips the records that it cannot read.
    pub(crate) fn check_released(
        &self,
        server: &ServerName,
        addresses: &[FloatingAddress],
    ) -> Result<(), AddressError> {
        let ids = addresses.iter().filter_map(|address| {
            Some(AddressId::new(address.ip.parse().ok()?, address.interface.as_deref().unwrap_or_default()))
        });
        ids.into_iter().try_for_each(|id| self.inner.records.check_absent(&id, server))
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
                self.hold(HeldAddress::new(record.clone(), host_prefix_len(record.ip), BootInstant(0)));
                continue;
            }
            match self.remove_address(&record.id(), &record.server).await {
                Ok(true) => removed.push(record.ip.to_string()),
                Ok(false) => {}
                Err(error) => result = result.and(Err(error)),
            }
        }
        self.sweep_routes(keep).await;
        result.map(|()| removed)
    }

    /// Chooses the interface for an address. Fails with a conflict if this machine already has the address.
    async fn choose_link(&self, address: &FloatingAddress, id: &AddressId) -> Result<Link, AddressError> {
        let (links, ip) = (self.links().await?, id.ip);
        if let Some(link) = links.with_address(id) {
            return Err(AddressError::Conflict { ip, mac: link.mac_or_zero(), interface: link.name.clone() });
        }
        links.choose(ip, address.interface.as_deref(), &self.inner.subnets).cloned()
    }

    /// Probes for a conflict. Returns the address's interface if there is none.
    async fn probe_conflict(&self, address: &FloatingAddress, id: &AddressId) -> Result<Link, AddressError> {
        let (link, ip) = (self.choose_link(address, id).await?, id.ip);
        if self.state().unprobed.contains(&ip) {
            return Ok(link);
        }
        match wire::holder(&link, ip).await.map_err(failed(format!("probe {ip} on {}", link.name)))? {
            Some(mac) => Err(AddressError::Conflict { ip, mac, interface: link.name.clone() }),
            None => Ok(link),
        }
    }

    /// Removes an address that is recorded for `server`. Returns whether it was assigned.
    async fn remove_address(&self, id: &AddressId, server: &ServerName) -> Result<bool, AddressError> {
        let (address_lock, ip) = (self.address_lock(id), id.ip);
        let _guard = address_lock.lock().await;
        let Some(record) = self.inner.records.get(id).filter(|record| record.server == *server) else {
            return Ok(false);
        };

        // Stop the announcements and block the packets first, so that the address is silent even if its removal fails.
        let prefix = self.stop_holding(id).unwrap_or(host_prefix_len(ip));
        let ends_fence = self.ends_fence(&record);
        if ends_fence {
            match nft::close(ip).await {
                Ok(was_missing) => self.alert_if_fence_missing(was_missing),
                Err(error) => tracing::warn!(%ip, %error, "failed to block the address in the network fence"),
            }
        }

        let was_assigned = self.remove_and_prove(id, prefix).await?;

        // The guard and the record go only after the removal is confirmed. Until then, a retry must find them.
        if ends_fence && let Err(error) = nft::unguard(ip).await {
            tracing::warn!(%ip, %error, "failed to remove the address from the network fence");
        }
        self.inner.records.remove(id)?;
        tracing::info!(ip = %id, %server, token = %record.token, "address released");
        Ok(was_assigned)
    }

    /// Returns whether the network fence of an address that is no longer held can go. The fence knows no interfaces, and
    /// another one may have the same link-local address.
    fn ends_fence(&self, record: &Record) -> bool {
        let is_same = |held: &HeldAddress| held.record.ip == record.ip && held.record.network_fence;
        record.network_fence && !self.state().held.values().any(is_same)
    }

    fn announce_one(&self, id: &AddressId) {
        let mut state = self.state();
        if let Some(held_address) = state.held.get_mut(id) {
            let announcer_task = announcer::start(&self.inner, id.clone());
            if let Some(previous) = held_address.announcer_task.replace(announcer_task) {
                previous.abort();
            }
        }
    }

    /// Registers an address that is assigned until `assigned.until`, and allows its announcements for as long.
    fn hold(&self, assigned: HeldAddress) {
        let (id, mut state) = (assigned.record.id(), self.state());
        let was_missing = state.alerts.remove(&alerts::Subject::Vanished(id.clone())).is_some();
        if was_missing || !state.held.contains_key(&id) {
            self.inner.changed.notify_one();
        }
        let held = state.held.entry(id).or_insert_with(|| assigned.clone());
        (held.record, held.prefix, held.until) = (assigned.record, assigned.prefix, held.until.max(assigned.until));
        held.gate.open_until(assigned.until);
    }

    /// Returns the address's prefix length, if it was held.
    fn stop_holding(&self, id: &AddressId) -> Option<u8> {
        self.clear(&alerts::Subject::Vanished(id.clone()));
        let held_address = self.state().held.remove(id)?;
        self.inner.changed.notify_one();
        held_address.gate.close();
        if let Some(announcer_task) = held_address.announcer_task {
            announcer_task.abort();
        }
        Some(held_address.prefix)
    }

    /// Returns the addresses that a server holds, in ascending order.
    fn held_addresses(&self, server: &ServerName) -> Vec<HeldAddress> {
        let state = self.state();
        state.held.values().filter(|held_address| held_address.record.server == *server).cloned().collect()
    }

    fn address_lock(&self, id: &AddressId) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(self.state().locks.entry(id.clone()).or_default())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.inner.state.lock().expect("lock is not poisoned")
    }
}

fn parse(address: &FloatingAddress) -> Result<IpAddr, AddressError> {
    let ip = address.ip.parse().ok().filter(|ip: &IpAddr| !ip.is_unspecified() && !ip.is_multicast());
    ip.ok_or_else(|| AddressError::NotAnAddress { ip: address.ip.clone() })
}
