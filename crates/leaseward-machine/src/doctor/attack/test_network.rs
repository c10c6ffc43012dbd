//! The test network of one round: a fenced host and a client, in two namespaces joined by a veth pair.
//!
//! Invariants:
//! - Only this process's descriptors and threads hold the namespaces, so they end with it. No packet leaves them.
//! - The traffic comes from outside the server and continues after the deadline, and the addresses stay until the round
//!   ends. Only the fence can therefore stop the packets.

use std::fs::File;
use std::io::{
    Write, {self},
};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use leaseward_os::TaskSet;
use leaseward_state::server::{Announce, FloatingAddress};
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, bind, setsockopt, socket, sockopt};

use super::Fault;
use crate::address::{AddressError, Addresses, check_network_fence};
use crate::limits::{ATTACK_PACKETS_OPEN, ATTACK_PACKETS_PAUSE};
use crate::os::clock::BootInstant;

const PROGRAMS: [&str; 4] = ["/usr/sbin/ip", "/sbin/ip", "/usr/bin/ip", "/bin/ip"];

/// The name of the interface in both namespaces.
const LINK: &str = "eth0";

/// The port on the fenced addresses.
const PORT: u16 = 7;

/// The host numbers of the machine and its client in both subnets.
const HOST: u8 = 1;
const CLIENT: u8 = 2;

/// The host number of the first server's addresses.
const FLOATING: u8 = 100;

fn addresses(host_number: u8) -> [IpAddr; 2] {
    [Ipv4Addr::new(10, 9, 0, host_number).into(), Ipv6Addr::new(0xfd09, 0, 0, 0, 0, 0, 0, host_number.into()).into()]
}

/// Returns the addresses of the n-th server.
pub(super) fn floating(n: usize) -> [IpAddr; 2] {
    addresses(FLOATING.saturating_add(u8::try_from(n).unwrap_or(u8::MAX)))
}

/// Two network namespaces joined by a veth pair.
#[derive(Debug)]
pub(super) struct TestNetwork {
    host: File,
    client: File,
}

/// Checks whether the network fence can be set up, in a temporary namespace.
///
/// # Errors
/// What is missing.
pub(crate) fn try_fence() -> Result<(), String> {
    set_up_fence(&namespace().map_err(|fault| fault.to_string())?)
}

impl TestNetwork {
    /// Creates the namespaces and the veth pair.
    ///
    /// # Errors
    /// [`Fault::LeftOut`] with what is missing.
    pub(super) fn make() -> Result<Self, Fault> {
        let test_network = Self { host: namespace()?, client: namespace()? };
        set_up_fence(&test_network.host).map_err(Fault::LeftOut)?;
        let other_end = format!("/proc/{}/fd/{}", std::process::id(), test_network.client.as_raw_fd());
        let add_veth = format!("link add {LINK} type veth peer name {LINK} netns {other_end}\n");
        for (netns, host_number, before) in
            [(&test_network.host, HOST, add_veth.as_str()), (&test_network.client, CLIENT, "")]
        {
            let [v4, v6] = addresses(host_number);
            let up = format!("link set lo up\nlink set {LINK} up\naddr add {v4}/24 dev {LINK}\n");
            ip(netns, &format!("{before}{up}addr add {v6}/64 dev {LINK} nodad\n"))?;
        }
        Ok(test_network)
    }

    /// Runs `work` on a thread in the host's namespace. The processes that it starts inherit that namespace.
    pub(super) fn on_host<T: Send>(&self, work: impl FnOnce() -> Result<T, Fault> + Send) -> Result<T, Fault> {
        within(&self.host, work)?
    }

    /// Starts traffic from and to the addresses of this many servers.
    pub(super) fn traffic(&self, servers: usize) -> Result<Traffic<'_>, Fault> {
        let refused = |e: io::Error| Fault::Broken(format!("open a socket in the namespace: {e}"));
        let mut paths = Vec::new();
        for (n, ip) in (0..servers).flat_map(|n| floating(n).map(|ip| (n, ip))) {
            let client_ip = addresses(CLIENT)[usize::from(ip.is_ipv6())];
            let host = within(&self.host, || open(SocketAddr::new(ip, PORT)))?.map_err(refused)?;
            // Each client socket has a port of its own, by which the addresses are distinguished.
            let client = within(&self.client, || open(SocketAddr::new(client_ip, 0)))?.map_err(refused)?;
            paths.push(PacketPath { server: n, ip, client_ip, host, client, arrivals: Arc::default() });
        }
        Ok(Traffic::start(self, paths))
    }
}

