//! Mounts a server's file systems in order and unmounts them in reverse, with the system's `mount` and `umount`.
//!
//! Invariants:
//! - An existing mount of the right device counts as done, unless it is dead. Any other mount at the mount point fails
//!   the step and is left alone.
//! - The mount table, not an exit code, decides whether an unmount is complete.
//! - Unmounting goes by the mount's recorded identity, so it works after the device is renamed or the mount is moved.
//! - Without a recorded identity, any mount at the mount point that could be the server's blocks the teardown.

use std::path::{Path, PathBuf};

use leaseward_os::spawn_blocking;
use leaseward_state::Failure;
use leaseward_state::server::{HookStep, Mount};
use leaseward_state::text::without_credentials;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::{DeadlineWatch, Record, ServerResources, StepFailure, transient};
use crate::hook::kill_leftovers;
use crate::hook::outcome::HookOutcome;
use crate::limits::MOUNTS_STACKED_MAX;
use crate::resources::mount::neighbours::Neighbours;
use crate::resources::mount::{
    ExpectedMount, Identity, MountEntry, Progress, holders, is_from, propagate_unmounts, prove_released, resolve_point,
    table,
};
use crate::shim::protocol::Work;

/// A mount that may exist. Its identity is unknown while the mount command runs, or if the agent died meanwhile.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct MountRecord {
    /// The mount point as the server's spec names it.
    at: String,
    /// The path and identity that the mount table showed. They stay valid if a link or a device name changes.
    seen: Option<(PathBuf, Identity)>,
    /// The mount command succeeded, but the mount was not found at its path.
    #[serde(default)]
    misplaced: bool,
    /// The mount as `pre_start` left it. Earlier releases did not record it.
    #[serde(default)]
    expected: Option<ExpectedMount>,
}

/// A mount of an earlier spec that may still exist.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct FormerMount {
    mount: Mount,
    record: MountRecord,
}

/// A mount to remove, and how to distinguish it from unrelated mounts at the same path.
struct UnmountTarget<'a> {
    mount: &'a Mount,
    point: PathBuf,
    progress: Progress,
    /// Whether any file system at the mount point counts as the server's.
    any: bool,
}

impl<'a> UnmountTarget<'a> {
    /// `records` are the mounts that were begun, if they are known.
    fn new(mount: &'a Mount, records: Option<&[MountRecord]>, any: bool) -> Self {
        let mount_record = records.map(|records| records.iter().rfind(|mount_record| mount_record.at == mount.at));
        let (point, progress) = match mount_record {
            Some(Some(MountRecord { seen: Some((point, seen)), .. })) => (point.clone(), Progress::Seen(seen.clone())),
            Some(Some(MountRecord { misplaced: true, .. })) => (resolve_point(&mount.at), Progress::Misplaced),
            Some(Some(_)) | None => (resolve_point(&mount.at), Progress::Started),
            Some(None) => (resolve_point(&mount.at), Progress::NotStarted),
        };
        Self { mount, point, progress, any }
    }

    /// Returns whether an unknown file system at its path may be ours.
    fn is_ambiguous(&self) -> bool {
        matches!(self.progress, Progress::Started | Progress::Misplaced)
    }

    fn is_ours(&self, entry: &MountEntry) -> bool {
        let seen = if let Progress::Seen(seen) = &self.progress { Some(seen) } else { None };
        let matches_by_path = || {
            entry.point == self.point
                && (self.any || seen.is_some_and(|seen| entry.may_be(seen)) || is_from(entry, self.mount))
        };
        seen.is_some_and(|seen| entry.is_same_mount(seen)) || matches_by_path()
    }
}

/// Returns whether two entries of a spec put the same file system in the same place.
fn is_same_place(first: &Mount, second: &Mount) -> bool {
    first.device == second.device && first.at == second.at
}

fn recorded_mounts(record: &Record) -> &[Mount] {
    if let Work::Server { spec, .. } = &record.order.work { &spec.mounts } else { &[] }
}

impl Record {
    /// Returns the path and the identity of each mount that was seen. It may be gone by now.
    pub(super) fn seen_mounts(&self) -> impl Iterator<Item = &(PathBuf, Identity)> {
        let former = self.former_mounts.iter().map(|former| &former.record);
        self.mounts.iter().flatten().chain(former).filter_map(|mount| mount.seen.as_ref())
    }

