//! Claims floating addresses.
//!
//! Invariant: the order is probe, record, fence, add, announce. If the agent dies between two steps, the record tells
//! the next agent what may exist, and the kernel expires the address in any case.

use std::time::Duration;

use leaseward_state::name::ServerName;
use leaseward_state::server::{Announce, FloatingAddress};
use leaseward_state::token::FencingToken;
use tokio::time::sleep;

use super::link::{Link, host_prefix_len};
use super::record::{AddressId, Record};
use super::renewal::Assignment;
use super::{AddressError, Addresses, HeldAddress, nft};
use crate::limits::ADDRESS_CONFLICT_PAUSE;
use crate::os::clock::BootInstant;

impl Addresses {
    /// Claims an address for a server until `until`. Probes and records it, sets the network fence if requested, and
    /// adds it. Then announces it, unless the announcement waits for the server to be ready. Takes 90 ms if the address
    /// is free. The server's routes come with its last address.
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
        let releases = self.releases(server);
        let id = self.id_of(address).await?;
        let (ip, address_lock) = (id.ip, self.address_lock(&id));
        let guard = address_lock.lock().await;

        // Probe, unless this server already has the address. An address that another host holds is never added.
        let wanted_prefix = self.state().prefix(server, ip);
        let previous = self.inner.records.get(&id);
        let links = self.links().await?;
        let assigned = (previous.as_ref().filter(|record| record.server == *server))
            .and_then(|_| links.find_floating(&id, wanted_prefix.unwrap_or(host_prefix_len(ip))).next());
        let assigned_prefix = assigned.map(|(_, prefix)| prefix);
        let link = match assigned {
            Some((link, _)) => link.clone(),
            None => self.probe_until_free(address, &id, until, time_limit).await?,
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
        let fencing = if record.network_fence { Some(self.inner.fencing.lock().await) } else { None };
        self.record(&record, releases)?;

        // Fence and add the address. `EEXIST` means that another program added it after the probe, so the rollback must
        // not remove it.
        let held = HeldAddress::new(record, wanted_prefix.or(assigned_prefix).unwrap_or(host_prefix_len(ip)), until);
        let is_new = assigned.is_none();
        if let Err(error) = self.set_lifetime(Assignment::new(&links, &link, &held, assigned_prefix)).await {
            let is_foreign = is_new && errno(&error) == Some(libc::EEXIST);
            if is_new {
                self.undo(&held, is_foreign).await;
            }
            let conflict = AddressError::Conflict { ip, mac: link.mac_or_zero(), interface: link.name };
            return Err(if is_foreign { conflict } else { error });
        }

        // Announce last: neighbours must not be redirected to an address that is not assigned.
        self.hold(held);
        if is_new {
            tracing::info!(%ip, %server, %token, interface = link.name, "address claimed");
        }
        if address.announce == Announce::BeforeStart {
            self.announce_one(&id);
        }
        drop((guard, fencing));
        self.renew_routes(&[server.clone()].into()).await;
        Ok(())
    }

    async fn probe_until_free(
        &self,
        address: &FloatingAddress,
        id: &AddressId,
        until: BootInstant,
        time_limit: Duration,
    ) -> Result<Link, AddressError> {
        let retry_until = until.min(BootInstant::now() + time_limit);
        loop {
            if self.was_free(id) {
                return self.choose_link(address, id).await;
            }
            match self.probe_conflict(address, id).await {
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

    /// Writes a record, unless the server's addresses were released since the claim began. A release that begins after
    /// the second check finds the record. The state is not locked meanwhile, because the disk may stall.
    fn record(&self, record: &Record, releases: u64) -> Result<(), AddressError> {
        let is_released = || self.releases(&record.server) != releases;
        if !is_released() {
            let previous = self.inner.records.get(&record.id());
            self.inner.records.write(record)?;
            if !is_released() {
                return Ok(());
            }
            // That release has found any earlier record, and waits for the address's lock to remove it.
            if previous.is_none_or(|previous| previous.server != record.server) {
                self.inner.records.remove(&record.id())?;
            }
        }
        Err(AddressError::Late { ip: record.ip })
    }

    /// Rolls back a failed claim. If that fails too, the record stays, so that a release can clean up.
    async fn undo(&self, held: &HeldAddress, is_foreign: bool) {
        let id = held.record.id();
        self.stop_holding(&id);
        let undone = async {
            if !is_foreign {
                self.remove_and_prove(&id, held.prefix).await?;
            }
            if self.ends_fence(&held.record) {
                // The claim may have failed because `nft` does not work, and then there is nothing to remove.
                let _ = nft::unguard(id.ip).await;
            }
            self.inner.records.remove(&id)
        };
        if let Err(error) = undone.await {
            tracing::warn!(ip = %id, %error, "failed to roll back an address claim");
        }
    }
}

fn errno(error: &AddressError) -> Option<i32> {
    match error {
        AddressError::Io { source, .. } => source.raw_os_error(),
        _ => None,
    }
}
