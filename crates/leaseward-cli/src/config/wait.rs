//! Waits for members to apply a published version, and reports their progress.
//!
//! Invariants:
//! - The version is committed, and reported as committed, before the wait begins.
//! - The timeout restarts whenever a member makes progress.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_http::model::{ActionOutcome, ConfigSet, MemberSync, MemberSyncList, SyncPhase};
use leaseward_http::outcome::version::{is_awaited, phase, published, rolled_back};
use leaseward_state::Code;
use tokio::time::{Instant, sleep_until};

use super::monitor::rollout_line;
use super::query::policy;
use super::synced::find_rollback;
use crate::api::route::Route;
use crate::api::{not_found_as_none, unknown_key_as_none};
use crate::output::diagnostic::Diagnostic;
use crate::output::outcome::report;
use crate::output::printer::progress;
use crate::server::specs::Specs;
use crate::session::Session;

/// Up to this many members are reported individually. Larger sets get counts by phase.
const NAMED_MAX: usize = 20;

/// Smaller fetches are not reported.
const REPORTED_FETCH_BYTES_MIN: u64 = 1 << 20;

/// Bytes that a slow disk writes in a second. A member has nothing to report while it waits for its sync.
const SLOW_DISK_BYTES: u64 = 10 << 20;

/// The poll interval per member. Thousands of members may report at once, and each poll reads them all.
const POLL_INTERVAL_PER_MEMBER: Duration = Duration::from_micros(500);