    /// Returns the devices of those mounts.
    pub(crate) fn mount_sources(&self) -> impl Iterator<Item = &str> {
        self.seen_mounts().map(|(_, identity)| identity.source())
    }
}

impl ServerResources {
    /// Prepares the mounts that an earlier instance could not release for this one. The setup then finds them mounted.
    pub(super) async fn take_over_mounts(
        &self,
        earlier: &mut Record,
        until: &DeadlineWatch,
    ) -> Result<(), StepFailure> {
        let ended = kill_leftovers(self.files.hook()).await;
        ended.map_err(|reason| transient(HookStep::Mount, format!("an earlier hook {reason}")))?;

        // An I/O error has made it read-only, and only a new mount would repair that.
        let table = table().map_err(|e| transient(HookStep::Mount, format!("read the mount table: {e}")))?;
        let mut expected = earlier.mounts.iter().flatten().filter_map(|mount| mount.expected.as_ref());
        if let Some(reason) = expected.find_map(|mount| mount.read_only_fault(&table)) {
            return Err(StepFailure::new(HookStep::Mount, HookOutcome::WrongHere, reason));
        }

        // New options apply as far as the file system can change them while it is mounted.
        for mount in self.spec.mounts.iter().filter(|_| self.hook(HookStep::Mount).is_none()) {
            let has_changed = |old: &Mount| is_same_place(old, mount) && old.options != mount.options;
            let is_mounted = |entry: &MountEntry| entry.point == resolve_point(&mount.at) && is_from(entry, mount);
            if recorded_mounts(earlier).iter().any(has_changed) && table.iter().any(is_mounted) {
                let options = [&["remount".to_owned(), "rw".to_owned()], &mount.options[..]].concat();
                let command = mount_command(&Mount { options, ..mount.clone() });
                if let Err(StepFailure { why, .. }) = self.run_builtin(HookStep::Mount, command, Some(until)).await {
                    warn!(server = %self.order.server, at = mount.at, why = why.public(), "the mount keeps its earlier options");
                }
            }
        }

        self.set_aside_former_mounts(earlier);
        Ok(())
    }

    /// Moves the recorded mounts that this spec lacks to the record's former ones, and takes back those that it has.
    pub(super) fn set_aside_former_mounts(&self, record: &mut Record) {
        let is_current = |mount: &Mount| self.spec.mounts.iter().any(|current| is_same_place(current, mount));
        let dropped: Vec<_> = recorded_mounts(record).iter().filter(|mount| !is_current(mount)).cloned().collect();
        for mount in dropped {
            let unknown = MountRecord { at: mount.at.clone(), seen: None, misplaced: false, expected: None };
            let begun = record.mounts.as_mut().map(|records| records.extract_if(.., |it| it.at == mount.at).last());
            record.former_mounts.extend(begun.unwrap_or(Some(unknown)).map(|record| FormerMount { mount, record }));
        }
        for former in Vec::from_iter(record.former_mounts.extract_if(.., |former| is_current(&former.mount))) {
            record.mounts.iter_mut().for_each(|records| records.push(former.record.clone()));
        }
    }

    /// Mounts everything, with the `mount` hook or the built-in step. Each mount is recorded before it begins, and
    /// again once it exists.
    pub(super) async fn mount_all(&self, record: &mut Record, until: &DeadlineWatch) -> Result<(), StepFailure> {
        if self.hook(HookStep::Mount).is_some() {
            for mount in &self.spec.mounts {
                self.record_mount(record, mount, None)?;
            }
            self.hook_if_any(HookStep::Mount, Some(until)).await?;
            let table = table().map_err(|e| transient(HookStep::Mount, format!("read the mount table: {e}")))?;
            for mount in &self.spec.mounts {
                let at = resolve_point(&mount.at);
                if let Some(entry) = table.iter().rfind(|entry| entry.point == at) {
                    self.record_mount(record, mount, Some(entry))?;
                }
            }
            // The hook may have found them mounted.
            return self.require_live_mounts(record).await;
        }
        for mount in &self.spec.mounts {
            self.mount(record, mount, until).await?;
        }
        Ok(())
    }

