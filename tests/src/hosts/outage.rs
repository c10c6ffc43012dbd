//! Restarting and pausing hosts, and timestamped requests to them.
//!
//! After a power cycle, a host retains only what is on its disk.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

use leaseward_test_support::tolerated::{TTL_LONG, TTL_MIN};
use rustix::process::Signal;
use serde_json::Value;

use super::{API_PORT, CLIENT, Hosts, REQUEST_TIMEOUT};
use crate::signal;
use crate::stamps::boot_ns;

/// How a cluster is timed.
#[derive(Debug, Clone)]
pub struct Timing {
    /// `default`, `fast` or `wan`.
    pub profile: &'static str,
    /// Time to live of the machines' sessions.
    pub ttl: String,
}

impl Default for Timing {
    /// A TTL that a busy machine does not miss.
    fn default() -> Self {
        Self { profile: "default", ttl: format!("{TTL_LONG:?}") }
    }
}

impl Timing {
    /// Returns the shortest times for which the tolerated faults hold on Raft. Only `timed` tests may use them.
    #[must_use]
    pub fn short() -> Self {
        Self { ttl: format!("{TTL_MIN:?}"), ..Self::default() }
    }
}

/// A response from a host, with the time of the request.
#[derive(Debug, Clone)]
pub struct TimedResponse {
    /// When the request was sent, in nanoseconds of the boot clock. The response was true then or later.
    pub sent_at: u64,
    /// The response's body.
    pub body: Value,
}

/// Returns why the node of this name in a list is out of service. A node that it replaced has the same name until that
/// is removed.
#[must_use]
pub fn quarantined(nodes: &Value, name: &str) -> Option<String> {
    let named = nodes["items"].as_array()?.iter().filter(|node| node["name"] == name);
    // A node that is slow to open its data directory reports that in the same field, and joins by itself.
    named.filter_map(|node| node["quarantined"].as_str()).find(|reason| !reason.contains("LW0632")).map(str::to_owned)
}

impl Hosts {
    /// Restores a host's power, and starts its agent with a new boot ID.
    ///
    /// # Panics
    /// If it cannot be given an id.
    pub fn power_on(&mut self, host: usize) {
        let id = self.dir.path().join(format!("{}.boot-id", self.names[host]));
        let is_first = !id.exists();
        // Any that it never had: the kernel makes one up at each reading.
        fs::copy("/proc/sys/kernel/random/uuid", &id).expect("an id of a boot");
        if is_first {
            let mut mount = self.network.mounts(self.names[host], "mount");
            let status = mount.arg("--bind").arg(&id).arg("/proc/sys/kernel/random/boot_id").status();
            assert!(status.is_ok_and(|status| status.success()), "{mount:?}");
        }
        // This directory is volatile, like `/run`.
        fs::remove_dir_all(self.dir.path().join(self.names[host]).join("run")).ok();
        let host_number = 1 + host as u8;
        let own = [self.network.v4(host_number), self.network.v6(host_number)];
        self.network.keep_only(self.names[host], &own);
        self.plug_in(host);
        self.start_agent(host);
    }

    /// Cuts the power of a host whose disk ignores syncs ([`super::disk::Disk::ignore_syncs`]). Everything written
    /// since then is lost.
    ///
    /// # Panics
    /// If its disk cannot be mounted again.
    pub fn power_off_and_roll_back(&mut self, host: usize) {
        self.power_off(host);
        self.roll_back(host);
    }

    /// Takes the power from a host whose disk is honest: what was not synced is gone, but for some pages that a seed
    /// chooses. A disk of memory keeps everything.
    ///
    /// # Panics
    /// As [`Hosts::power_off_and_roll_back`].
    pub fn power_cut(&mut self, host: usize, seed: u64) {
        self.power_off(host);
        if self.disks.get_mut(host).is_some_and(|disk| disk.lose_power(seed)) {
            self.roll_back(host);
        }
    }

    fn roll_back(&mut self, host: usize) {
        let (own, at) = (self.dir.path().join(self.names[host]), self.own_dir());
        // Each host inherited the mounts that preceded it, and each such copy keeps the disk in use.
        let run_quietly = |command: &mut Command| _ = command.stderr(Stdio::null()).status();
        for name in self.network.names() {
            run_quietly(self.network.mounts(name, "umount").arg(&own));
        }
        run_quietly(self.network.mounts(self.names[host], "umount").arg(&at));
        let device = self.disks[host].roll_back();
        let mut mount = self.network.mounts(self.names[host], "mount");
        assert!(mount.arg(device).arg(&at).status().is_ok_and(|status| status.success()), "{mount:?}");
    }

    /// Replaces a host's quarantined node, as [LW0603](../docs/errors/LW0603.md) tells an operator: its data directory
    /// and its config sets are moved aside, and it joins under a new ID. Everything on the host must be dead.
    ///
    /// # Panics
    /// If its data cannot be moved.
    pub fn replace(&mut self, host: usize) {
        let own = self.dir.path().join(self.names[host]);
        move_aside(&own, "data");
        move_aside(&own, "sets");
        fs::write(self.settings(host), self.settings_text(host, true)).expect("the settings are written");
        self.power_on(host);
    }