/// The bounds of the total poll interval.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// Waits until every member has a version, unless `--no-wait` is set.
///
/// # Errors
/// LW0816 or LW0817 if the version cannot become live everywhere. LW0504 if there is no progress within `--timeout`.
pub(super) async fn wait_until_live(session: &Session, set: &str, version: u64) -> Result<(), Diagnostic> {
    if session.global.no_wait {
        return Ok(());
    }

    let policy = policy(session, set).await.unwrap_or_default();
    let specs = if policy.reload.is_some() { Specs::fetch(session).await } else { Specs::default() };
    specs.warn_about_reload(set, &policy);
    let session = &session.extended(async { specs.rollout_step_time(&policy) }).await;

    let reporter = RefCell::new(ProgressReporter::default());
    let ended = RefCell::new(None);
    let last_progress = Cell::new(Instant::now());
    let time_limit = Cell::new(session.global.timeout);
    let next_poll = Cell::new(Instant::now());
    let poll = async || {
        sleep_until(next_poll.get()).await;
        let outcome = fetch_outcome(session, set, version, |members, newest| {
            let pause = POLL_INTERVAL_PER_MEMBER * u32::try_from(members.len()).unwrap_or(u32::MAX);
            next_poll.set(Instant::now() + pause.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
            if reporter.borrow_mut().report(members, version, newest) {
                last_progress.set(Instant::now());
            }
            time_limit.set(session.global.timeout.saturating_add(time_to_sync(members)));
        });
        ended.replace(Some(outcome.await?).filter(ActionOutcome::has_ended));
        Ok(ended.borrow().is_some())
    };

    // The timeout counts from the last progress, so a slow rollout that advances does not time out.
    let description = format!("members to apply {set} v{version}; the version remains published");
    let mut left = time_limit.get();
    loop {
        match session.until_with_timeout(left, &description, poll).await {
            Err(timeout) if timeout.code == Code::TimedOut && last_progress.get().elapsed() < time_limit.get() => {
                left = time_limit.get().saturating_sub(last_progress.get().elapsed());
            }
            Err(mut timeout) if timeout.code == Code::TimedOut => {
                let config_set = session.api.get::<ConfigSet>(Route::set(set)?).await.ok();
                if let Some(rollout) =
                    config_set.and_then(|config_set| config_set.rollout).filter(|active| !active.lost.is_empty())
                {
                    timeout = timeout
                        .cause(rollout_line(&rollout))
                        .hint(format!("leaseward explain config/{set}      see how to skip lost members or roll back"));
                }
                return Err(timeout
                    .hint(format!("leaseward config monitor {set}      show which members are behind"))
                    .hint(format!("leaseward wait config/{set}=synced@{version} --timeout 10m      keep waiting")));
            }
            done => {
                done?;
                break;
            }
        }
    }

    ended.take().map_or(Ok(()), report)
}

/// Returns how long a slow disk needs to sync the largest amount that a member has just written.
fn time_to_sync(members: &[MemberSync]) -> Duration {
    let fetched = members.iter().filter(|member| is_awaited(member) && member.done == member.total);
    Duration::from_secs(fetched.filter_map(|member| member.total).max().unwrap_or(0) / SLOW_DISK_BYTES)
}

/// Returns the outcome of a version. Unless it was rolled back, `show` gets the members and the newest version.
async fn fetch_outcome(
    session: &Session,
    set: &str,
    version: u64,
    show: impl FnOnce(&[MemberSync], u64),
) -> Result<ActionOutcome, Diagnostic> {
    let route = Route::set(set)?.then("members");
    let fetch = async {
        let list = unknown_key_as_none(session.api.list(route.clone().with("version", version)).await)?;
        if let Some(MemberSyncList { outcome: Some(outcome), items, version: newest, .. }) = list {
            return Ok((outcome, items, newest));
        }

        // A node of 0.1.2 serves no outcome. The members are read first, so that a later rollback is noticed.
        let members: MemberSyncList = session.api.list(&route).await?;
        let config_set: ConfigSet = session.api.get(Route::set(set)?).await?;
        let outcome = match find_rollback(session, &config_set, Some(version)).await? {
            Some((_, reason)) => rolled_back(set, version, reason),
            None => published(&ConfigSet { rollout: members.rollout, ..config_set }, &members.items, version, false),
        };
        Ok::<_, Diagnostic>((outcome, members.items, members.version))
    };
    let Some((outcome, members, newest)) = not_found_as_none(fetch.await)? else {
        return Ok(rolled_back(set, version, "the set was deleted".into()));
    };
    if outcome.code.as_deref().and_then(Code::parse) != Some(Code::RolledBack) {
        show(&members, newest);
    }
    Ok(outcome)
}

/// Prints member progress, skipping what it has already printed.
#[derive(Default)]
struct ProgressReporter {
    phases: BTreeMap<String, &'static str>,
    counts: String,
    /// The values whose change shows that members make progress.
    /// `None` before the first poll, which does not count as progress.
    member_progress: Option<Vec<(u64, Option<u64>)>>,
}

impl ProgressReporter {
    /// Prints the changes, and returns whether there was progress.
    fn report(&mut self, members: &[MemberSync], version: u64, newest: u64) -> bool {
        let awaited: Vec<&MemberSync> = members.iter().filter(|member| is_awaited(member)).collect();
        let phase = |member: &MemberSync| phase(member, version, newest).as_str();
        if members.len() <= NAMED_MAX {
            for member in &awaited {
                let now = phase(member);
                if self.phases.insert(member.machine.clone(), now) != Some(now) && is_reported(member, now) {
                    let reason = match now {
                        "rejected" => member.why.as_deref(),
                        "drifted" => Some("if this version overwrites its local changes, it keeps a copy"),
                        _ => None,
                    };
                    progress!(
                        "  {}  {now}{}",
                        member.machine,
                        reason.map_or_else(String::new, |reason| format!(": {reason}"))
                    );
                }
            }
        } else {
            let mut counts = BTreeMap::<&str, usize>::new();
            for member in &awaited {
                *counts.entry(phase(member)).or_default() += 1;
            }
            let counts = counts.iter().map(|(phase, count)| format!("{count} {phase}")).collect::<Vec<_>>().join(", ");
            if counts != self.counts {
                progress!("  {counts}");
                self.counts = counts;
            }
        }

        let member_progress: Vec<_> = awaited.iter().map(|member| (member.applied, member.done)).collect();
        // Draining members do not report each session that ends.
        let is_draining = awaited.iter().any(|member| member.phase == SyncPhase::Draining);
        self.member_progress
            .replace(member_progress)
            .is_some_and(|before| is_draining || Some(before) != self.member_progress)
    }
}

/// Returns whether to print a status. Those that end before the next poll are skipped.
fn is_reported(member: &MemberSync, phase: &str) -> bool {
    match phase {
        "behind" | "on_disk" => false,
        "fetching" => member.total.is_some_and(|total| total >= REPORTED_FETCH_BYTES_MIN),
        _ => true,
    }
}