    async fn mount(&self, record: &mut Record, mount: &Mount, until: &DeadlineWatch) -> Result<(), StepFailure> {
        let failed =
            |outcome, reason: String| StepFailure::new(HookStep::Mount, outcome, format!("{}: {reason}", mount.at));
        let transient = |reason: String| failed(HookOutcome::Transient, reason);
        let read = || table().map_err(|e| transient(format!("read the mount table: {e}")));
        let at = resolve_point(&mount.at);
        if !read()?.iter().any(|entry| entry.point == at) {
            tokio::fs::create_dir_all(&at).await.map_err(|e| transient(format!("create the mount point: {e}")))?;
        }

        // Resolve the path again, because its parent directories may just have been created.
        let at = resolve_point(&mount.at);
        let before = read()?;
        if let Some(entry) = before.iter().rfind(|entry| entry.point == at) {
            if is_from(entry, mount) {
                // Recorded first, so that the teardown unmounts it if it is dead.
                self.record_mount(record, mount, Some(entry))?;
                return self.require_live_mounts(record).await;
            }
            return Err(failed(
                HookOutcome::WrongHere,
                format!("{} is mounted there", without_credentials(&entry.source)),
            ));
        }

        propagate_unmounts(&before, &at);
        self.record_mount(record, mount, None)?;
        self.run_builtin(HookStep::Mount, mount_command(mount), Some(until)).await?;
        if let Some(entry) = read()?.iter().rfind(|entry| entry.point == at) {
            return self.record_mount(record, mount, Some(entry));
        }

        if let Some(mount_record) = record.mounts.as_mut().and_then(|records| records.last_mut()) {
            mount_record.misplaced = true;
        }
        self.write(record).map_err(transient)?;
        Err(failed(HookOutcome::Unknown, format!("mounted, but {} is not in the mount table", at.display())))
    }

    fn record_mount(&self, record: &mut Record, mount: &Mount, entry: Option<&MountEntry>) -> Result<(), StepFailure> {
        if let Some(mounts) = &mut record.mounts {
            mounts.retain(|mount_record| mount_record.at != mount.at);
            let seen = entry.map(|entry| (entry.point.clone(), entry.identity()));
            mounts.push(MountRecord { at: mount.at.clone(), seen, misplaced: false, expected: None });
        }
        self.write(record).map_err(|reason| transient(HookStep::Mount, format!("{}: {reason}", mount.at)))
    }

    /// Records the mounts with which the server starts.
    pub(super) fn expect_mounts(&self, record: &mut Record) -> Result<(), StepFailure> {
        let Some(mounts) = record.mounts.as_mut().filter(|mounts| !mounts.is_empty()) else { return Ok(()) };
        let table = table().map_err(|e| StepFailure::launch(format!("read the mount table: {e}")))?;
        for mount in mounts {
            let top = mount.seen.as_ref().and_then(|(point, _)| table.iter().rfind(|entry| entry.point == *point));
            mount.expected = top.map(ExpectedMount::from_mounted);
        }
        self.write(record).map_err(StepFailure::launch)
    }

    /// Describes a mount that was lost, replaced, made read-only or shut down. What cannot be read is no fault. Blocks.
    pub(crate) fn mount_fault(&self) -> Option<String> {
        let record = self.record().ok()??;
        let points: Vec<_> = record.seen_mounts().map(|(point, _)| point.clone()).collect();
        let mounts = record.mounts?.into_iter();
        let expected: Vec<_> =
            mounts.filter_map(|mount| mount.expected.or(mount.seen.map(ExpectedMount::present))).collect();
        let check = || {
            let table = table().ok()?;
            let lost = expected.iter().find_map(|mount| mount.fault(&table));
            lost.or_else(|| table.iter().filter(|entry| points.contains(&entry.point)).find_map(shutdown_fault))
        };
        // A table that changes while it is read can lack a line.
        check().and_then(|_| check())
    }

