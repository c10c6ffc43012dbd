//! Tells from a spec what outlives a server's processes.
//!
//! Invariant: elapsed time proves only what the kernel timer ends. That timer kills processes, so anything else that a
//! server holds needs a proof, whatever the spec's `grace` says.

use std::fmt;

use super::delegation::{delegate, starting_delegate};
use super::{FenceCapability, FenceLevel, Hook, HookStep, Mount, ServerKind, ServerSpec};
use crate::rules::SafetyRule;
use crate::text::redact::without_credentials;
use crate::unit::mounts::is_multi_mount_type;

/// The file name of the shipped hook that runs an OCF resource agent.
const OCF_HOOK: &str = "ocf";

/// A part of a server that stays on a machine when the server's processes are killed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Survivor {
    /// Work that a command hands to a service manager or a container daemon. The agent cannot see it, so the agent
    /// does not let a watchdog end it.
    Delegated {
        /// The key of the spec that has the command.
        key: &'static str,
        /// The program that takes the work.
        program: &'static str,
    },
    /// A file system on this device.
    Disk(String),
    /// A file system of which only the `mount` hook knows.
    UnlistedMount,
    /// The resource of this OCF agent.
    Resource(String),
    /// Whatever the fence hook cuts off.
    Guarded,
}

impl fmt::Display for Survivor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Delegated { key, program } => write!(f, "the work that `{key}` hands to {program}"),
            Self::Disk(device) => write!(f, "the mount of {}", without_credentials(device)),
            Self::UnlistedMount => f.write_str("the mount of its `mount` hook"),
            Self::Resource(agent) => write!(f, "the OCF resource {agent}"),
            Self::Guarded => f.write_str("what its fence hook guards"),
        }
    }
}

impl ServerSpec {
    /// Returns what outlives the server's processes. Of several, it returns the one that is hardest to end.
    #[must_use]
    pub fn survivor(&self) -> Option<Survivor> {
        let hook = |step| self.hooks.get(&step).map_or(&[][..], |hook| &hook.command);
        let delegates = [
            ("command", delegate(&self.command)),
            ("stop", delegate(&self.stop_command)),
            ("hooks.pre_start", starting_delegate(hook(HookStep::PreStart))),
            ("hooks.post_start", starting_delegate(hook(HookStep::PostStart))),
        ];
        if let Some((key, program)) = delegates.into_iter().find_map(|(key, program)| Some((key, program?))) {
            return Some(Survivor::Delegated { key, program });
        }

        if let Some(mount) = self.mounts.iter().find(|mount| needs_proof(mount)) {
            return Some(Survivor::Disk(mount.device.clone()));
        }
        if let ServerKind::Ocf(resource) = &self.kind {
            return Some(Survivor::Resource(resource.agent.clone()));
        }
        if let Some(agent) = self.hooks.values().find_map(ocf_agent) {
            return Some(Survivor::Resource(agent.clone()));
        }
        if self.mounts.is_empty() && self.hooks.contains_key(&HookStep::Mount) {
            return Some(Survivor::UnlistedMount);
        }
        self.hooks.contains_key(&HookStep::Fence).then_some(Survivor::Guarded)
    }

    /// Returns how long the leader waits for an instance that ran under `earned` when it has no proof of death, in
    /// milliseconds. `None` means that only a proof allows the failover.
    #[must_use]
    pub fn effective_grace_ms(&self, earned: FenceCapability) -> Option<u64> {
        match self.survivor() {
            None => self.grace_ms.or(earned.grace_ms(self.requires_fence)),
            Some(_) if SafetyRule::ProofOnly.is_disabled() => self.grace_ms.or_else(|| {
                let is_guarded_disk = !self.mounts.is_empty() && self.hooks.contains_key(&HookStep::Fence);
                if is_guarded_disk { self.watchdog_grace_ms(earned) } else { earned.grace_ms(self.requires_fence) }
            }),
            Some(Survivor::Delegated { .. }) => None,
            Some(_) => self.watchdog_grace_ms(earned),
        }
    }

    /// Returns the time after which a watchdog has reset the machine, if one covers the instance. `grace` can only
    /// lengthen that wait.
    pub(crate) fn watchdog_grace_ms(&self, earned: FenceCapability) -> Option<u64> {
        let reset_ms = earned.grace_ms(self.requires_fence.max(FenceLevel::F4))?;
        Some(reset_ms.max(self.grace_ms.unwrap_or(0)))
    }
}