/// The host and client sockets for one address.
#[derive(Debug)]
struct PacketPath {
    server: usize,
    ip: IpAddr,
    client_ip: IpAddr,
    host: UdpSocket,
    client: UdpSocket,
    arrivals: Arc<LastArrivals>,
}

/// The boot time of the last packet received in each direction.
#[derive(Debug, Default)]
struct LastArrivals {
    outward: AtomicU64,
    inward: AtomicU64,
}

/// Traffic in both directions at every address, until this is dropped.
#[derive(Debug)]
pub(super) struct Traffic<'a> {
    test_network: &'a TestNetwork,
    observed: Vec<(usize, IpAddr, Arc<LastArrivals>)>,
    should_stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl<'a> Traffic<'a> {
    fn start(test_network: &'a TestNetwork, paths: Vec<PacketPath>) -> Self {
        let observed = paths.iter().map(|path| (path.server, path.ip, Arc::clone(&path.arrivals))).collect();
        let should_stop = Arc::<AtomicBool>::default();
        let stop_flag = Arc::clone(&should_stop);
        let thread = std::thread::spawn(move || {
            while !stop_flag.load(Ordering::Relaxed) {
                paths.iter().for_each(PacketPath::exchange_packets);
                std::thread::sleep(ATTACK_PACKETS_PAUSE);
            }
        });
        Self { test_network, observed, should_stop, thread: Some(thread) }
    }

    /// Returns whether packets have crossed at every address, each way.
    pub(super) fn all_pass(&self) -> bool {
        let times = self.observed.iter().flat_map(|(.., arrivals)| [&arrivals.outward, &arrivals.inward]);
        times.into_iter().all(|at| at.load(Ordering::Relaxed) > 0)
    }

    /// Returns when the last packet of a server's addresses crossed, and how many paths are open now.
    pub(super) fn status(&self, server: usize) -> (BootInstant, usize) {
        let observed = self.observed.iter().filter(|(n, ..)| *n == server);
        let times = observed.flat_map(|(.., arrivals)| [&arrivals.outward, &arrivals.inward]);
        let times: Vec<BootInstant> = times.map(|at| BootInstant(at.load(Ordering::Relaxed))).collect();
        let now = BootInstant::now();
        let open = times.iter().filter(|at| now.saturating_since(**at) < ATTACK_PACKETS_OPEN).count();
        (times.into_iter().max().unwrap_or(BootInstant(0)), open)
    }

    /// Keeps the kernel from taking the addresses away at the end of their lifetimes.
    pub(super) fn keep_addresses(&self) -> Result<(), Fault> {
        let keep = |(_, address, _): &(_, IpAddr, _)| {
            let prefix = if address.is_ipv4() { 32 } else { 128 };
            format!("addr change {address}/{prefix} dev {LINK} valid_lft forever preferred_lft forever\n")
        };
        ip(&self.test_network.host, &self.observed.iter().map(keep).collect::<String>())
    }

    /// Probes each address, as a neighbour does before a claim. Returns a server once for each of its addresses that
    /// gets a response. With `expect_all`, an address without a response is an error.
    pub(super) fn probe_addresses(&self, expect_all: bool) -> Result<Vec<usize>, Fault> {
        let probe_all = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async {
                let mut probes = TaskSet::new();
                for (server, ip, _) in &self.observed {
                    let (server, address) = (*server, floating_address(*ip));
                    let addresses = Addresses::new("/nonexistent".into(), std::collections::BTreeMap::new());
                    probes.spawn(async move { (server, addresses.probe(&address).await) });
                }
                Ok::<_, io::Error>(probes.join_all().await)
            })
        };

        let results =
            within(&self.test_network.client, probe_all)?.map_err(|e| Fault::Broken(format!("probe: {e}")))?;
        let mut responding = Vec::new();
        for (server, result) in results {
            match result {
                Ok(()) if expect_all => {
                    return Err(Fault::Missed(format!("no probe reply from an address of server {server}")));
                }
                Ok(()) => {}
                Err(AddressError::Conflict { .. }) => responding.push(server),
                Err(error) => return Err(Fault::Broken(error.to_string())),
            }
        }
        Ok(responding)
    }
}

