//! Keeps a server's routes for as long as it holds its addresses.
//!
//! Invariants:
//! - A route is recorded before it is added, so the next agent and the server's shim can remove it.
//! - A route ends without the agent. An IPv6 route expires. The kernel removes an IPv4 route of the main table with its
//!   source address, and the shim removes the others at the deadline.
//! - A failure is an alert. It fails neither a start nor a stop, so it cannot block a failover.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use leaseward_os::netlink::Netlink;
use leaseward_state::name::ServerName;
use leaseward_state::server::FloatingRoute;
use tracing::warn;

use super::alerts::Subject;
use super::link::{Link, Links};
use super::record::{InstalledRoute, Records};
use super::{Addresses, HeldAddress, netlink};
use crate::os::clock::BootInstant;

/// Removes the recorded routes of a server whose lease has run out. Its agent may be dead, and deletes the record.
pub(crate) fn remove_routes(record_dir: PathBuf, server: &ServerName) -> io::Result<()> {
    let routes = Records::new(record_dir).routes(server);
    if routes.is_empty() { Ok(()) } else { remove(&mut Netlink::open(None)?, &routes) }
}

impl Addresses {
    /// Gives each of these servers the routes of its settings. A link that goes down loses them, so every renewal adds
    /// them again.
    pub(super) async fn renew_routes(&self, servers: &BTreeSet<ServerName>) {
        let mut all = self.inner.routes.lock().await;
        let mut links = None;
        for server in servers {
            let settings = self.state().settings.get(server).map(|it| (it.routes.clone(), it.address_count));
            let (wanted, address_count) = settings.unzip();
            if wanted.as_ref().is_none_or(Vec::is_empty) && !all.contains_key(server) {
                continue;
            }
            // The first routes wait for the last address, whose subnet may have their gateway.
            let held = self.held_addresses(server);
            if Some(held.len()) < address_count && !all.contains_key(server) {
                continue;
            }
            let Some(until) = held.iter().map(|it| it.until).max().filter(|it| *it > BootInstant::now()) else {
                continue;
            };
            if links.is_none() {
                links = self.links().await.ok();
            }
            let Some(links) = &links else { return };

            let installed = all.entry(server.clone()).or_default();
            let (routes, mut failure) = match wanted {
                Some(wanted) => resolve_all(&wanted, &held, links),
                None => (installed.clone(), None),
            };
            if *installed != routes
                && let Err(error) = self.replace_routes(server, installed, &routes).await
            {
                failure = Some(format!("cannot change the routes: {error}"));
            } else {
                let added = self.inner.worker.run(move |kernel| add(kernel, &routes, until)).await;
                failure = failure.or(added.err().map(|error| error.to_string()));
            }
            // A server without settings may be stopping, and its routes then fail because its addresses are going.
            match failure.filter(|_| address_count.is_some()) {
                Some(failure) => self.raise(Subject::Routes(server.clone()), format!("server {server}: {failure}")),
                None => self.clear(&Subject::Routes(server.clone())),
            }
        }
    }

    /// Records the new routes, and removes the installed ones that are not among them.
    async fn replace_routes(
        &self,
        server: &ServerName,
        installed: &mut Vec<InstalledRoute>,
        new: &[InstalledRoute],
    ) -> io::Result<()> {
        let surplus: Vec<_> = installed.iter().filter(|route| !new.contains(route)).cloned().collect();
        self.inner.worker.run(move |kernel| remove(kernel, &surplus)).await?;
        self.inner.records.write_routes(server, new)?;
        *installed = new.to_vec();
        Ok(())
    }

    /// Removes a server's routes. Call it after its addresses are no longer held, so that no renewal adds them again.
    pub(super) async fn release_routes(&self, server: &ServerName) {
        let mut all = self.inner.routes.lock().await;
        let mut installed = all.remove(server).unwrap_or_else(|| self.inner.records.routes(server));
        if !installed.is_empty()
            && let Err(error) = self.replace_routes(server, &mut installed, &[]).await
        {
            warn!(%server, %error, "failed to remove the server's routes; `ip route flush proto 76` removes them all");
        }
        self.clear(&Subject::Routes(server.clone()));
    }

    /// Adopts the recorded routes of the servers in `keep`, and removes the others.
    pub(super) async fn sweep_routes(&self, keep: &BTreeSet<ServerName>) {
        for server in self.inner.records.routed_servers() {
            if keep.contains(&server) {
                self.inner.routes.lock().await.insert(server.clone(), self.inner.records.routes(&server));
            } else {
                self.release_routes(&server).await;
            }
        }
    }
}

/// Returns the routes that can be added now, and the first failure among the others.
fn resolve_all(wanted: &[FloatingRoute], held: &[HeldAddress], links: &Links) -> (Vec<InstalledRoute>, Option<String>) {
    let (mut routes, mut failure) = (Vec::new(), None);
    for route in wanted {
        let link = match &route.interface {
            Some(name) => links.get(name).ok_or_else(|| format!("{name} does not exist on this machine")),
            None => (route.via.and_then(|via| links.leading_to(via)))
                .ok_or_else(|| "no interface has the gateway's subnet; give a floating address that prefix".to_owned()),
        };
        match link {
            // A faulty link is reported as such.
            Ok(link) if link.fault.is_some() => {}
            Ok(link) => routes.push(resolve(route, link, held, links)),
            Err(why) => failure = failure.or(Some(format!("cannot add the {route}: {why}"))),
        }
    }
    // A gateway may be reachable only through one of the other routes.
    routes.sort_by_key(|installed| installed.route.via.is_some());
    (routes, failure)
}

/// Gives an IPv4 route a floating address of its interface as the source, preferably one in the gateway's subnet.
fn resolve(route: &FloatingRoute, link: &Link, held: &[HeldAddress], links: &Links) -> InstalledRoute {
    let next_hop = route.via.unwrap_or(route.to);
    let is_usable = |held: &&HeldAddress| {
        let mut found = links.find_floating(&held.record.id(), held.prefix);
        next_hop.is_ipv4() && held.record.ip.is_ipv4() && found.any(|(at, _)| at.index == link.index)
    };
    let nearest = held.iter().filter(is_usable).min_by_key(|held| !held.subnet().contains(next_hop));
    let source = route.source.or(nearest.map(|held| held.record.ip));
    InstalledRoute { route: FloatingRoute { source, ..route.clone() }, interface: link.index }
}

/// Adds every route, and returns the first failure.
fn add(kernel: &mut Netlink, routes: &[InstalledRoute], until: BootInstant) -> io::Result<()> {
    let mut result = Ok(());
    for InstalledRoute { route, interface } in routes {
        let seconds = u32::try_from(until.saturating_since(BootInstant::now()).as_secs() + 1).unwrap_or(u32::MAX - 1);
        result = result.and(netlink::add_route(kernel, route, *interface, seconds).map_err(|error| {
            let is_far = matches!(error.raw_os_error(), Some(libc::ENETUNREACH | libc::EHOSTUNREACH));
            let fix = if is_far { "; give a floating address the prefix of the gateway's subnet" } else { "" };
            io::Error::other(format!("cannot add the {route}: {error}{fix}"))
        }));
    }
    result
}

/// Removes every route, and returns the first failure.
fn remove(kernel: &mut Netlink, routes: &[InstalledRoute]) -> io::Result<()> {
    routes.iter().rev().map(|it| netlink::remove_route(kernel, &it.route, it.interface)).fold(Ok(()), Result::and)
}
