//! Extends the lifetimes of held addresses, and restores those that have vanished.
//!
//! Invariants:
//! - One pass renews the addresses of all servers, from one reading of the interfaces.
//! - A pass waits for no claim, release, probe or file. Addresses without a network fence do not wait for `nft`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use futures_util::future::join_all;
use leaseward_os::netlink::Netlink;
use leaseward_state::name::ServerName;
use leaseward_state::server::{Announce, FloatingAddress};

use super::alerts::Subject;
use super::error::failed;
use super::link::{Link, Links};
use super::netlink::AddressRequest;
use super::record::AddressId;
use super::{AddressError, Addresses, HeldAddress, netlink, nft};
use crate::limits::{ADDRESS_HANDOVER_MAX, ADDRESSES_PROBED_MAX};
use crate::os::clock::BootInstant;

/// An address to add to an interface, or to renew there.
#[derive(Debug, Clone, Copy)]
pub(super) struct Assignment {
    request: AddressRequest,
    /// The prefix with which the interface has it now.
    assigned: Option<u8>,
    must_promote: bool,
    is_fenced: bool,
    until: BootInstant,
}

impl Assignment {
    pub(super) fn new(links: &Links, link: &Link, held: &HeldAddress, assigned: Option<u8>) -> Self {
        let request = links.request(link, held.record.ip, held.prefix);
        let must_promote = !link.promotes_secondaries && request.ip.is_ipv4() && request.prefix < 32;
        Self { request, assigned, must_promote, is_fenced: held.record.network_fence, until: held.until }
    }

    fn apply(&self, kernel: &mut Netlink) -> Result<(), AddressError> {
        let AddressRequest { ip, prefix, interface, .. } = self.request;
        let failed = |error| failed(format!("set the lifetime of {ip}"))(error);
        if self.must_promote {
            netlink::promote_secondaries(kernel, interface).map_err(failed)?;
        }

        // A prefix cannot be changed. IPv4 allows the address twice, which keeps the interface's routes.
        let old_prefix = self.assigned.filter(|assigned| *assigned != prefix);
        if let Some(old) = old_prefix.filter(|_| ip.is_ipv6()) {
            netlink::remove(kernel, ip, old, interface).map_err(failed)?;
        }

        // The kernel counts whole seconds from the arrival of the request, so a request that took too long is repeated.
        let mut is_new = self.assigned != Some(prefix);
        loop {
            let before = self.until.saturating_since(BootInstant::now());
            if before.is_zero() {
                return Err(AddressError::Late { ip });
            }
            let seconds = u32::try_from(before.as_secs().max(1)).unwrap_or(u32::MAX - 1);
            netlink::assign(kernel, &self.request, std::mem::take(&mut is_new), seconds).map_err(failed)?;
            let after = self.until.saturating_since(BootInstant::now());
            if !after.is_zero() && after.as_secs().max(1) >= seconds.into() {
                break;
            }
        }
        old_prefix
            .filter(|_| ip.is_ipv4())
            .map_or(Ok(()), |old| netlink::remove(kernel, ip, old, interface).map_err(failed))
    }
}

impl Addresses {
    /// Extends the addresses of one server. See [`Self::extend_all`].
    ///
    /// # Errors
    /// The first failure.
    pub async fn extend(&self, server: &ServerName, until: BootInstant) -> Result<(), AddressError> {
        self.extend_all(&[server.clone()].into(), until).await
    }

    /// Extends the addresses of these servers, with their network fences and routes, to `until`. No deadline is
    /// shortened. An address that has vanished is probed and added again; IPv6 addresses vanish when their link goes
    /// down.
    ///
    /// Tries every address before it returns the first failure. If it is cancelled, only some may be extended.
    ///
    /// # Errors
    /// The first failure. That address expires at its previous deadline, or has expired already.
    pub async fn extend_all(&self, servers: &BTreeSet<ServerName>, until: BootInstant) -> Result<(), AddressError> {
        for held in self.state().held.values_mut().filter(|held| servers.contains(&held.record.server)) {
            (held.until, held.is_due) = (held.until.max(until), true);
        }
        let (plain, fenced) = tokio::join!(self.renew_and_restore(false), self.renew_and_restore(true));
        self.renew_routes(servers).await;
        plain.and(fenced)
    }

    async fn renew_and_restore(&self, is_fenced: bool) -> Result<(), AddressError> {
        let mut vanished = Vec::new();
        let mut result = self.renew(is_fenced, &mut vanished).await;
        for batch in vanished.chunks(ADDRESSES_PROBED_MAX) {
            result = join_all(batch.iter().map(|held| self.restore(held))).await.into_iter().fold(result, Result::and);
        }
        result
    }

    /// Makes one pass over the addresses that are due, and adds those that no interface has to `vanished`.
    async fn renew(&self, is_fenced: bool, vanished: &mut Vec<HeldAddress>) -> Result<(), AddressError> {
        let _pass = self.inner.passes[usize::from(is_fenced)].lock().await;

        // An address that is locked is being claimed, restored or released, and needs no renewal now.
        let mut due = Vec::new();
        let mut locks = Vec::new();
        {
            let state = &mut *self.state();
            for (id, held) in &mut state.held {
                if held.is_due
                    && held.record.network_fence == is_fenced
                    && let Ok(lock) = state.locks.entry(id.clone()).or_default().clone().try_lock_owned()
                {
                    held.is_due = false;
                    due.push(held.clone());
                    locks.push(lock);
                }
            }
        }
        if due.is_empty() {
            return Ok(());
        }

        let links = self.links().await?;
        let (mut assignments, mut renewed) = (Vec::new(), Vec::new());
        for mut held in due {
            let found = links.find_floating(&held.record.id(), held.prefix).next();
            let wanted = self.state().prefix(&held.record.server, held.record.ip);
            held.prefix = wanted.or(found.map(|(_, prefix)| prefix)).unwrap_or(held.prefix);
            match found {
                Some((link, prefix)) => {
                    assignments.push(Assignment::new(&links, link, &held, Some(prefix)));
                    renewed.push(held);
                }
                None => vanished.push(held),
            }
        }

        // Extend the addresses before their gates, so that no announcement is sent for an expired address.
        let mut result = Ok(());
        for (held, outcome) in renewed.into_iter().zip(self.set_lifetimes(assignments).await?) {
            result = result.and(outcome.map(|()| self.hold(held)));
        }
        result
    }

