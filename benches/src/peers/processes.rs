//! The processes of a peer's cluster and their temporary directory. Dropping them kills and removes everything.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use leaseward_tests::{free_port, print_logs_of};
use tempfile::TempDir;

use super::system::NODES;

pub(super) struct Processes {
    nodes: Vec<(Child, Command)>,
    dir: TempDir,
}

impl Processes {
    /// Starts each node with the command made from its index and its data directory.
    pub(super) fn start(command: impl Fn(usize, &Path) -> io::Result<Command>) -> io::Result<Self> {
        let mut processes = Self { nodes: Vec::new(), dir: tempfile::tempdir()? };
        let logs = processes.dir.path().join("log");
        fs::create_dir(&logs)?;
        for node in 0..NODES {
            let data = processes.dir.path().join(format!("n{node}"));
            fs::create_dir(&data)?;
            let log = File::create(logs.join(format!("n{node}.log")))?;
            let mut command = command(node, &data)?;
            // Both peers read settings from the environment, which could turn off fsync.
            command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
            processes.nodes.push((command.spawn()?, command));
        }
        Ok(processes)
    }

    pub(super) fn kill(&mut self, node: usize) {
        let (child, _) = &mut self.nodes[node];
        child.kill().ok();
        child.wait().ok();
    }

    pub(super) fn restart(&mut self, node: usize) -> io::Result<()> {
        let (child, command) = &mut self.nodes[node];
        *child = command.spawn()?;
        Ok(())
    }

    pub(super) fn print_logs(&self) {
        print_logs_of(&self.dir.path().join("log"));
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for node in 0..self.nodes.len() {
            self.kill(node);
        }
    }
}

/// Returns a free loopback address for each node.
pub(super) fn addresses() -> [SocketAddr; NODES] {
    std::array::from_fn(|_| (Ipv4Addr::LOCALHOST, free_port()).into())
}
