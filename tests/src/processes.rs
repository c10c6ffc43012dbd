//! The processes of another system's cluster, such as etcd's.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::print_logs_of;

/// Processes and their temporary directory. Dropping them kills and removes everything.
#[derive(Debug)]
pub struct Processes {
    nodes: Vec<(Child, Command)>,
    dir: TempDir,
}

impl Processes {
    /// Starts each node with the command made from its index and its data directory.
    pub fn start(nodes: usize, command: impl Fn(usize, &Path) -> io::Result<Command>) -> io::Result<Self> {
        let mut processes = Self { nodes: Vec::new(), dir: tempfile::tempdir()? };
        let logs = processes.dir.path().join("log");
        fs::create_dir(&logs)?;
        for node in 0..nodes {
            let data = processes.dir.path().join(format!("n{node}"));
            fs::create_dir(&data)?;
            let log = File::create(logs.join(format!("n{node}.log")))?;
            let mut command = command(node, &data)?;
            // etcd and ZooKeeper read settings from the environment, which could turn off fsync.
            command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
            processes.nodes.push((command.spawn()?, command));
        }
        Ok(processes)
    }

    /// Returns the process ID of a node.
    #[must_use]
    pub fn pid(&self, node: usize) -> u32 {
        self.nodes[node].0.id()
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill(&mut self, node: usize) {
        let (child, _) = &mut self.nodes[node];
        child.kill().ok();
        child.wait().ok();
    }

    /// Starts a killed node again, with its data.
    pub fn restart(&mut self, node: usize) -> io::Result<()> {
        let (child, command) = &mut self.nodes[node];
        *child = command.spawn()?;
        Ok(())
    }

    /// Prints the end of each log.
    pub fn print_logs(&self) {
        print_logs_of(&self.dir.path().join("log"));
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for node in 0..self.nodes.len() {
            self.kill(node);
        }
        if std::thread::panicking() {
            self.print_logs();
        }
    }
}