    /// Returns why a host's node is out of service, as the others report it.
    #[must_use]
    pub fn quarantined(&self, host: usize) -> Option<String> {
        let others = (0..self.names.len()).filter(|other| *other != host && self.is_reachable[*other]);
        others
            .filter_map(|other| self.get_from(other, "/v1/nodes"))
            .find_map(|response| quarantined(&response.body, self.names[host]))
    }

    /// Stops the agent of a host with SIGTERM, and sets the TTL of its next start.
    pub(crate) async fn stop_agent(&mut self, host: usize, next_ttl: std::time::Duration) {
        self.signal_agent(host, Signal::TERM);
        let deadline = tokio::time::Instant::now() + crate::WAIT_MAX;
        while self.is_agent_alive(host) {
            assert!(tokio::time::Instant::now() < deadline, "the agent of {} does not stop", self.names[host]);
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
        let (old, new) =
            (format!("lease_ttl = \"{}\"", self.timing.ttl), format!("lease_ttl = \"{}ms\"", next_ttl.as_millis()));
        std::fs::write(self.settings(host), self.settings_text(host, false).replace(&old, &new)).expect("written");
    }

    /// Returns the exit status of a host's agent, if it exited by itself.
    pub fn agent_exit_status(&mut self, host: usize) -> Option<ExitStatus> {
        self.agents[host].as_mut()?.try_wait().ok().flatten()
    }

    /// Sends a signal to the agent of a host, and to nothing else.
    ///
    /// # Panics
    /// If it has none.
    pub fn signal_agent(&self, host: usize, sig: Signal) {
        signal(self.agents[host].as_ref().expect("its agent runs").id(), sig);
    }

    /// Returns the process IDs of a host's live shims. A shim is normally identified by its start time, which differs
    /// on a host with its own boot clock. So it is enough here that the process is on that host.
    #[must_use]
    pub fn shims(&self, host: usize) -> Vec<u32> {
        let pids = self.network.processes(self.names[host]);
        let files = fs::read_dir(self.dir.path().join(self.names[host]).join("run")).into_iter().flatten().flatten();
        let live =
            files.map(|file| file.path()).filter(|path| path.extension().is_some_and(|extension| extension == "live"));
        let shim = |path: &Path| {
            let live: Value = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
            u32::try_from(live["shim"]["pid"].as_u64()?).ok().filter(|pid| pids.contains(pid))
        };
        live.filter_map(|path| shim(&path)).collect()
    }

    /// Sends a GET request to the API of one host, from the client host.
    #[must_use]
    pub fn get_from(&self, host: usize, path: &str) -> Option<TimedResponse> {
        let to = SocketAddr::new(self.network.v4(1 + host as u8), API_PORT);
        self.network.within(CLIENT, || {
            let mut stream = TcpStream::connect_timeout(&to, REQUEST_TIMEOUT).ok()?;
            stream.set_read_timeout(Some(REQUEST_TIMEOUT)).ok()?;
            let sent_at = boot_ns();
            write!(stream, "GET {path} HTTP/1.0\r\nHost: {to}\r\n\r\n").ok()?;
            let mut text = String::new();
            stream.read_to_string(&mut text).ok()?;
            let (head, body) = text.split_once("\r\n\r\n")?;
            let is_ok = head.split(' ').nth(1) == Some("200");
            is_ok.then(|| serde_json::from_str(body).ok())?.map(|body| TimedResponse { sent_at, body })
        })
    }
}

/// Gives a directory of a host another name, if it is there. It keeps that name if the power goes next.
pub(super) fn move_aside(own: &Path, name: &str) {
    let mut new_path = (0..).map(|i| own.join(format!("{name}-{i}")));
    let new_path = new_path.find(|path| !path.exists()).expect("some number is free");
    match fs::rename(own.join(name), new_path) {
        Err(error) if error.kind() != ErrorKind::NotFound => panic!("{name} cannot be put aside: {error}"),
        _ => sync_dir(own),
    }
}

/// Has a disk keep which files a directory has.
pub(super) fn sync_dir(path: &Path) {
    fs::File::open(path).and_then(|dir| dir.sync_all()).expect("the disk keeps it");
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn quarantined_node_is_found_although_its_predecessor_is_listed() {
        let nodes = json!({ "items": [
            { "id": 1, "name": "h1", "quarantined": null },
            { "id": 2, "name": "h2", "quarantined": "it is opening its data directory (LW0632)" },
            { "id": 4, "name": "h4", "quarantined": null },
            { "id": 739, "name": "h4", "quarantined": "LW0603: its log ends at 1307" },
        ]});
        assert_eq!(quarantined(&nodes, "h4").as_deref(), Some("LW0603: its log ends at 1307"));
        assert_eq!([quarantined(&nodes, "h1"), quarantined(&nodes, "h2")], [None, None]);
    }
}
