//! Counts a process's TCP connections.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

/// Returns how many established IPv4 connections the process has to each port.
#[must_use]
pub fn to_ports<const N: usize>(pid: u32, ports: [u16; N]) -> [usize; N] {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).expect("the process runs");
    let mut own: BTreeSet<_> = files.flatten().filter_map(|file| fs::read_link(file.path()).ok()).collect();
    let (ports, mut counts) = (ports.map(|port| format!(":{port:04X}")), [0; N]);
    for line in fs::read_to_string(format!("/proc/{pid}/net/tcp")).expect("the socket table").lines() {
        if let [_, _, remote, "01", _, _, _, _, _, inode, ..] = line.split_whitespace().collect::<Vec<_>>()[..]
            && let Some(port) = ports.iter().position(|port| remote.ends_with(port))
            && own.remove(&PathBuf::from(format!("socket:[{inode}]")))
        {
            counts[port] += 1;
        }
    }
    counts
}
