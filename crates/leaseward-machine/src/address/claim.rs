//! Claims floating addresses and extends their lifetimes.
//!
//! Invariant: the order is probe, record, fence, add, announce. If the agent dies between two steps, the record tells
//! the next agent what may exist, and the kernel expires the address in any case.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use leaseward_state::name::ServerName;
use leaseward_state::server::{Announce, FloatingAddress};
use leaseward_state::token::FencingToken;
use tokio::time::sleep;

use super::error::failed;
use super::link::{Link, Links};
use super::record::Record;
use super::{AddressError, Addresses, HeldAddress, blocking, netlink, nft, parse, read_links, remove_and_prove};
use crate::limits::{ADDRESS_CONFLICT_PAUSE, ADDRESS_HANDOVER_MAX, ADDRESSES_PROBED_MAX};
use crate::os::clock::BootInstant;

impl Addresses {
    /// Claims an address for a server until `until`. Probes and records it, sets the network fence if requested, and
    /// adds it. Then announces it, unless the announcement waits for the server to be ready. Takes 90 ms if the address
    /// is free.
    ///
    /// After a conflict the probe is repeated for up to `time_limit`, because a former owner's address may outlive its
    /// deadline by a second. If the server already holds the address, it is extended and announced again.
    ///
    /// If the call is cancelled, the address may remain assigned, with its record and its lifetime.
    /// [`Addresses::release`] removes it.
    ///
    /// # Errors
    /// [`AddressError::Conflict`] and [`AddressError::Late`] mean that the address was not assigned. After any other
    /// error, the completed steps are rolled back as far as possible.
    pub async fn claim(
        &self,
        server: &ServerName,
        token: FencingToken,
        address: &FloatingAddress,
        until: BootInstant,
        time_limit: Duration,
    ) -> Result<(), AddressError> {
        let ip = parse(address)?;
        let releases = self.releases(server);
        let address_lock = self.address_lock(ip);
        let _guard = address_lock.lock().await;

        // Probe, unless this server already has the address. An address that another host holds is never added.
        let previous = self.inner.records.get(ip);
        let assigned_link = match &previous {
            Some(record) if record.server == *server => {
                read_links().await?.with_host_prefix(ip).first().copied().cloned()
            }
            _ => None,
        };
        let is_new = assigned_link.is_none();
        let link = match assigned_link {
            Some(link) => link,
            None => self.probe_until_free(address, ip, until, time_limit).await?,
        };

        // Record the address before adding it, so that the next agent finds it if this one dies.
        let record = Record {
            ip,
            interface: link.name.clone(),
            server: server.clone(),
            token,
            tickle: address.tickle,
            // A fenced address stays fenced until it is released.
            network_fence: address.network_fence || previous.is_some_and(|record| record.network_fence),
        };
        let _fencing = if record.network_fence { Some(self.inner.fencing.lock().await) } else { None };
        self.record(&record, releases)?;

        // Fence and add the address. `EEXIST` means that another program added it after the probe, so the rollback must
        // not remove it.
        let fenced: Vec<IpAddr> = record.network_fence.then_some(ip).into_iter().collect();
        let added = async {
            set_lifetimes(self, &[AddressAssignment { ip, interface: link.index, is_new }], &fenced, until).await?;
            self.route(vec![ip], until).await
        };
        if let Err(error) = added.await {
            let is_foreign = is_new && errno(&error) == Some(libc::EEXIST);
            if is_new {
                self.undo(&record, is_foreign).await;
            }
            let conflict = AddressError::Conflict { ip, mac: link.mac_or_zero(), interface: link.name };
            return Err(if is_foreign { conflict } else { error });
        }

        // Announce last: neighbours must not be redirected to an address that is not assigned.
        self.hold(record).open_until(until);
        if is_new {
            tracing::info!(%ip, %server, %token, interface = link.name, "address claimed");
        }
        if address.announce == Announce::BeforeStart {
            self.announce_one(ip);
        }
        Ok(())
    }

    /// Extends all addresses of a server, and their network fences, to `until`. An address that has vanished is probed
    /// and added again; IPv6 addresses vanish when their link goes down.
    ///
    /// Tries every address before it returns the first failure. If it is cancelled, only some may be extended.
    ///
    /// # Errors
    /// The first failure. That address expires at its previous deadline, or has expired already.
    pub async fn extend(&self, server: &ServerName, until: BootInstant) -> Result<(), AddressError> {
        let mut result = Ok(());
        // The locks are taken in ascending order, so that two callers cannot deadlock.
        let mut locks = BTreeMap::new();
        for HeldAddress { record, .. } in self.held_addresses(server) {
            locks.insert(record.ip, self.address_lock(record.ip).lock_owned().await);
        }
        // Some addresses may have been released meanwhile. One that was claimed meanwhile has a fresh lifetime.
        let mut held = self.held_addresses(server);
        held.retain(|held_address| locks.contains_key(&held_address.record.ip));
        if held.is_empty() {
            return Ok(());
        }

        let links = read_links().await?;
        let (mut assignments, mut fenced) = (Vec::new(), Vec::new());
        for batch in held.chunks(ADDRESSES_PROBED_MAX) {
            let lookups =
                join_all(batch.iter().map(|held_address| self.assignment(&held_address.record, &links))).await;
            for (HeldAddress { record, .. }, entry) in batch.iter().zip(lookups) {
                match entry {
                    Ok(entry) => {
                        assignments.push(entry);
                        fenced.extend(record.network_fence.then_some(record.ip));
                    }
                    Err(error) => result = result.and(Err(error)),
                }
            }
        }

        // Extend the addresses before their gates, so that no announcement is sent for an expired address.
        set_lifetimes(self, &assignments, &fenced, until).await?;

        for entry in &assignments {
            let Some(held_address) = held.iter().find(|held_address| held_address.record.ip == entry.ip) else {
                continue;
            };
            held_address.gate.open_until(until);
            if entry.is_new && held_address.announcer_task.is_some() {
                self.announce_one(entry.ip);
            }
        }
        result.and(self.route(assignments.iter().map(|entry| entry.ip).collect(), until).await)
    }

