//! The network of one test: machines and clients in separate namespaces on one bridge.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::process::{Child, ChildStdin, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_machine::BootInstant;
use leaseward_test_support::system_command;
use nix::sched::{CloneFlags, setns};
use rustix::process::{Pid, Signal, kill_process};

use super::support::{WAIT_MAX, wait_for};

/// Every machine's own interface.
pub(crate) const LINK: &str = "eth0";

/// Namespaces with a bridge between them, removed when dropped, whatever happened.
pub(crate) struct Net {
    name: String,
    namespaces: Vec<String>,
}

impl Net {
    /// Makes the machines `a` (10.9.0.1, fd09::1), `b` (…2) and `c` (…3) and a bridge between them.
    pub(crate) fn new() -> Self {
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        let name = format!("lw{}-{}", std::process::id(), NEXT_ID.fetch_add(1, Ordering::Relaxed));
        let mut net = Self { name, namespaces: Vec::new() };
        let hub = net.add("hub");
        ip(&["-n", &hub, "link", "add", "br0", "type", "bridge", "mcast_snooping", "0"]);
        ip(&["-n", &hub, "link", "set", "br0", "up"]);
        for (machine, number) in [("a", 1), ("b", 2), ("c", 3)] {
            let namespace = net.add(machine);
            ip(&[
                "-n", &hub, "link", "add", "name", machine, "type", "veth", "peer", "name", LINK, "netns", &namespace,
            ]);
            ip(&["-n", &hub, "link", "set", "dev", machine, "master", "br0", "up"]);
            ip(&["-n", &namespace, "link", "set", "lo", "up"]);
            ip(&["-n", &namespace, "link", "set", LINK, "up"]);
            ip(&["-n", &namespace, "addr", "add", &format!("10.9.0.{number}/24"), "dev", LINK]);
            ip(&["-n", &namespace, "addr", "add", &format!("fd09::{number}/64"), "dev", LINK, "nodad"]);
        }
        net
    }

    fn add(&mut self, machine: &str) -> String {
        let namespace = self.namespace(machine);
        ip(&["netns", "add", &namespace]);
        self.namespaces.push(namespace.clone());
        namespace
    }

    pub(crate) fn namespace(&self, machine: &str) -> String {
        format!("{}-{machine}", self.name)
    }

    /// Changes a machine's addresses by hand.
    pub(crate) fn ip(&self, machine: &str, arguments: &[&str]) -> String {
        ip(&[&["-n", &self.namespace(machine)], arguments].concat())
    }

    /// Runs a command on a machine.
    pub(crate) fn run(&self, machine: &str, command: &[&str]) {
        ip(&[&["netns", "exec", &self.namespace(machine)], command].concat());
    }

    /// Disconnects a machine. It keeps its addresses, just as one without power stays in its neighbours' caches.
    pub(crate) fn power_off(&self, machine: &str) {
        self.ip("hub", &["link", "set", "dev", machine, "down"]);
    }

    /// Returns a machine's line about an address: its prefix and its interface.
    pub(crate) fn address_line(&self, machine: &str, address: &str) -> Option<String> {
        let output = self.ip(machine, &["-o", "addr", "show"]);
        output.lines().find(|line| line.contains(&format!(" {address}/"))).map(str::to_owned)
    }

    /// Returns for how many seconds a machine still has an address.
    pub(crate) fn lifetime(&self, machine: &str, address: &str) -> u32 {
        let output = self.address_line(machine, address).unwrap();
        output.split_once(" valid_lft ").unwrap().1.split_once("sec").unwrap().0.parse().unwrap()
    }

    pub(crate) fn mac(&self, machine: &str) -> String {
        let output = self.ip(machine, &["-o", "link", "show", LINK]);
        output.split_once("link/ether ").unwrap().1[..17].to_owned()
    }

