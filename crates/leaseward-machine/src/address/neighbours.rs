//! Listens to ARP and neighbour discovery, to test links and gateways and to notice address conflicts.
//!
//! Invariants:
//! - A probe of a configured gateway comes from this machine's own address. Without one it would look like duplicate
//!   address detection, and could keep a restarting gateway from taking its address.
//! - A question that comes from a floating address also announces it, so it passes that address's gate.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

use leaseward_state::network::LinkFault;
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, ipproto, recvfrom, socket_with};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::frame::{self, Heard, Mac};
use super::link::Link;
use super::record::AddressId;
use super::survey::{Scope, Survey};
use super::{Addresses, netlink, wire};
use crate::limits::PROBE_FRAME_BYTES_MAX;
use crate::os::kernel;

/// How long a probe waits for its answer. Routers limit the rate at which they answer.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// Unanswered probes in a row after which a gateway is unreachable.
const PROBE_MISSES: u32 = 3;

/// Receives what neighbours say about addresses of one family.
pub(super) struct Listener {
    socket: AsyncFd<OwnedFd>,
    is_ipv4: bool,
}

impl Listener {
    pub(super) fn open(link: &Link, is_ipv4: bool) -> io::Result<Self> {
        let socket = if is_ipv4 {
            wire::listen(link, libc::ETH_P_ARP)?
        } else {
            // A packet socket would copy all IPv6 traffic.
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let socket = socket_with(AddressFamily::INET6, SocketType::RAW, flags, Some(ipproto::ICMPV6))?;
            setsockopt(&socket, sockopt::BindToDevice, &link.name.as_str().into())?;
            socket
        };
        Ok(Self { socket: kernel::watch(socket)?, is_ipv4 })
    }

    /// Returns the next claim to an address. Cancel safe.
    pub(super) async fn next_claim(&self) -> io::Result<(IpAddr, Mac)> {
        self.next(|bytes, _| if self.is_ipv4 { frame::arp_claim(bytes) } else { frame::advertised_claim(bytes) }).await
    }

    /// Returns the next question or answer, with the sender's hardware address if it is known. Cancel safe.
    async fn next_heard(&self) -> io::Result<(Heard, Option<Mac>)> {
        let parse = |bytes: &[u8], sender: Option<IpAddr>| match self.is_ipv4 {
            true => frame::heard_in_arp(bytes),
            false => frame::heard_in_discovery(bytes, sender?),
        };
        self.next(parse).await
    }

    async fn next<T>(&self, parse: impl Fn(&[u8], Option<IpAddr>) -> Option<T>) -> io::Result<T> {
        let mut bytes = [0; PROBE_FRAME_BYTES_MAX];
        loop {
            tokio::task::consume_budget().await;
            let read = |socket: &OwnedFd| Ok(recvfrom(socket, &mut bytes[..], RecvFlags::DONTWAIT)?);
            let (length, _, sender) = match self.socket.async_io(Interest::READABLE, read).await {
                // The socket works again when the interface comes up.
                Err(error) if error.raw_os_error() == Some(libc::ENETDOWN) => continue,
                received => received?,
            };
            let sender = sender.and_then(|sender| SocketAddr::try_from(sender).ok());
            if let Some(parsed) = parse(&bytes[..length], sender.map(|sender| sender.ip())) {
                return Ok(parsed);
            }
        }
    }
}

impl Addresses {
    /// Probes a gateway until cancelled, and passes each verdict on its reachability to `report`.
    pub(super) async fn probe_gateway(
        &self,
        link: &Link,
        source: Option<IpAddr>,
        gateway: IpAddr,
        report: impl Fn(bool),
    ) -> io::Result<()> {
        let query = link.mac.zip(source).and_then(|(mac, source)| frame::query(mac, source, gateway));
        let unfit = || io::Error::other("the interface needs Ethernet and an address of that family");
        let (query, listener) = (query.ok_or_else(unfit)?, Listener::open(link, gateway.is_ipv4())?);

        let mut misses = 0_u32;
        loop {
            // A probe that cannot be sent counts as unanswered.
            self.inner.sender.send(link, &query).ok();
            let until = Instant::now() + PROBE_INTERVAL;
            misses = misses.saturating_add(1);
            while let Ok(claim) = timeout_at(until, listener.next_claim()).await {
                if claim?.0 == gateway {
                    misses = 0;
                }
                if Instant::now() >= until {
                    break;
                }
            }
            if misses == 0 || misses >= PROBE_MISSES {
                report(misses == 0);
            }
        }
    }

    /// Tests whether a link forwards until cancelled, and passes each result to `report`.
    pub(super) async fn test_link(
        &self,
        link: &Link,
        is_ipv4: bool,
        scopes: &watch::Receiver<Scope>,
        mut survey: Survey,
        report: impl Fn(LinkFault),
    ) -> io::Result<()> {
        let (listener, index) = (Listener::open(link, is_ipv4)?, link.index);
        let mut default_gateway = None;
        loop {
            let mut scope = scopes.borrow().clone();
            let mut known = Vec::new();
            if survey.needs_neighbours() {
                let read = move |kernel: &mut _| {
                    let gateway = netlink::default_gateway(kernel, index, is_ipv4);
                    Ok((gateway, netlink::known_neighbours(kernel, index, is_ipv4)))
                };
                (default_gateway, known) = self.inner.worker.run(read).await?;

                // Clients that no longer reach the holder ask this group. Joining it twice fails, which is harmless.
                if let Some(IpAddr::V6(ip)) = scope.floating.first() {
                    let group = frame::solicited_group(*ip);
                    rustix::net::sockopt::set_ipv6_add_membership(&listener.socket, &group, index).ok();
                }
            }
            scope.gateways.extend(default_gateway.filter(|gateway| !scope.floating.contains(gateway)));
            survey.meet(&scope, scope.gateways.iter().copied().chain(known));

            survey.questions(&scope).into_iter().for_each(|target| self.ask(link, &scope, target));
            self.collect_answers(&listener, link, &scope, &mut survey).await?;
            let verdict = survey.verdict();
            verdict.into_iter().for_each(&report);

            // A link that works is asked half as often.
            if verdict == Some(LinkFault::Answered) {
                self.collect_answers(&listener, link, &scope, &mut survey).await?;
            }
        }
    }

    async fn collect_answers(
        &self,
        listener: &Listener,
        link: &Link,
        scope: &Scope,
        survey: &mut Survey,
    ) -> io::Result<()> {
        let until = Instant::now() + PROBE_INTERVAL;
        while let Ok(heard) = timeout_at(until, listener.next_heard()).await {
            // A switch may send a port's own broadcasts back.
            let (heard, sender) = heard?;
            if sender != link.mac
                && let Some(new) = survey.hear(scope, heard)
            {
                self.ask(link, scope, new);
            }
            if Instant::now() >= until {
                break;
            }
        }
        Ok(())
    }

    /// Asks for an address. A question that cannot be sent counts as unanswered.
    fn ask(&self, link: &Link, scope: &Scope, target: IpAddr) {
        let (mac, source) = (link.mac_or_zero(), scope.source(target));
        let question = source.and_then(|source| frame::query(mac, source, target));
        let send = || self.inner.sender.send(link, &question.unwrap_or_else(|| frame::probe(mac, target)));
        let sent = match source.filter(|source| scope.floating.contains(source)) {
            None => send(),
            Some(floating) => {
                let held = self.state().held.get(&AddressId::new(floating, &link.name)).cloned();
                held.map_or(Ok(()), |held| held.gate.pass(send))
            }
        };
        sent.ok();
    }
}
