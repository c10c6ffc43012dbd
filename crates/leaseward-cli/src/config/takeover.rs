//! `leaseward config takeover`: replaces an unmanaged directory on this machine with a set, and keeps a copy.
//!
//! Invariants:
//! - The command never changes the directory. It approves the member's plan, and the member switches.
//! - The copy is complete and durable before the approval exists, so an interruption loses nothing.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use leaseward_http::model::{ConfigSet, MemberDirectory, MemberSync, MemberSyncList, Resync, SyncPhase};
use leaseward_state::Code;
use leaseward_state::config::spec::{Layout, SetSpec};
use leaseward_sync::{DriftKind, Takeover, TakeoverPlan};
use reqwest::Method;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::local_files::{failed, refused};
use super::query::policy;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, column, field, note, progress};
use crate::session::Session;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A rejection this soon after the approval may be from an attempt that began before it.
const REJECTION_GRACE: Duration = Duration::from_secs(3);

/// The member whose directory is taken over.
struct Member<'a> {
    session: &'a Session,
    set: &'a str,
    machine: &'a str,
}

pub(super) async fn run(session: &Session, set: &str, dir: &Path, machine: &str) -> Result<(), Diagnostic> {
    let member = Member { session, set, machine };
    let status = member.status().await?;
    let dir = dir.canonicalize().map_err(failed(dir))?;
    if status.phase != SyncPhase::Rejected && status.applied > 0 {
        member.check_directory(&dir).await?;
        note!("✓ {machine} already has {set} v{}; nothing to take over", status.applied);
        return Ok(());
    }

    let takeover = Takeover::of(&dir).map_err(refused)?;
    takeover.request().map_err(refused)?;
    let approved = member.review(&takeover, &dir).await;
    if !matches!(approved, Ok(true)) {
        takeover.clear().map_err(refused)?;
        return approved.map(drop);
    }

    let before = member.status().await?;
    member.retry().await?;
    if session.global.no_wait {
        return Ok(());
    }

    let after = member.outcome(&before).await?;
    takeover.clear().map_err(refused)?;
    if after.phase == SyncPhase::Rejected {
        return Err(Diagnostic::new(Code::ForeignTarget, format!("{machine} did not apply {set} after the approval"))
            .cause(after.why.unwrap_or_default())
            .hint("fix the cause and run the command again; an approval does not cover later edits"));
    }
    note!("✓ {} now holds {set} v{}", dir.display(), after.applied);
    Ok(())
}

impl Member<'_> {
    async fn status(&self) -> Result<MemberSync, Diagnostic> {
        let Self { session, set, machine } = *self;
        let members: MemberSyncList = session.api.list(Route::set(set)?.then("members")).await?;
        members.items.into_iter().find(|member| member.machine == machine).ok_or_else(|| {
            Diagnostic::new(Code::NotFound, format!("{machine} is not a member of {set}"))
                .hint(format!("leaseward config monitor {set}      list the members"))
        })
    }

    /// Fails unless the member keeps the set in `dir`.
    async fn check_directory(&self, dir: &Path) -> Result<(), Diagnostic> {
        use std::os::unix::fs::MetadataExt as _;
        let Self { session, set, machine } = *self;
        let fix = format!(
            "set the policy's `directory` to {0:?}, or add {set} = {0:?} to machine.targets on {machine} and restart \
             its agent",
            dir.display().to_string()
        );
        let member_dir: MemberDirectory =
            session.api.get(Route::set(set)?.then("members").then(machine).then("directory")).await?;
        let identity = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
        if identity(Path::new(&member_dir.path)) == identity(dir) {
            return Ok(());
        }
        let message =
            format!("{machine} keeps {set} in {}, not in {}; nothing was taken over", member_dir.path, dir.display());
        Err(Diagnostic::new(Code::BadValue, message).hint(fix))
    }

    async fn retry(&self) -> Result<(), Diagnostic> {
        let request = Resync { machines: vec![self.machine.to_owned()] };
        let _: ConfigSet =
            self.session.api.call(Method::POST, Route::set(self.set)?.then("sync"), Some(&request)).await?;
        Ok(())
    }

    /// Shows the member's plan, asks, copies and approves. Returns `false` for a dry run.
    async fn review(&self, takeover: &Takeover, dir: &Path) -> Result<bool, Diagnostic> {
        let Self { session, set, .. } = *self;
        let layout = SetSpec::from(&policy(session, set).await?).layout;
        let plan = self.plan(takeover, dir).await?;
        let items: Vec<_> =
            plan.differences().map(|(message, path)| json!({ "name": path, "what": message })).collect();
        let columns = [column("DIFFERENCE", |item| field(item, "what")), column("PATH", |item| field(item, "name"))];
        printer::list(&session.output, &json!({ "items": items }), &columns)?;
        if session.api.is_dry_run() {
            return Ok(false);
        }
        let copy = unused_name(dir);
        session.confirm(&format!(
            "This makes these paths in {} match {set}, and keeps a copy in {}. Ignored files stay in place.",
            dir.display(),
            copy.display()
        ))?;
        let present = plan.differences().filter(|(message, _)| *message != DriftKind::Missing.word());
        let paths = if layout == Layout::Tree { vec!["."] } else { present.map(|(_, path)| path).collect() };
        keep_copy(dir, &paths, &copy)?;
        note!("✓ copy kept in {}", copy.display());
        takeover.approve(&plan).map_err(refused)?;
        Ok(true)
    }

    async fn plan(&self, takeover: &Takeover, dir: &Path) -> Result<TakeoverPlan, Diagnostic> {
        let mut time_limit = self.session.global.timeout;
        // A resync also repairs the drift of a live version, which the operator has not approved yet.
        if self.session.api.is_dry_run() || self.status().await?.applied > 0 {
            progress!("waiting for the next attempt of {}", self.machine);
            time_limit = time_limit.saturating_add(leaseward_sync::limits::RETRY_LONGEST);
        } else {
            self.retry().await?;
        }
        let began = Instant::now();
        while began.elapsed() < time_limit {
            if let Some(plan) = takeover.plan().map_err(refused)? {
                return Ok(plan);
            }
            sleep(POLL_INTERVAL).await;
        }
        let message =
            format!("timed out waiting for {} to compare {}; nothing was taken over", self.machine, dir.display());
        Err(Diagnostic::new(Code::TimedOut, message)
            .cause(self.status().await?.why.unwrap_or_else(|| "the member has not rejected a version".into()))
            .hint(format!("run the command on {}, with the set's directory there", self.machine)))
    }

    /// Waits until the member has applied the version or rejected it again.
    async fn outcome(&self, before: &MemberSync) -> Result<MemberSync, Diagnostic> {
        let began = Instant::now();
        loop {
            let now = self.status().await?;
            match now.phase {
                SyncPhase::Applied | SyncPhase::Drifted => return Ok(now),
                SyncPhase::Rejected if now.at != before.at && began.elapsed() > REJECTION_GRACE => return Ok(now),
                _ if began.elapsed() < self.session.global.timeout => sleep(POLL_INTERVAL).await,
                _ => {
                    let message = format!("timed out waiting for {} to switch; the approval stands", self.machine);
                    return Err(Diagnostic::new(Code::TimedOut, message)
                        .hint(format!("leaseward config monitor {}      show its progress", self.set)));
                }
            }
        }
    }
}