impl Drop for Traffic<'_> {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl PacketPath {
    /// Sends a packet in each direction, and records the arrivals. Send errors are expected, because of the fence.
    fn exchange_packets(&self) {
        let _ = self.host.send_to(b"out", (self.client_ip, self.client_port()));
        let _ = self.client.send_to(b"in", (self.ip, PORT));
        arrived(&self.client, &self.arrivals.outward);
        arrived(&self.host, &self.arrivals.inward);
    }

    fn client_port(&self) -> u16 {
        self.client.local_addr().map_or(0, |at| at.port())
    }
}

/// Reads the clock after a packet has crossed, so that the recorded time is late rather than early.
fn arrived(socket: &UdpSocket, last: &AtomicU64) {
    while socket.recv(&mut [0; 8]).is_ok() {
        last.store(BootInstant::now().0, Ordering::Relaxed);
    }
}

fn floating_address(ip: IpAddr) -> FloatingAddress {
    FloatingAddress {
        ip: ip.to_string(),
        interface: Some(LINK.to_owned()),
        announce: Announce::AfterReady,
        tickle: false,
        network_fence: false,
    }
}

/// Creates a network namespace, which exists while the returned file is open or a process is in it.
fn namespace() -> Result<File, Fault> {
    let make = || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        File::open("/proc/thread-self/ns/net")
    };
    let created = std::thread::scope(|scope| scope.spawn(make).join());
    let created = created.map_err(|_| Fault::Broken("the thread of a namespace panicked".into()))?;
    created.map_err(|error| {
        let lacks_privilege = error.raw_os_error() == Some(Errno::EPERM as i32);
        let hint = if lacks_privilege { " (run as root)" } else { "" };
        Fault::LeftOut(format!("cannot create a network namespace: {error}{hint}"))
    })
}

/// Runs `work` on a thread in a namespace. What it opens and starts stays there.
fn within<T: Send>(netns: &File, work: impl FnOnce() -> T + Send) -> Result<T, Fault> {
    let enter = || setns(netns, CloneFlags::CLONE_NEWNET).map(|()| work());
    let done = std::thread::scope(|scope| scope.spawn(enter).join());
    let done = done.map_err(|_| Fault::Broken("a thread in a namespace panicked".into()))?;
    done.map_err(|errno| Fault::Broken(format!("enter a namespace: {errno}")))
}

fn set_up_fence(netns: &File) -> Result<(), String> {
    let set_up = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|e| e.to_string())?;
        runtime.block_on(check_network_fence()).map_err(|error| error.to_string())
    };
    within(netns, set_up).map_err(|fault| fault.to_string())?
}

/// Runs a batch of `ip` commands in a namespace.
fn ip(netns: &File, lines: &str) -> Result<(), Fault> {
    let program = PROGRAMS.into_iter().find(|path| Path::new(path).exists());
    let program = program.ok_or_else(|| Fault::LeftOut("`ip` not found: install iproute2".into()))?;
    let run = || {
        let mut command = Command::new(program);
        command.args(["-batch", "-"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        if let Some(mut input) = child.stdin.take() {
            input.write_all(lines.as_bytes())?;
        }
        child.wait_with_output()
    };

    let output = within(netns, run)?.map_err(|e| Fault::Broken(format!("run {program}: {e}")))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(Fault::LeftOut(format!("ip: {}", stderr.lines().next().unwrap_or("no reason given"))))
}

/// Opens a socket at an address that need not be assigned yet.
fn open(at: SocketAddr) -> io::Result<UdpSocket> {
    let family = if at.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let opened: OwnedFd = socket(family, SockType::Datagram, flags, None)?;
    setsockopt(&opened, sockopt::IpFreebind, &true)?;
    bind(opened.as_raw_fd(), &SockaddrStorage::from(at))?;
    Ok(UdpSocket::from(opened))
}