    /// Starts a lab process on a machine.
    pub(crate) fn spawn_lab(&self, machine: &str, arguments: &[&str]) -> LabProcess {
        let lab = env!("CARGO_BIN_EXE_leaseward-machine-lab");
        let mut command = system_command("ip");
        command.args(["netns", "exec", &self.namespace(machine), lab]).args(arguments);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (line_tx, lines) = channel();
        let output = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| line_tx.send(line)));
        LabProcess { input: child.stdin.take().unwrap(), child, lines }
    }

    /// Starts an echo on a machine. Returns when it listens.
    pub(crate) fn echo(&self, machine: &str, address: &str) -> LabProcess {
        let lab_process = self.spawn_lab(machine, &["echo", address, "7"]);
        assert_eq!(lab_process.read_line(), "ready");
        lab_process
    }

    /// Starts a client on machine `c` that sends to an echo server every two milliseconds.
    pub(crate) fn client(&self, address: &str) -> Client {
        let to = SocketAddr::new(address.parse().unwrap(), 7);
        let any: IpAddr = if to.is_ipv4() { [0, 0, 0, 0].into() } else { [0; 16].into() };
        let socket = self.within("c", || UdpSocket::bind((any, 0)).unwrap());
        Client::start(socket, to)
    }

    /// Runs `work` in a machine's network. What it opens stays there.
    pub(crate) fn within<T: Send>(&self, machine: &str, work: impl FnOnce() -> T + Send) -> T {
        let namespace = File::open(format!("/run/netns/{}", self.namespace(machine))).unwrap();
        let enter = || {
            setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        };
        std::thread::scope(|scope| scope.spawn(enter).join().unwrap())
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        for namespace in &self.namespaces {
            let _ = system_command("ip").args(["netns", "del", namespace]).status();
        }
    }
}

fn ip(arguments: &[&str]) -> String {
    let output = system_command("ip").args(arguments).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "ip {}: {stderr}", arguments.join(" "));
    String::from_utf8(output.stdout).unwrap()
}

/// A lab process, killed when dropped.
pub(crate) struct LabProcess {
    child: Child,
    input: ChildStdin,
    lines: Receiver<String>,
}

impl LabProcess {
    /// Sends a command, and returns the response.
    pub(crate) fn request(&mut self, command: &str) -> String {
        writeln!(self.input, "{command}").unwrap();
        self.read_line()
    }

    /// Sends a command that must succeed. Returns the rest of the response.
    pub(crate) fn request_ok(&mut self, command: &str) -> String {
        let response = self.request(command);
        response.strip_prefix("ok").unwrap_or_else(|| panic!("{command}: {response}")).trim().to_owned()
    }

    pub(crate) fn read_line(&self) -> String {
        self.lines.recv_timeout(WAIT_MAX).expect("a response in time")
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }
}

impl Drop for LabProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The times at which a client got responses from an echo server.
pub(crate) struct Client {
    responses: Arc<Mutex<Vec<BootInstant>>>,
    should_stop: Arc<AtomicBool>,
}

impl Client {
    fn start(socket: UdpSocket, to: SocketAddr) -> Self {
        let client = Self { responses: Arc::default(), should_stop: Arc::default() };
        let (responses, should_stop) = (Arc::clone(&client.responses), Arc::clone(&client.should_stop));
        socket.set_read_timeout(Some(Duration::from_millis(2))).unwrap();
        std::thread::spawn(move || {
            let mut bytes = [0; 64];
            while !should_stop.load(Ordering::Relaxed) {
                let sent_at = BootInstant::now().0.to_le_bytes();
                let _ = socket.send_to(&sent_at, to);
                while socket.recv(&mut bytes).is_ok() {
                    responses.lock().unwrap().push(BootInstant::now());
                    // The next request is due in two milliseconds, not at once.
                    if bytes[..8] == sent_at {
                        std::thread::sleep(Duration::from_millis(2));
                        break;
                    }
                }
            }
        });
        client
    }

    /// Returns the time of the first response after `start`.
    pub(crate) fn first_response_since(&self, start: BootInstant) -> Option<BootInstant> {
        self.responses.lock().unwrap().iter().copied().find(|at| *at > start)
    }

    pub(crate) fn wait_for_response(&self, since: BootInstant) -> BootInstant {
        wait_for("a response", WAIT_MAX, || self.first_response_since(since))
    }

    pub(crate) fn last_before(&self, end: BootInstant) -> BootInstant {
        self.responses.lock().unwrap().iter().copied().rfind(|at| *at < end).unwrap()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
    }
}
