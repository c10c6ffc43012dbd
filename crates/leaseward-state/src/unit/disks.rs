//! The exclusive disks that a spec names, and what specs alone show about who shares one.
//!
//! Invariant: two names are the same here only if they lead to one device on any machine. Links are for the agents.

use imbl::{OrdMap, OrdSet};

use super::mounts::is_exclusive_disk;
use crate::name::ServerName;
use crate::server::{HookStep, Mount, OcfResource, ServerKind, ServerSpec};

/// The OCF agent that mounts a file system.
const FILESYSTEM_AGENT: &str = ":Filesystem";

impl ServerSpec {
    /// Returns the mounts of exclusive disks: those in `mounts`, and that of an OCF `Filesystem` resource.
    #[must_use]
    pub fn disks(&self) -> Vec<Mount> {
        self.mounts.iter().cloned().chain(self.ocf_mount()).filter(is_exclusive_disk).collect()
    }

    /// Returns whether the server mounts any file system, in any way.
    #[must_use]
    pub fn has_mounts(&self) -> bool {
        !self.mounts.is_empty() || self.hooks.contains_key(&HookStep::Unmount) || self.ocf_mount().is_some()
    }

    /// Returns whether the server's teardown can deactivate storage that another server has mounted.
    #[must_use]
    pub fn may_be_volume(&self) -> bool {
        self.hooks.contains_key(&HookStep::PostStop) || matches!(self.kind, ServerKind::Ocf(_))
    }

    /// Returns a device of this spec that the other one names too, in any spelling.
    #[must_use]
    pub fn shared_device(&self, other: &Self) -> Option<String> {
        let theirs = other.disks();
        let is_shared = |device: &String| theirs.iter().any(|it| canonical(&it.device) == canonical(device));
        self.disks().into_iter().map(|mount| mount.device).find(is_shared)
    }

    fn ocf_mount(&self) -> Option<Mount> {
        let ServerKind::Ocf(OcfResource { agent, params, .. }) = &self.kind else { return None };
        let param = |name: &str| params.get(name).map_or_else(String::new, |value| value.trim().to_owned());

        // The agent passes the device to `mount`, so it can be an option.
        let device = param("device");
        let device = match device.split_at_checked(2) {
            Some(("-U", uuid)) => format!("UUID={}", uuid.trim()),
            Some(("-L", label)) => format!("LABEL={}", label.trim()),
            _ => device,
        };
        let mount = Mount { device, at: param("directory"), fs_type: param("fstype"), options: vec![param("options")] };
        (agent.ends_with(FILESYSTEM_AGENT) && !self.is_misspelled(FILESYSTEM_AGENT)).then_some(mount)
    }
}

/// Returns one spelling for the names of a device that udev, LVM and the rules of paths make equal.
pub(super) fn canonical(device: &str) -> String {
    let path = match device.split_once('=').filter(|_| !device.starts_with('/')) {
        Some((tag, value)) => format!("/dev/disk/by-{}/{}", tag.to_ascii_lowercase(), value.trim_matches(['"', '\''])),
        None => device.to_owned(),
    };
    let mut parts = Vec::new();
    for part in path.split('/').filter(|part| !matches!(*part, "" | ".")) {
        match part {
            ".." => drop(parts.pop()),
            _ => parts.push(part),
        }
    }

    match parts[..] {
        ["dev", "disk", kind @ ("by-uuid" | "by-partuuid"), id] => {
            format!("/dev/disk/{kind}/{}", id.to_ascii_lowercase())
        }
        ["dev", "disk", "by-id", id] if id.starts_with("dm-name-") => id.replacen("dm-name-", "/dev/mapper/", 1),
        ["dev", group, volume] if group != "mapper" => {
            format!("/dev/mapper/{}-{}", group.replace('-', "--"), volume.replace('-', "--"))
        }
        _ => format!("/{}", parts.join("/")),
    }
}

/// Returns whether a canonical name means the same disk on every machine. A UUID or a label is copied with its disk.
pub(super) fn is_global(canonical: &str) -> bool {
    let id = canonical.strip_prefix("/dev/disk/by-id/").unwrap_or_default();
    ["wwn-", "scsi-3", "dm-uuid-mpath-3", "nvme-eui."].iter().any(|form| id.starts_with(form))
}

/// Returns whether anti-affinity keeps two servers from sharing a machine, so that each may have its machine's own disk.
pub(super) fn are_apart((name, spec): (&ServerName, &ServerSpec), other: (&ServerName, &ServerSpec)) -> bool {
    spec.apart_from.contains(other.0) || other.1.apart_from.contains(name)
}

/// An index of the specs that operators have defined, so that planning compares few of them.
#[derive(Debug, Clone, Default)]
pub(super) struct DiskIndex {
    /// The exclusive devices of each server that has any.
    pub(super) devices: OrdMap<ServerName, OrdSet<String>>,
    /// The servers that name each device, by its canonical name.
    users: OrdMap<String, OrdSet<ServerName>>,
}

impl DiskIndex {
    pub(super) fn set(&mut self, name: &ServerName, disks: Vec<Mount>) {
        for old in self.devices.remove(name).into_iter().flatten().map(|device| canonical(&device)) {
            let rest = self.users.remove(&old).unwrap_or_default().without(name);
            self.users.extend((!rest.is_empty()).then_some((old, rest)));
        }
        for Mount { device, .. } in disks {
            self.users.entry(canonical(&device)).or_default().insert(name.clone());
            self.devices.entry(name.clone()).or_default().insert(device);
        }
    }

    /// Returns the other servers that name a device of this one.
    pub(super) fn namesakes(&self, name: &ServerName) -> Vec<&ServerName> {
        let devices = self.devices.get(name).into_iter().flatten();
        let users = devices.filter_map(|device| self.users.get(&canonical(device))).flatten();
        users.filter(|other| *other != name).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_device_have_one_canonical_name() {
        let devices = [
            &["/dev/sdb1", "//dev//sdb1/", "/dev/./mapper/../sdb1"][..],
            &["/dev/sdb"],
            &["/dev/my-vg/db", "/dev/mapper/my--vg-db", "/dev/disk/by-id/dm-name-my--vg-db"],
            &["/dev/my/vg-db"],
            &["UUID=AB-1", "UUID=\"ab-1\"", "/dev/disk/by-uuid/ab-1"],
            &["LABEL=db", "/dev/disk/by-label/db"],
            &["LABEL=DB"],
            &["PARTLABEL=db"],
        ];
        let names = || devices.iter().enumerate().flat_map(|(i, names)| names.iter().map(move |name| (i, name)));
        for ((i, first), (j, second)) in names().flat_map(|first| names().map(move |second| (first, second))) {
            assert_eq!(canonical(first) == canonical(second), i == j, "{first} and {second}");
        }
    }
}