    /// Unmounts everything in reverse order, with the `unmount` hook or the built-in step. Waits until the mount table
    /// proves it.
    pub(super) async fn unmount_all(&self, record: &Record) -> Result<(), StepFailure> {
        // A disk that another server has too is released by the last of them.
        let neighbours = Neighbours::of(&self.files);
        let must_stay = |mount: &Mount| neighbours.shares(mount) == Some(true);
        let by_hook = !self.spec.mounts.iter().any(must_stay) && self.hook_if_any(HookStep::Unmount, None).await?;
        // A hook that mounts may do so from any device.
        let any = by_hook || self.hook(HookStep::Mount).is_some();
        let mut unmounted = Vec::new();
        for mount in self.spec.mounts.iter().rev().filter(|mount| !must_stay(mount)) {
            let target = UnmountTarget::new(mount, record.mounts.as_deref(), any);
            unmounted.push((self.unmount(&target, by_hook).await?, target));
        }
        for FormerMount { mount, record } in record.former_mounts.iter().rev() {
            let target = UnmountTarget::new(mount, Some(std::slice::from_ref(record)), false);
            unmounted.push((self.unmount(&target, false).await?, target));
        }

        // Only now, because several of the mounts may be of one disk.
        unmounted.retain(|(_, target)| neighbours.shares(target.mount).is_none());
        for (points, UnmountTarget { mount, point, progress, .. }) in unmounted {
            let mount = mount.clone();
            let proof = spawn_blocking(move || prove_released(&mount, &progress, &points)).await;
            proof.unwrap_or_else(|error| Err(error.to_string())).map_err(|reason| stuck_at(&point, reason))?;
        }
        Ok(())
    }

    /// Unmounts one file system, or with `by_hook` only checks that it is gone. Returns the paths at which it was
    /// mounted.
    async fn unmount(&self, target: &UnmountTarget<'_>, by_hook: bool) -> Result<Vec<PathBuf>, StepFailure> {
        let stuck = |reason: String| stuck_at(&target.point, reason);
        let mut points = vec![target.point.clone()];
        let mut remaining = MOUNTS_STACKED_MAX;

        // The file system may be mounted several times, so read the table again after each unmount.
        loop {
            let entries = table().map_err(|e| stuck(format!("read the mount table: {e}")))?;
            let top_at = |at: &Path| entries.iter().rfind(|entry| entry.point == at);
            let Some(mounted) = entries.iter().rfind(|entry| target.is_ours(entry)) else {
                let Some(top) = top_at(&target.point).filter(|_| target.is_ambiguous()) else { break };
                let reason = format!(
                    "{} is mounted there and may be {}; unmount it manually",
                    without_credentials(&top.source),
                    without_credentials(&target.mount.device)
                );
                return Err(stuck(reason));
            };

            let at = &mounted.point;
            let stuck = |reason: String| stuck_at(at, reason);
            if !points.contains(at) {
                warn!(
                    server = %self.order.server, at = %at.display(), was = %target.point.display(),
                    "the server's mount was moved"
                );
                points.push(at.clone());
            }

            // `umount` removes the top mount at a path, which must be the server's.
            let top = top_at(at).unwrap_or(mounted);
            if top != mounted {
                return Err(stuck(format!(
                    "{} is mounted over the server's file system",
                    without_credentials(&top.source)
                )));
            }
            if by_hook || remaining == 0 {
                return Err(stuck(format!(
                    "{} is still mounted; {}",
                    without_credentials(&mounted.source),
                    holders_of(at).await
                )));
            }

            remaining -= 1;
            let command = vec!["umount".to_owned(), at.to_string_lossy().into_owned()];
            if let Err(failure) = self.run_builtin(HookStep::Unmount, command, None).await {
                let holders = holders_of(at).await;
                return Err(stuck_at(at, failure.why.map_reason(|reason| format!("{reason}; {holders}"))));
            }
        }
        Ok(points)
    }
}

/// Describes an XFS that has shut down, which the mount table does not show. Reading its root needs no disk.
fn shutdown_fault(mounted: &MountEntry) -> Option<String> {
    let error = (mounted.fs_type == "xfs").then(|| mounted.point.metadata())?.err()?;
    (error.raw_os_error() == Some(libc::EIO))
        .then(|| format!("the file system at {} has shut down", mounted.point.display()))
}

fn stuck_at(at: &Path, cause: impl Into<Failure>) -> StepFailure {
    StepFailure::new(HookStep::Unmount, HookOutcome::NeedsFence, cause.into().context(at.display()))
}

async fn holders_of(point: &Path) -> String {
    let point = point.to_owned();
    let held_by = spawn_blocking(move || holders(&point)).await.unwrap_or_default();
    if held_by.is_empty() { "found no process using the mount".to_owned() } else { held_by }
}

fn mount_command(mount: &Mount) -> Vec<String> {
    let mut argv = vec!["mount".to_owned()];
    if !mount.fs_type.is_empty() {
        argv.extend(["-t".to_owned(), mount.fs_type.clone()]);
    }
    if !mount.options.is_empty() {
        argv.extend(["-o".to_owned(), mount.options.join(",")]);
    }
    argv.extend([mount.device.clone(), mount.at.clone()]);
    argv
}
