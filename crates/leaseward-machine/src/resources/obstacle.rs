//! Recognises the failures of a teardown that only a reset of the machine is sure to end.
//!
//! Invariant: a healthy file system that is merely busy is never one of them.

use std::path::PathBuf;

use leaseward_os::spawn_blocking;
use leaseward_state::Failure;
use leaseward_state::server::{HookStep, OcfResource, ServerKind, StuckStep};

use super::mount::{MountEntry, holders, resolve_point, table};
use super::{Record, ServerResources, StepFailure};
use crate::hook::outcome::HookOutcome;
use crate::os::storage_probe;

/// What keeps an instance from ending.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Obstacle {
    /// [`StuckStep::Kill`] or [`StuckStep::DeadStorage`].
    pub(crate) step: StuckStep,
    pub(crate) why: Failure,
}

/// Probes mounts, each through its path. Returns the mount point of the first dead one, and a description.
async fn find_dead(mounts: impl FnOnce() -> Vec<(PathBuf, MountEntry)> + Send + 'static) -> Option<(PathBuf, String)> {
    let probe = |(path, mounted): (PathBuf, MountEntry)| {
        let fault = storage_probe::fault(&path, &mounted)?;
        let why = format!("the file system at {} has failed: {fault}", mounted.point.display());
        Some((mounted.point, why))
    };
    spawn_blocking(move || mounts().into_iter().find_map(probe)).await.ok()?
}

fn is_storage(resource: &OcfResource) -> bool {
    OcfResource::is_storage(resource.agent.split_once(':').unwrap_or_default().1)
}

/// Returns the recorded mounts that still exist, each with a path that leads to it. Blocks.
fn remaining_mounts(record: &Record) -> Vec<(PathBuf, MountEntry)> {
    record.seen_mounts().filter_map(|(point, identity)| identity.locate(point)).collect()
}

impl ServerResources {
    /// Fails if a recorded mount is dead. Only a new mount can repair that, so no run may keep it.
    pub(super) async fn require_live_mounts(&self, record: &Record) -> Result<(), StepFailure> {
        if record.seen_mounts().next().is_none() {
            return Ok(());
        }
        let record = record.clone();
        let dead = find_dead(move || remaining_mounts(&record)).await;
        dead.map_or(Ok(()), |(_, why)| Err(StepFailure::new(HookStep::Mount, HookOutcome::WrongHere, why)))
    }

    /// Returns what is behind the failure of a teardown, if a reset may be needed.
    pub(crate) async fn obstacle(&self, failure: &StepFailure) -> Option<Obstacle> {
        let record = self.record().ok()??;
        let active = match self.spec.kind.clone() {
            ServerKind::Ocf(resource) if self.files.ocf().exists() => Some(resource),
            _ => None,
        };

        // A dead file system can fail any step, for example a hook that reads it.
        let storage = active.as_ref().filter(|resource| is_storage(resource));
        let directory = storage.and_then(|resource| resource.params.get("directory").cloned());
        let mounts = move || {
            let at = directory.as_deref().map(resolve_point);
            let by_agent = at.and_then(|at| table().ok()?.into_iter().rfind(|mounted| mounted.point == at));
            let mut mounts = remaining_mounts(&record);
            mounts.extend(by_agent.map(|mounted| (mounted.point.clone(), mounted)));
            mounts
        };
        if let Some((point, why)) = find_dead(mounts).await {
            let held_by = spawn_blocking(move || holders(&point)).await.unwrap_or_default();
            let cause = if held_by.is_empty() { failure.describe() } else { held_by.into() };
            return Some(Obstacle { step: StuckStep::DeadStorage, why: format!("{why}; {cause}").into() });
        }

        // The cleanup has this outcome if it hangs, or if `monitor` still finds the resource.
        let is_unstoppable = active.is_some() && storage.is_none() && failure.outcome == HookOutcome::NeedsFence;
        is_unstoppable.then(|| Obstacle { step: StuckStep::Kill, why: failure.why.clone() })
    }
}
