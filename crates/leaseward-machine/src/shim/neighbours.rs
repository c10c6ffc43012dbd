//! Finds the other servers of this machine that need a server's storage, from the records of their resources.
//!
//! The cluster orders its stops, but a lost lease, a crash or the agent's shutdown ends servers in any order.
//!
//! Invariant: a record that cannot be read keeps nothing, so that it cannot block every teardown on the machine.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use leaseward_os::spawn_blocking;
use leaseward_state::server::{Mount, ServerSpec};
use serde::Deserialize;

use super::protocol::{Order, Work};
use crate::files::{
    Files, {self},
};
use crate::limits::STUCK_CHECK_INTERVAL;
use crate::os::clock::BootInstant;
use crate::os::fstab::is_same_disk;
use crate::os::mounts::resolve_point;

/// The furthest setup step that may have taken effect. The stages are those of `resources.rs`, which writes the records.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
enum SetupStage {
    Mounts,
    Addresses,
    PreStart,
}

/// What is read here of the record of a server's resources.
#[derive(Deserialize)]
struct Record {
    order: Order,
    reached: SetupStage,
}

/// A server whose resources may exist on this machine.
struct Neighbour {
    name: String,
    spec: ServerSpec,
    reached: SetupStage,
}

/// The records in a run directory, as one of their servers sees them.
pub(crate) struct Neighbours {
    own: Option<Neighbour>,
    others: Vec<Neighbour>,
}

impl Neighbours {
    /// Reads the records beside those of a server. Blocks.
    pub(crate) fn of(files: &Files) -> Self {
        let read = |path: &Path| {
            let Record { order, reached } = files::read(path).ok()?;
            let Work::Server { spec, .. } = order.work else { return None };
            Some(Neighbour { name: order.server, spec: *spec, reached })
        };
        let path = files.resources_record();

        // Most servers have no storage, and need not read the records of all others.
        let own = read(&path).filter(|own| own.spec.may_be_volume() || own.spec.has_mounts());
        let entries = path.parent().filter(|_| own.is_some()).and_then(|dir| fs::read_dir(dir).ok());
        let paths = entries.into_iter().flatten().flatten().map(|entry| entry.path());
        let others = paths.filter(|other| other.extension() == path.extension() && *other != path);
        Self { own, others: others.filter_map(|other| read(&other)).collect() }
    }

    /// Returns a server that starts after this one, directly or not, and may still have a mount on its volume.
    fn mounted_dependent(&self) -> Option<&Neighbour> {
        let own = self.own.as_ref().filter(|own| own.reached == SetupStage::PreStart && own.spec.may_be_volume())?;
        let (mut open, mut seen) = (vec![own], BTreeSet::new());
        while let Some(below) = open.pop() {
            for above in self.others.iter().filter(|it| starts_after(&it.spec, &below.name) && seen.insert(&it.name)) {
                if above.spec.has_mounts() {
                    return Some(above);
                }
                open.push(above);
            }
        }
        None
    }

    /// Returns whether the server is a volume that must stay active, because another server has a mount on it.
    pub(crate) fn is_volume_in_use(&self) -> bool {
        self.mounted_dependent().is_some()
    }

    /// Returns whether that other server has ended, and nothing but its mount keeps this one's teardown from finishing.
    pub(crate) fn is_volume_held(&self) -> bool {
        let is_plain = |own: &Neighbour| own.spec.mounts.is_empty() && own.spec.addresses.is_empty();
        self.own.as_ref().is_some_and(is_plain)
            && self.mounted_dependent().is_some_and(|dependent| dependent.reached == SetupStage::Mounts)
    }

    /// Returns whether a running server has the disk of `mount` too, and then whether that is at the same path. Only the
    /// specs of an earlier release can be like that.
    pub(crate) fn shares(&self, mount: &Mount) -> Option<bool> {
        // Of two servers that stop together, the one that records this stage later sees the other's, and unmounts.
        self.own.as_ref().filter(|own| own.reached == SetupStage::Mounts && own.spec.disks().contains(mount))?;
        let running = self.others.iter().filter(|other| other.reached > SetupStage::Mounts);
        let shared = running.flat_map(|other| other.spec.disks()).filter(|it| is_same_disk(&it.device, &mount.device));
        shared.map(|other| resolve_point(&other.at) == resolve_point(&mount.at)).max()
    }
}

/// Returns whether a spec names a server as a prerequisite. `with` does so for the instance of a per-machine server.
fn starts_after(spec: &ServerSpec, server: &str) -> bool {
    let is_instance_of = |name: &str| server.strip_prefix(name).is_some_and(|rest| rest.starts_with('.'));
    spec.after.iter().any(|name| name.as_str() == server || is_instance_of(name.as_str()))
        || spec.with.as_ref().is_some_and(|name| is_instance_of(name.as_str()))
}

/// Waits until no other server has a mount on the volume of this one.
///
/// # Errors
/// Which server still has one after `timeout`.
pub(crate) async fn await_free_volume(files: &Files, timeout: Duration) -> Result<(), String> {
    let deadline = BootInstant::now() + timeout;
    loop {
        let files = files.clone();
        let user = spawn_blocking(move || Some(Neighbours::of(&files).mounted_dependent()?.name.clone()));
        let Ok(Some(user)) = user.await else { return Ok(()) };
        if deadline <= BootInstant::now() {
            return Err(format!("it stays active under the mount of server {user}"));
        }
        tokio::time::sleep(STUCK_CHECK_INTERVAL).await;
    }
}