    /// Adds a vanished address again, unless another host has it now.
    async fn restore(&self, vanished: &HeldAddress) -> Result<(), AddressError> {
        let (id, record) = (vanished.record.id(), &vanished.record);
        if vanished.until <= BootInstant::now() {
            return Err(AddressError::Late { ip: id.ip });
        }
        let (ip, interface) = (id.ip.to_string(), Some(record.interface.clone()));
        let address =
            FloatingAddress { ip, interface, announce: Announce::AfterReady, tickle: false, network_fence: false };
        let probed = self.probe_conflict(&address, &id).await;

        // The probe has taken long enough for a release, or for another pass to restore the address.
        let lock = self.address_lock(&id);
        let _guard = lock.lock().await;
        let links = self.links().await?;
        let Some(held) = self.state().held.get(&id).cloned() else { return Ok(()) };
        if links.find_floating(&id, held.prefix).next().is_some() {
            return Ok(());
        }

        let held = HeldAddress { prefix: vanished.prefix, ..held };
        let added = async { self.set_lifetime(Assignment::new(&links, &probed?, &held, None)).await }.await;
        match &added {
            Ok(()) => {
                tracing::info!(ip = %id, server = %record.server, "address restored");
                let was_announced = held.announcer_task.is_some();
                self.hold(held);
                was_announced.then(|| self.announce_one(&id));
            }
            // A faulty link is reported as such.
            Err(error) if links.get(&record.interface).is_some_and(|link| link.fault.is_none()) => {
                self.raise(Subject::Vanished(id), format!("a floating address has vanished: {error}"));
            }
            Err(_) => {}
        }
        added
    }

    pub(super) async fn set_lifetime(&self, assignment: Assignment) -> Result<(), AddressError> {
        self.set_lifetimes(vec![assignment]).await?.into_iter().collect()
    }

    /// Sets the lifetimes of addresses, and returns the outcome for each.
    async fn set_lifetimes(&self, assignments: Vec<Assignment>) -> Result<Vec<Result<(), AddressError>>, AddressError> {
        // The fence comes first, so that a new address is never assigned without its guard.
        let fenced: Vec<_> = assignments.iter().filter(|it| it.is_fenced).map(|it| (it.request.ip, it.until)).collect();
        self.open_fence(&fenced).await?;

        let apply_all = move |kernel: &mut Netlink| Ok(assignments.iter().map(|it| it.apply(kernel)).collect());
        self.inner.worker.run(apply_all).await.map_err(failed("set the lifetimes of addresses"))
    }

    /// Lets the packets of each address through until its deadline.
    ///
    /// The kernel counts from the arrival of the request, so an allowance for the delay is subtracted. If `nft` takes
    /// longer than that, it is run again with a larger allowance.
    async fn open_fence(&self, addresses: &[(IpAddr, BootInstant)]) -> Result<(), AddressError> {
        let Some(&(ip, latest)) = addresses.iter().max_by_key(|(_, until)| *until) else { return Ok(()) };
        let mut allowance = ADDRESS_HANDOVER_MAX.min(latest.saturating_since(BootInstant::now()) / 4);
        loop {
            let requested_at = BootInstant::now();
            let lifetime = |until: BootInstant| until.saturating_since(requested_at).saturating_sub(allowance);
            let lifetimes: Vec<_> = addresses.iter().map(|(ip, until)| (*ip, lifetime(*until))).collect();
            self.alert_if_fence_missing(nft::allow(&lifetimes).await?);

            let elapsed = BootInstant::now().saturating_since(requested_at);
            if lifetime(latest).is_zero() {
                return Err(AddressError::Late { ip });
            }
            if elapsed <= allowance {
                return Ok(());
            }
            allowance = elapsed + allowance.min(ADDRESS_HANDOVER_MAX);
        }
    }

    /// Removes an address from every interface that has it as a floating one, and confirms that. Returns whether it was
    /// assigned.
    pub(super) async fn remove_and_prove(&self, id: &AddressId, prefix: u8) -> Result<bool, AddressError> {
        let mut was_assigned = false;
        // The second round confirms the first. Both share their readings with all other releases.
        loop {
            let links = self.links().await?;
            let found: Vec<_> = links.find_floating(id, prefix).map(|(link, prefix)| (link.clone(), prefix)).collect();
            if found.is_empty() {
                return Ok(was_assigned);
            }
            let ip = id.ip;
            let remove = move |kernel: &mut Netlink| {
                if was_assigned {
                    return Err(std::io::Error::other("the address is still assigned after its removal"));
                }
                found.iter().try_for_each(|(link, prefix)| {
                    if ip.is_ipv4() && *prefix < 32 && !link.promotes_secondaries {
                        netlink::promote_secondaries(kernel, link.index).ok();
                    }
                    netlink::remove(kernel, ip, *prefix, link.index)
                })
            };
            self.inner.worker.run(remove).await.map_err(failed(format!("remove {id}")))?;
            was_assigned = true;
        }
    }
}