/// Returns a free name beside `dir`. It is hidden, so that an `include *` in the parent does not load the copy.
fn unused_name(dir: &Path) -> PathBuf {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let mut number = 1;
    loop {
        let copy = dir.with_file_name(format!(".{name}.leaseward-original-{number}"));
        if [&copy, &copy.with_added_extension("partial")].iter().all(|path| path.symlink_metadata().is_err()) {
            return copy;
        }
        number += 1;
    }
}

/// Refuses a place where another user could forge the plan, or swap the copy for a link.
fn check_parents(dir: &Path) -> Result<(), Diagnostic> {
    use std::os::unix::fs::MetadataExt as _;
    let dir = dir.canonicalize().map_err(failed(dir))?;
    let top = Path::new("/");
    let trusted = [top.metadata().map_err(failed(top))?.uid(), rustix::process::geteuid().as_raw()];
    for (level, ancestor) in dir.ancestors().skip(1).enumerate() {
        let metadata = ancestor.metadata().map_err(failed(ancestor))?;
        let is_own_group = metadata.gid() == rustix::process::getegid().as_raw();
        let is_shared = metadata.mode() & if is_own_group { 0o002 } else { 0o022 } != 0;
        let is_sticky_ancestor = level > 0 && metadata.mode() & 0o1000 != 0;
        if !trusted.contains(&metadata.uid()) || is_shared && !is_sticky_ancestor {
            let message = format!("another user can write to {}, so a copy there is not safe", ancestor.display());
            return Err(Diagnostic::new(Code::PermissionDenied, message)
                .hint("run the command as its owner, restrict it during the takeover, or move the files away"));
        }
    }
    Ok(())
}

/// Copies `paths` of `dir` durably. `cp` keeps what a version cannot hold, such as ACLs and special files.
fn keep_copy(dir: &Path, paths: &[&str], copy: &Path) -> Result<(), Diagnostic> {
    use std::os::unix::fs::DirBuilderExt as _;
    check_parents(dir)?;
    let partial = copy.with_added_extension("partial");
    std::fs::DirBuilder::new().mode(0o700).create(&partial).map_err(failed(&partial))?;
    let handle = File::open(&partial).map_err(failed(&partial))?;
    // A path below another one is copied with it. A second copy could follow a link that the first one made.
    let is_topmost = |path: &&&str| !paths.iter().any(|other| other != *path && Path::new(path).starts_with(other));
    let copied = paths.iter().filter(is_topmost).try_for_each(|path| {
        let output =
            Command::new("cp").current_dir(dir).args(["-a", "--parents", "--", path]).arg(&partial).output()?;
        match output.status.success() {
            true => Ok(()),
            false => Err(std::io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned())),
        }
    });
    let sync = || {
        // A copy of the whole directory has its owner and mode, but other users must not reach retired files.
        rustix::fs::fchown(&handle, Some(rustix::process::geteuid()), None)?;
        rustix::fs::fchmod(&handle, rustix::fs::Mode::RWXU)?;
        rustix::fs::syncfs(&handle).map_err(std::io::Error::from)
    };
    copied.and_then(|()| sync()).and_then(|()| std::fs::rename(&partial, copy)).map_err(|error| {
        std::fs::remove_dir_all(&partial).ok();
        Diagnostic::new(Code::Io, format!("cannot copy {} with cp; nothing was changed", dir.display()))
            .cause(error.to_string())
            .hint("run the command as root, with enough free space beside the directory")
    })
}
