//! Finds the mounts of a server's disk on this machine, regardless of origin, at any path and in any mount namespace.
//!
//! Invariant: the search opens no disk. An exclusive open, as in `release.rs`, could make another program's mount fail.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use leaseward_state::Revision;
use leaseward_state::text::{needs_escape, shell_word};
use leaseward_state::unit::{FoundMount, MountOrder, MountStatus, MountStatuses, is_multi_mount_type};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::disk::{Disk, is_absent};
use super::identity::Identities;
use super::namespaces::{
    Namespace, {self},
};
use super::writers::find_writer;
use super::{MountEntry, holders, resolve_point, table};
use crate::os::fstab::{
    is_same_disk, {self},
};
use crate::os::process::processes;

/// One agent's view of the disks of its servers.
#[derive(Debug, Default)]
pub struct MountScanner {
    identities: Identities,
    /// The devices that were not in use at the last scan.
    unused: BTreeSet<String>,
}

impl MountScanner {
    /// Returns what the cluster should know of each device. Blocks.
    ///
    /// # Errors
    /// If the mount tables cannot be read. Nothing is known then.
    pub fn scan(&mut self, orders: &BTreeMap<String, MountOrder>) -> io::Result<MountStatuses> {
        let were_unused = std::mem::take(&mut self.unused);
        let mut tables = None;
        let mut statuses = MountStatuses::new();
        let fstab = if orders.is_empty() { Vec::new() } else { fstab::read() };
        for (device, order) in orders {
            let disks = if order.is_leased { Vec::new() } else { Disk::named(device)? };
            let mut status = MountStatus::default();
            if !disks.is_empty() {
                let tables = match &mut tables {
                    Some(tables) => tables,
                    None => tables.insert(Tables::read()?),
                };
                let points = order.points.iter().map(|at| resolve_point(at)).collect();
                // A lazy unmount leaves no line in any table. The search for its users is too slow for every scan.
                let may_linger = (order.is_awaited || !were_unused.contains(device)) && !tables.any_has(&disks);
                status.mount = tables.find(&disks, &points).or_else(|| may_linger.then(|| find_user(&disks))?);
            }
            if status.mount.is_none() && !order.is_leased {
                self.unused.insert(device.clone());
                status.writer = order.check.and_then(|_| find_writer(device, &disks, order.is_awaited));
            }
            (status.checked, status.is_absent) = (order.check, order.check.is_some() && is_absent(device));

            status.is_boot_mount =
                fstab.iter().any(|entry| entry.is_mounted_at_boot() && is_same_disk(&entry.source, device));
            if order.needs_identity || status.needs_comparison() {
                // The check is answered only once the disk has been read.
                let (identity, is_fresh) = self.identities.get(device, order.check);
                status.identity = Some(identity);
                status.checked = order.check.map(|check| if is_fresh { check } else { Revision(0) });
            }
            statuses.insert(device.clone(), status.bounded());
        }
        self.identities.retain(|device| statuses.get(device).is_some_and(|status| status.identity.is_some()));
        Ok(statuses)
    }
}

/// Returns a mount of a device, preferably one that is not at one of `points`. Blocks.
pub(crate) fn find_mounted(device: &str, points: &BTreeSet<PathBuf>) -> io::Result<Option<FoundMount>> {
    Ok(Tables::read()?.find(&Disk::named(device)?, points))
}

/// The mount tables that this agent can see.
struct Tables {
    own: Vec<MountEntry>,
    /// The tables of the processes of this machine.
    local: Vec<Namespace>,
    /// The tables of other machines that share this kernel.
    foreign: Vec<Namespace>,
}

impl Tables {
    fn read() -> io::Result<Self> {
        let visible = namespaces::list()?;
        let others = other_machines()?;
        let is_foreign =
            |namespace: &Namespace| network_of(namespace.pid).is_some_and(|network| others.contains(&network));
        let (foreign, local) = visible.into_iter().partition(is_foreign);
        Ok(Self { own: table()?, local, foreign })
    }

    fn any_has(&self, disks: &[Disk]) -> bool {
        let mut entries = self.local.iter().chain(&self.foreign).flat_map(|namespace| &namespace.table);
        entries.any(|entry| disks.iter().any(|disk| disk.is_behind(entry)))
    }

    fn find(&self, disks: &[Disk], points: &BTreeSet<PathBuf>) -> Option<FoundMount> {
        let is_on_disk = |entry: &&MountEntry| {
            !is_multi_mount_type(&entry.fs_type) && disks.iter().any(|disk| disk.is_behind(entry))
        };
        let quoted_point = |entry: &MountEntry| shell_word(&entry.point.to_string_lossy(), needs_escape);

        // Other namespaces usually have copies of our own mounts, which go when those are unmounted.
        if let Some(last) = self.own.iter().rfind(is_on_disk) {
            let is_adoptable = |entry: &MountEntry| entry.is_writable && points.contains(&entry.point);
            let entry = self.own.iter().filter(is_on_disk).rfind(|entry| !is_adoptable(entry)).unwrap_or(last);
            let (place, command) = (format!("at {}", entry.point.display()), format!("umount {}", quoted_point(entry)));
            return Some(FoundMount { place, command, is_adoptable: is_adoptable(entry) });
        }
        let (pid, entry) =
            self.local.iter().find_map(|namespace| Some((namespace.pid, namespace.table.iter().rfind(is_on_disk)?)))?;
        Some(FoundMount {
            place: format!("at {} in the namespace of process {pid} ({})", entry.point.display(), holders::name(pid)),
            command: format!("nsenter --target {pid} --mount umount {}", quoted_point(entry)),
            is_adoptable: false,
        })
    }
}

fn network_of(pid: u32) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{pid}/ns/net")).ok()
}

/// Returns the network namespaces in which other agents run. Each is a machine of its own, and reports its own mounts.
fn other_machines() -> io::Result<BTreeSet<PathBuf>> {
    let own_network = fs::read_link("/proc/self/ns/net").ok();
    let is_agent = |pid: u32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split(|byte| *byte == 0).any(|argument| argument == b"agent" || argument == b"shim")
    };
    let elsewhere = processes()?.into_iter().filter_map(|pid| Some((pid, network_of(pid)?)));
    let elsewhere = elsewhere.filter(|(_, network)| own_network.as_ref() != Some(network));
    let agents = elsewhere.filter(|(pid, _)| holders::name(*pid).starts_with("leaseward") && is_agent(*pid));
    Ok(agents.map(|(_, network)| network).collect())
}

/// Returns a process that keeps a file system alive after a lazy unmount.
fn find_user(disks: &[Disk]) -> Option<FoundMount> {
    // Cached attributes suffice, and a dead file server cannot block their lookup.
    let is_on_disk = |link: &Path| {
        statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).is_ok_and(|file| {
            let number = format!("{}:{}", file.stx_dev_major, file.stx_dev_minor);
            disks.iter().any(|disk| disk.number == number)
        })
    };
    let pid = processes().ok()?.into_iter().find(|pid| {
        let dir = Path::new("/proc").join(pid.to_string());
        let open = fs::read_dir(dir.join("fd")).into_iter().flatten().flatten().map(|fd| fd.path());
        ["cwd", "root", "exe"].map(|link| dir.join(link)).into_iter().chain(open).any(|link| is_on_disk(&link))
    })?;
    let place = format!("where process {pid} ({}) still uses it after a lazy unmount", holders::name(pid));
    Some(FoundMount { place, command: format!("kill {pid}"), is_adoptable: false })
}