/// Returns whether a second mount elsewhere could damage a file system. One of an unknown type counts.
fn needs_proof(mount: &Mount) -> bool {
    let Mount { device, fs_type, options, .. } = mount;
    let options = || options.iter().flat_map(|list| list.split(','));
    let is_bind = options().any(|option| matches!(option, "bind" | "rbind"));
    let is_read_only = options().rfind(|option| matches!(*option, "ro" | "rw")) == Some("ro");
    let is_shareable = match fs_type.as_str() {
        "" | "auto" => device.starts_with("//") || !device.starts_with('/') && device.contains(":/"),
        // FUSE serves network file systems, but also disks.
        _ if fs_type.starts_with("fuse") && device.starts_with("/dev/") => false,
        _ => is_multi_mount_type(fs_type),
    };
    !(is_bind || is_read_only || is_shareable)
}

fn ocf_agent(hook: &Hook) -> Option<&String> {
    let [program, agent, ..] = hook.command.as_slice() else { return None };
    (program.rsplit('/').next() == Some(OCF_HOOK)).then_some(agent)
}

#[cfg(test)]
mod tests {
    use super::*;

    const WATCHDOG: FenceCapability = FenceCapability { level: FenceLevel::F4, watchdog_ms: Some(20_000) };
    const TIMER: FenceCapability = FenceCapability { level: FenceLevel::F2, watchdog_ms: None };

    fn mounting(device: &str, fs_type: &str, options: &str) -> ServerSpec {
        let mount =
            Mount { device: device.into(), at: "/a".into(), fs_type: fs_type.into(), options: vec![options.into()] };
        ServerSpec { mounts: vec![mount], ..ServerSpec::new(["db"]) }
    }

    fn hooked(step: HookStep, line: &str) -> ServerSpec {
        let hook = Hook::new(line.split(' ').map(str::to_owned).collect(), 1);
        ServerSpec { hooks: [(step, hook)].into(), ..ServerSpec::new(["db"]) }
    }

    #[test]
    fn grace_counts_only_for_mounts_that_two_machines_may_have() {
        for (device, fs_type, options, has_grace) in [
            ("/dev/mapper/db", "xfs", "", false),
            ("//dev/sdb1", "ext4", "", false),
            ("UUID=1", "auto", "", false),
            ("/srv/db.img", "ext4", "loop", false),
            ("tank/db", "zfs", "", false),
            ("/dev/sdb1", "fuse.ext4", "", false),
            ("/dev/sdb1", "ext4", "ro,rw", false),
            ("/dev/sdb1", "ext4", "ro", true),
            ("/dev/sdb1", "gfs2", "", true),
            ("nas:/export", "nfs4", "", true),
            ("nas:/export", "auto", "", true),
            ("//nas/share", "cifs", "", true),
            ("/srv/a", "none", "bind", true),
        ] {
            let spec = ServerSpec { grace_ms: Some(30_000), ..mounting(device, fs_type, options) };
            assert_eq!(spec.effective_grace_ms(TIMER), has_grace.then_some(30_000), "{device} {fs_type} {options}");
        }
    }

    #[test]
    fn only_a_watchdog_gives_a_survivor_a_grace_period_which_grace_cannot_shorten() {
        for spec in [
            mounting("/dev/sdb1", "ext4", ""),
            hooked(HookStep::Fence, "/fence"),
            hooked(HookStep::Mount, "/attach"),
            hooked(HookStep::PreStart, "/etc/leaseward/hooks/ocf heartbeat:LVM-activate"),
        ] {
            for (grace_ms, expected) in [(None, 21_000), (Some(1), 21_000), (Some(60_000), 60_000)] {
                let spec = ServerSpec { grace_ms, ..spec.clone() };
                assert_eq!((spec.effective_grace_ms(TIMER), spec.effective_grace_ms(WATCHDOG)), (None, Some(expected)));
            }
        }
    }

    #[test]
    fn no_watchdog_ends_delegated_work() {
        for spec in [ServerSpec::new(["docker", "run", "db"]), hooked(HookStep::PreStart, "/bin/systemctl start db")] {
            assert_eq!(spec.effective_grace_ms(WATCHDOG), None);
        }
        assert_eq!(hooked(HookStep::PostStart, "/bin/systemctl reload haproxy").effective_grace_ms(TIMER), Some(100));
    }
}
