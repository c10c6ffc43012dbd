//! An isolated network for one test: hosts in namespaces, each linked to one switch.
//!
//! Nothing outside is reachable from it, and dropping it cleans up. Each host has its own addresses, ports, mount
//! table, directory and optionally clocks. All hosts share the kernel.

use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use leaseward_test_support::system_command;
use rustix::process::Signal;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::time::Instant;

use super::clock::ahead;
use super::monitor::Monitor;
use super::watch::Watch;
use crate::{WAIT_MAX, end_child, signal};

/// Every host's one interface.
pub(super) const LINK: &str = "eth0";

/// The namespace that connects all links. It is not a host.
pub(super) const SWITCH: &str = "switch";

/// Namespaces with a bridge between them.
#[derive(Debug)]
pub struct Network {
    prefix: String,
    number: u8,
    hosts: Vec<Host>,
}

/// A host that is on the network.
#[derive(Debug)]
pub(super) struct Host {
    name: String,
    /// Keeps the host's mount table alive, and does nothing else.
    namespace_holder: Child,
    /// By how many seconds its boot clock is ahead of the machine's, if it has one of its own.
    pub(super) clock_ahead: Option<i64>,
}

impl Network {
    /// Makes a switch without hosts.
    ///
    /// # Panics
    /// If namespaces cannot be made.
    #[must_use]
    pub fn new() -> Self {
        static CREATED: AtomicU8 = AtomicU8::new(0);
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let network = Self { prefix: format!("lw{}-{number}", std::process::id()), number, hosts: Vec::new() };
        ip(&["netns", "add", &network.namespace(SWITCH)]);
        let switch = network.namespace(SWITCH);
        ip(&["-n", &switch, "link", "add", "br0", "type", "bridge", "mcast_snooping", "0"]);
        ip(&["-n", &switch, "link", "set", "br0", "up"]);
        network
    }