    /// Returns the interface of a held address. Probes the address again if it has vanished.
    async fn assignment(&self, record: &Record, links: &Links) -> Result<AddressAssignment, AddressError> {
        let ip = record.ip;
        if let Some(link) = links.with_host_prefix(ip).first() {
            return Ok(AddressAssignment { ip, interface: link.index, is_new: false });
        }
        Ok(AddressAssignment { ip, interface: self.probe_conflict(&as_claimed(record), ip).await?.index, is_new: true })
    }

    async fn probe_until_free(
        &self,
        address: &FloatingAddress,
        ip: IpAddr,
        until: BootInstant,
        time_limit: Duration,
    ) -> Result<Link, AddressError> {
        let retry_until = until.min(BootInstant::now() + time_limit);
        loop {
            if self.was_free(ip) {
                return self.choose_link(address, ip).await;
            }
            match self.probe_conflict(address, ip).await {
                Err(AddressError::Conflict { .. }) if BootInstant::now() < retry_until => {
                    sleep(ADDRESS_CONFLICT_PAUSE).await;
                }
                result => return result,
            }
        }
    }

    fn releases(&self, server: &ServerName) -> u64 {
        self.state().releases.get(server).copied().unwrap_or_default()
    }

    /// Writes a record, unless the server's addresses were released since the claim began. The state lock is held
    /// meanwhile, so a release that begins later finds the record.
    fn record(&self, record: &Record, releases: u64) -> Result<(), AddressError> {
        let state = self.state();
        if state.releases.get(&record.server).copied().unwrap_or_default() != releases {
            return Err(AddressError::Late { ip: record.ip });
        }
        self.inner.records.write(record)
    }

    /// Rolls back a failed claim. If that fails too, the record stays, so that a release can clean up.
    async fn undo(&self, record: &Record, is_foreign: bool) {
        let ip = record.ip;
        let undone = async {
            if !is_foreign {
                remove_and_prove(ip).await?;
            }
            if record.network_fence {
                // The claim may have failed because `nft` does not work, and then there is nothing to remove.
                let _ = nft::unguard(ip).await;
            }
            self.inner.records.remove(ip)
        };
        if let Err(error) = undone.await {
            tracing::warn!(%ip, %error, "failed to roll back an address claim");
        }
        self.stop_holding(ip);
    }
}

/// An address to add to an interface, or to renew there.
#[derive(Debug, Clone, Copy)]
struct AddressAssignment {
    ip: IpAddr,
    interface: u32,
    is_new: bool,
}

/// Sets the lifetimes of addresses, first in the network fence and then on the interfaces.
///
/// The kernel counts a lifetime from the arrival of the request, so an allowance for the delay is subtracted. If the
/// requests take longer than that, they are repeated with a larger allowance.
async fn set_lifetimes(
    owner: &Addresses,
    assignments: &[AddressAssignment],
    fenced: &[IpAddr],
    until: BootInstant,
) -> Result<(), AddressError> {
    debug_assert!(
        fenced.iter().all(|ip| assignments.iter().any(|entry| entry.ip == *ip)),
        "the fence opens only for addresses that get a lifetime"
    );
    let (mut assignments, mut allowance) = (assignments.to_vec(), ADDRESS_HANDOVER_MAX);
    while let Some(first) = assignments.first() {
        let requested_at = BootInstant::now();
        let remaining = until.saturating_since(requested_at).saturating_sub(allowance);
        if remaining.is_zero() {
            return Err(AddressError::Late { ip: first.ip });
        }

        // The fence comes first, so that a new address is never assigned without its guard.
        if !fenced.is_empty() {
            owner.alert_if_fence_missing(nft::allow(fenced, remaining).await?);
        }
        let round = assignments.clone();
        let assigned = blocking(move || assign_all(&round, remaining)).await;
        assigned.map_err(failed(format!("set the lifetime of {}", names(&assignments))))?;
        let elapsed = BootInstant::now().saturating_since(requested_at);
        if elapsed <= allowance {
            break;
        }
        allowance = elapsed + ADDRESS_HANDOVER_MAX;
        assignments.iter_mut().for_each(|entry| entry.is_new = false);
    }
    Ok(())
}

/// Sets the lifetime of every address, and returns the first failure.
fn assign_all(assignments: &[AddressAssignment], remaining: Duration) -> io::Result<()> {
    let mut result = Ok(());
    for entry in assignments {
        result = result.and(assign(entry, remaining));
    }
    result
}

fn assign(entry: &AddressAssignment, remaining: Duration) -> io::Result<()> {
    let seconds = u32::try_from(remaining.as_secs().max(1)).unwrap_or(u32::MAX - 1);
    let assign = if entry.is_new { netlink::add } else { netlink::extend };
    assign(entry.ip, entry.interface, seconds)
}

fn names(assignments: &[AddressAssignment]) -> String {
    assignments.iter().map(|entry| entry.ip.to_string()).collect::<Vec<_>>().join(", ")
}

fn errno(error: &AddressError) -> Option<i32> {
    match error {
        AddressError::Io { source, .. } => source.raw_os_error(),
        _ => None,
    }
}

fn as_claimed(record: &Record) -> FloatingAddress {
    FloatingAddress {
        ip: record.ip.to_string(),
        interface: Some(record.interface.clone()),
        announce: Announce::AfterReady,
        tickle: record.tickle,
        network_fence: record.network_fence,
    }
}