    /// Adds a host. It sees `own` at `at`, so that all hosts can use the same paths, and the content of `etc` over
    /// `/etc`.
    ///
    /// # Panics
    /// If it cannot be made.
    pub fn add(&mut self, name: &str, own: &Path, at: &Path, etc: Option<&Path>) {
        let (namespace, switch) = (self.namespace(name), self.namespace(SWITCH));
        ip(&["netns", "add", &namespace]);
        // The directory is what shows that all is mounted.
        let keep = "{ [ -z \"$2\" ] || mount -t overlay -o lowerdir=\"$2\":/etc none /etc; } && mount --bind \"$0\" \"$1\" && exec sleep infinity";
        let namespace_holder = Command::new("ip")
            .args(["netns", "exec", &namespace, "sh", "-c", keep])
            .args([own, at, etc.unwrap_or(Path::new(""))])
            .stdin(Stdio::null())
            .spawn()
            .expect("a host is kept");
        let host_number = 1 + self.hosts.len() as u8;
        self.hosts.push(Host { name: name.to_owned(), namespace_holder, clock_ahead: None });
        ip(&["-n", &switch, "link", "add", "name", name, "type", "veth", "peer", "name", LINK, "netns", &namespace]);
        ip(&["-n", &switch, "link", "set", "dev", name, "master", "br0", "up"]);
        ip(&["-n", &namespace, "link", "set", "lo", "up"]);
        ip(&["-n", &namespace, "link", "set", LINK, "up"]);
        ip(&["-n", &namespace, "addr", "add", &format!("{}/24", self.v4(host_number)), "dev", LINK]);
        ip(&["-n", &namespace, "addr", "add", &format!("{}/64", self.v6(host_number)), "dev", LINK, "nodad"]);
        let deadline = Instant::now() + WAIT_MAX;
        while !self.is_mounted(name, at) {
            assert!(Instant::now() < deadline, "never: host {name} has its directory");
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Returns an IPv4 address of this network.
    #[must_use]
    pub fn v4(&self, host_number: u8) -> IpAddr {
        Ipv4Addr::new(10, 77, self.number, host_number).into()
    }

    /// Returns an IPv6 address of this network.
    #[must_use]
    pub fn v6(&self, host_number: u8) -> IpAddr {
        Ipv6Addr::new(0xfd77, u16::from(self.number), 0, 0, 0, 0, 0, u16::from(host_number)).into()
    }

    /// Returns a command that runs a program on a host, not started yet.
    #[must_use]
    pub fn command(&self, host: &str, program: &Path) -> Command {
        let mut command = system_command("nsenter");
        let Host { namespace_holder, clock_ahead, .. } = self.host(host);
        command.args(["--target", &namespace_holder.id().to_string(), "--net", "--mount", "--"]);
        command.args(clock_ahead.map(ahead).unwrap_or_default()).arg(program).stdin(Stdio::null());
        command
    }

    /// Returns a command that changes what a host has mounted.
    pub(super) fn mounts(&self, host: &str, program: &str) -> Command {
        let mut command = system_command("nsenter");
        let namespace_holder = self.host(host).namespace_holder.id().to_string();
        command.args(["--target", &namespace_holder, "--mount", "--", program]).stdin(Stdio::null());
        command
    }

    /// Returns all hosts.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.hosts.iter().map(|host| host.name.as_str())
    }

    /// Runs `work` in a host's network. What it opens stays there.
    ///
    /// # Panics
    /// If `work` does.
    pub fn within<T: Send>(&self, host: &str, work: impl FnOnce() -> T + Send) -> T {
        let namespace = self.open(host);
        let enter = || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).expect("root may enter");
            work()
        };
        std::thread::scope(|scope| scope.spawn(enter).join().expect("the work is done"))
    }

    /// Starts a thread in a host's network. What it opens stays there, and so do threads that it starts.
    ///
    /// # Panics
    /// If the host cannot be entered.
    pub fn spawn<T: Send + 'static>(&self, host: &str, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        let namespace = self.open(host);
        std::thread::spawn(move || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).expect("root may enter");
            work()
        })
    }

    /// Starts to watch which of these hosts have an address. It may move only from the last of them to the first.
    #[must_use]
    pub fn watch(&self, hosts: &[&str], address: IpAddr) -> Watch {
        Watch::start(hosts.iter().map(|host| self.open(host)).collect(), address)
    }

    /// Starts to listen for addresses that are added to a host.
    #[must_use]
    pub fn monitor(&self, host: &str) -> Monitor {
        Monitor::start(self, host)
    }

    fn open(&self, host: &str) -> File {
        File::open(Path::new("/run/netns").join(self.namespace(host))).expect("the host is there")
    }

    /// Pulls a host's cable, or puts it back.
    pub fn set_cable(&self, host: &str, plugged: bool) {
        let state = if plugged { "up" } else { "down" };
        ip(&["-n", &self.namespace(SWITCH), "link", "set", "dev", host, state]);
    }

    /// Returns whether a host has an address.
    #[must_use]
    pub fn has(&self, host: &str, address: IpAddr) -> bool {
        let output = ip(&["-n", &self.namespace(host), "-o", "addr", "show"]);
        output.lines().any(|line| line.contains(&format!(" {address}/")))
    }

    /// Adds an address to a host manually.
    pub fn add_address(&self, host: &str, address: IpAddr) {
        ip(&["-n", &self.namespace(host), "addr", "add", &with_prefix(address), "dev", LINK]);
    }

    /// Adds an address to a host manually. It expires after `seconds`, or up to a second later.
    pub fn add_expiring_address(&self, host: &str, address: IpAddr, seconds: u32) {
        let (address, seconds) = (with_prefix(address), seconds.to_string());
        let lifetime = ["valid_lft", &seconds, "preferred_lft", "0"];
        ip(&[&["-n", &self.namespace(host), "addr", "add", &address, "dev", LINK], &lifetime[..]].concat());
    }

    /// Keeps the kernel of a host from taking an address away.
    pub fn make_address_permanent(&self, host: &str, address: IpAddr) {
        let lifetime = ["valid_lft", "forever", "preferred_lft", "forever"];
        let address = with_prefix(address);
        ip(&[&["-n", &self.namespace(host), "addr", "change", &address, "dev", LINK], &lifetime[..]].concat());
    }

    /// Removes an address from a host manually.
    pub fn remove_address(&self, host: &str, address: IpAddr) {
        ip(&["-n", &self.namespace(host), "addr", "del", &with_prefix(address), "dev", LINK]);
    }

    /// Removes every address of a host but these, and those that its kernel makes up.
    pub fn keep_only(&self, host: &str, retained: &[IpAddr]) {
        let namespace = self.namespace(host);
        let output = ip(&["-n", &namespace, "-o", "addr", "show", "dev", LINK]);
        for found in
            output.lines().filter(|line| !line.contains("scope link")).filter_map(|line| line.split_whitespace().nth(3))
        {
            let is_kept = retained.iter().any(|address| found.split('/').next() == Some(&address.to_string()));
            if !is_kept {
                // Its time may be over in this moment.
                Command::new("ip")
                    .args(["-n", &namespace, "addr", "del", found, "dev", LINK])
                    .stderr(Stdio::null())
                    .status()
                    .ok();
            }
        }
    }

    /// Returns the MAC address of a host.
    ///
    /// # Panics
    /// If it has none.
    #[must_use]
    pub fn mac(&self, host: &str) -> String {
        let output = ip(&["-n", &self.namespace(host), "-o", "link", "show", LINK]);
        let (_, rest) = output.split_once("link/ether ").expect("a cable has two ends with a MAC each");
        rest[..17].to_owned()
    }

    /// Returns how many bytes a host's card received and sent so far, with the headers of each frame.
    ///
    /// # Panics
    /// If it has none.
    #[must_use]
    pub fn traffic(&self, host: &str) -> (u64, u64) {
        let table = format!("/proc/{}/net/dev", self.host(host).namespace_holder.id());
        let table = fs::read_to_string(table).expect("readable");
        let interface = table.lines().filter_map(|line| line.split_once(':')).find(|(name, _)| name.trim() == LINK);
        let counters: Vec<u64> =
            interface.expect("its card").1.split_whitespace().map(|word| word.parse().expect("a number")).collect();
        (counters[0], counters[8])
    }

    /// Returns whether something is mounted at `at`, as a host sees it.
    #[must_use]
    pub fn is_mounted(&self, host: &str, at: &Path) -> bool {
        let table = fs::read_to_string(self.mount_table(host)).unwrap_or_default();
        is_mounted(&table, at)
    }

    /// Returns the file in which a host's mount table can be read.
    #[must_use]
    pub fn mount_table(&self, host: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/mountinfo", self.host(host).namespace_holder.id()))
    }

    /// Kills everything that runs on a host, however it was started.
    ///
    /// # Panics
    /// If something cannot be killed.
    pub fn kill_all(&self, host: &str) {
        let deadline = Instant::now() + WAIT_MAX;
        let mut killed = Vec::new();
        loop {
            // A process leaves the list with its main thread, but its other threads keep its ports and locks.
            killed.retain(|pid| fs::read_dir(format!("/proc/{pid}/task")).is_ok_and(|threads| threads.count() > 1));
            let left = self.processes(host);
            if left.is_empty() && killed.is_empty() {
                return;
            }
            assert!(Instant::now() < deadline, "never: everything on {host} is dead; left are {left:?} {killed:?}");
            left.iter().for_each(|pid| signal(*pid, Signal::KILL));
            killed.extend(left);
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Returns the living processes of a host.
    #[must_use]
    pub fn processes(&self, host: &str) -> Vec<u32> {
        let namespace_holder = self.host(host).namespace_holder.id();
        let listed = ip(&["netns", "pids", &self.namespace(host)]);
        let pids = listed.lines().filter_map(|line| line.trim().parse::<u32>().ok());
        pids.filter(|pid| *pid != namespace_holder && !is_zombie(*pid)).collect()
    }

    pub(super) fn host(&self, name: &str) -> &Host {
        self.hosts.iter().find(|host| host.name == name).expect("a host of this network")
    }

    pub(super) fn host_mut(&mut self, name: &str) -> &mut Host {
        self.hosts.iter_mut().find(|host| host.name == name).expect("a host of this network")
    }

    pub(super) fn switch(&self) -> String {
        self.namespace(SWITCH)
    }

    pub(super) fn namespace(&self, name: &str) -> String {
        format!("{}-{name}", self.prefix)
    }
}

impl Default for Network {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for host in &self.hosts {
            self.kill_all(&host.name);
        }
        let mut namespaces = vec![self.namespace(SWITCH)];
        namespaces.extend(self.hosts.iter().map(|host| self.namespace(&host.name)));
        for host in &mut self.hosts {
            end_child(&mut host.namespace_holder);
        }
        for namespace in namespaces {
            Command::new("ip").args(["netns", "del", &namespace]).status().ok();
        }
    }
}

/// Returns whether a mount table has something at `at`.
#[must_use]
pub fn is_mounted(table: &str, at: &Path) -> bool {
    table.lines().any(|line| line.split(' ').nth(4).is_some_and(|point| Path::new(point) == at))
}

fn with_prefix(address: IpAddr) -> String {
    format!("{address}/{}", if address.is_ipv4() { 32 } else { 128 })
}

/// A zombie executes nothing.
fn is_zombie(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(')').is_none_or(|(_, rest)| rest.trim_start().starts_with(['Z', 'X']))
}

pub(super) fn ip(arguments: &[&str]) -> String {
    let output = Command::new("ip").args(arguments).output().expect("iproute2 is installed");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "ip {}: {stderr}", arguments.join(" "));
    String::from_utf8_lossy(&output.stdout).into_owned()
}
