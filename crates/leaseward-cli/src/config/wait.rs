//! Waits for members to apply a published version, and reports their progress.
//!
//! Invariants:
//! - The version is committed, and reported as committed, before the wait begins.
//! - Disconnected, pinned and disabled members are counted but not waited for.
//! - The timeout restarts whenever a member makes progress.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_http::internal::ConfigSet;
use leaseward_http::model::{MemberSync, MemberSyncList, RolloutView, SyncPhase};
use leaseward_state::Code;
use tokio::time::{Instant, sleep_until};

use super::monitor::rollout_line;
use super::query::policy;
use super::synced::find_rollback;
use crate::api::absent;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{note, progress};
use crate::server::specs::Specs;
use crate::session::Session;

/// Up to this many members are reported individually. Larger sets get counts by phase.
const NAMED_MAX: usize = 20;

/// Smaller fetches are not reported.
const REPORTED_FETCH_BYTES_MIN: u64 = 1 << 20;

/// Bytes that a slow disk writes in a second. A member has nothing to report while it waits for its sync.
const SLOW_DISK_BYTES: u64 = 10 << 20;

/// The number of rejecting members that an error names.
const REFUSALS_NAMED: usize = 5;

/// The poll interval per member. Thousands of members may report at once, and each poll reads them all.
const POLL_INTERVAL_PER_MEMBER: Duration = Duration::from_micros(500);

/// The bounds of the total poll interval.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));

/// How far a published version has rolled out.
#[derive(Debug, PartialEq, Eq)]
enum RolloutState {
    /// Some members do not have it yet.
    GoesOn,
    /// Every awaited member has the version.
    Live { members: usize, others: usize },
    /// The version was rolled back.
    TakenBack(String),
    /// The rollout is halted.
    Halted { why: String, can_go_back: bool },
    /// Every awaited member has the version or rejected it. Lists each rejection with its member and reason.
    Refused(Vec<(String, String)>),
}

/// Waits until every member has a version, unless `--no-wait` is set.
///
/// # Errors
/// LW0816 or LW0817 if the version cannot become live everywhere. LW0504 if there is no progress within `--timeout`.
pub(super) async fn everywhere(session: &Session, set: &str, version: u64) -> Result<(), Diagnostic> {
    if session.global.no_wait {
        return Ok(());
    }
    let policy = policy(session, set).await.unwrap_or_default();
    let specs = if policy.reload.is_some() { Specs::fetch(session).await } else { Specs::default() };
    specs.warn_about_reload(set, &policy);
    let session = &session.extended(async { specs.rollout_step_time(&policy) }).await;
    let (reporter, spread) = (RefCell::new(ProgressReporter::default()), RefCell::new(RolloutState::GoesOn));
    let (moved, time_limit) = (Cell::new(Instant::now()), Cell::new(session.global.timeout));
    let next = Cell::new(Instant::now());
    let look = async || {
        sleep_until(next.get()).await;
        let now = fetch_rollout_state(session, set, version, |members, newest| {
            let pause = POLL_INTERVAL_PER_MEMBER * u32::try_from(members.len()).unwrap_or(u32::MAX);
            next.set(Instant::now() + pause.clamp(POLL_INTERVAL.0, POLL_INTERVAL.1));
            if reporter.borrow_mut().report(members, version, newest) {
                moved.set(Instant::now());
            }
            time_limit.set(session.global.timeout.saturating_add(time_to_sync(members)));
        });
        *spread.borrow_mut() = now.await?;
        Ok(*spread.borrow() != RolloutState::GoesOn)
    };
    let what = format!("members to apply {set} v{version}; the version remains published");
    let mut left = time_limit.get();
    loop {
        match session.until_within(left, &what, look).await {
            Err(late) if late.code == Code::TimedOut && moved.get().elapsed() < time_limit.get() => {
                left = time_limit.get().saturating_sub(moved.get().elapsed());
            }
            Err(mut late) if late.code == Code::TimedOut => {
                let found = session.api.get::<ConfigSet>(Route::set(set)?).await.ok();
                if let Some(rollout) = found.and_then(|found| found.rollout).filter(|going| !going.lost.is_empty()) {
                    late = late
                        .why(rollout_line(&rollout))
                        .hint(format!("leaseward explain config/{set}      see how to skip lost members or roll back"));
                }
                return Err(late
                    .hint(format!("leaseward config monitor {set}      show which members are behind"))
                    .hint(format!("leaseward wait config/{set}=synced@{version} --timeout 10m      keep waiting")));
            }
            done => {
                done?;
                break;
            }
        }
    }
    end(set, version, spread.into_inner())
}

/// Returns how long a slow disk needs to sync the largest amount that a member has just written.
fn time_to_sync(members: &[MemberSync]) -> Duration {
    let whole = members.iter().filter(|member| is_awaited(member) && member.done == member.total);
    Duration::from_secs(whole.filter_map(|member| member.total).max().unwrap_or(0) / SLOW_DISK_BYTES)
}

async fn fetch_rollout_state(
    session: &Session,
    set: &str,
    version: u64,
    report: impl FnOnce(&[MemberSync], u64),
) -> Result<RolloutState, Diagnostic> {
    // The members are read first, so that a rollback after their reports is noticed.
    let members = absent(session.api.list::<MemberSyncList>(Route::set(set)?.then("members")).await)?;
    let found = absent(session.api.get::<ConfigSet>(Route::set(set)?).await)?;
    let (Some(members), Some(found)) = (members, found) else {
        return Ok(RolloutState::TakenBack("the set was deleted".into()));
    };
    if let Some((_, why)) = find_rollback(session, &found, Some(version)).await? {
        return Ok(RolloutState::TakenBack(why));
    }
    report(&members.items, found.version);
    Ok(rollout_state(&members, &found, version))
}

fn rollout_state(members: &MemberSyncList, set: &ConfigSet, version: u64) -> RolloutState {
    let rollout = members.rollout.as_ref().filter(|rollout| rollout.version == version);
    if let Some(RolloutView { halted: Some(why), base, .. }) = rollout {
        return RolloutState::Halted { why: why.clone(), can_go_back: *base != 0 };
    }
    let (mut live, mut refused, mut others, mut late) = (0, Vec::new(), 0, 0);
    for member in &members.items {
        if has(member, version, set.version) {
            live += 1;
        } else if !is_awaited(member) {
            others += 1;
        } else if let (SyncPhase::Rejected, Some(at)) = (member.phase, member.version)
            && at >= version
        {
            refused.push((member.machine.clone(), member.why.clone().unwrap_or_default()));
        } else {
            late += 1;
        }
    }
    // A rollout handles rejections by its own policy.
    if late > 0 || (!refused.is_empty() && rollout.is_some()) {
        return RolloutState::GoesOn;
    }
    if refused.is_empty() { RolloutState::Live { members: live, others } } else { RolloutState::Refused(refused) }
}

/// Returns whether a member has this version or a later one. Below feature level 15, a recreated set may restart its
/// numbering, so a member's version of the deleted set may exceed the newest.
fn has(member: &MemberSync, version: u64, newest: u64) -> bool {
    // If the reload of a first version failed, its files stay on disk although no program loaded them.
    let is_refused = member.phase == SyncPhase::Rejected && member.version == Some(member.applied);
    !is_refused && (version..=newest.max(version)).contains(&member.applied)
}

/// Returns a member's progress towards this version or a later one.
fn phase(member: &MemberSync, version: u64, newest: u64) -> SyncPhase {
    match member.phase {
        _ if has(member, version, newest) => SyncPhase::Applied,
        // The member's report concerns an older version.
        SyncPhase::Applied => SyncPhase::Behind,
        SyncPhase::Rejected if member.version.is_some_and(|refused| refused < version) => SyncPhase::Behind,
        phase => phase,
    }
}

fn is_awaited(member: &MemberSync) -> bool {
    member.connected && !member.pinned && member.phase != SyncPhase::Disabled
}

fn end(set: &str, version: u64, spread: RolloutState) -> Result<(), Diagnostic> {
    match spread {
        RolloutState::GoesOn => Ok(()),
        RolloutState::Live { members, others } => {
            let others = match others {
                0 => String::new(),
                others => format!("; did not wait for {others} disconnected, pinned or disabled"),
            };
            let members = match members {
                0 => "not live on any member yet".to_owned(),
                1 => "live on 1 member".to_owned(),
                members => format!("live on {members} members"),
            };
            note!("✓ {set} v{version}: {members}{others}");
            Ok(())
        }
        RolloutState::TakenBack(why) => {
            Err(Diagnostic::new(Code::RolledBack, format!("{set} v{version} was rolled back"))
                .why(why)
                .hint(format!("leaseward config history {set}      show the current version and its reason")))
        }
        RolloutState::Halted { why, can_go_back } => {
            let halted = Diagnostic::new(Code::NotLiveEverywhere, format!("rollout of {set} v{version} is halted"))
                .why(why)
                .hint(format!("leaseward config monitor {set}             show each member's status"))
                .hint(format!("leaseward config rollout {set} resume      continue, skipping failed members"));
            let abort = format!("leaseward config rollout {set} abort       roll back all members");
            Err(if can_go_back { halted.hint(abort) } else { halted })
        }
        RolloutState::Refused(who) => {
            let count = who.len();
            let mut whys: Vec<_> =
                who.into_iter().take(REFUSALS_NAMED).map(|(machine, why)| format!("{machine}: {why}")).collect();
            if count > REFUSALS_NAMED {
                whys.push(format!("and {} more", count - REFUSALS_NAMED));
            }
            let members =
                if count == 1 { "1 member rejected it".into() } else { format!("{count} members rejected it") };
            Err(Diagnostic::new(Code::NotLiveEverywhere, format!("{set} v{version} is published, but {members}"))
                .why(whys.join("; "))
                .hint(format!("leaseward config monitor {set}      show each member's status"))
                .hint(format!("leaseward config sync {set}         retry after fixing the cause"))
                .hint(format!("leaseward config history {set}      list versions to roll back to")))
        }
    }
}

/// Prints member progress, skipping what it has already printed.
#[derive(Default)]
struct ProgressReporter {
    phases: BTreeMap<String, &'static str>,
    counts: String,
    /// The values whose change shows that members make progress.
    /// `None` before the first poll, which does not count as progress.
    moves: Option<Vec<(u64, Option<u64>)>>,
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
                    let why = match now {
                        "rejected" => member.why.as_deref(),
                        "drifted" => Some("this version overwrites its local changes"),
                        _ => None,
                    };
                    progress!("  {}  {now}{}", member.machine, why.map_or_else(String::new, |why| format!(": {why}")));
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
        let moves: Vec<_> = awaited.iter().map(|member| (member.applied, member.done)).collect();
        // Draining members do not report each session that ends.
        let leaves = awaited.iter().any(|member| member.phase == SyncPhase::Draining);
        self.moves.replace(moves).is_some_and(|before| leaves || Some(before) != self.moves)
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

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn of(members: &[Value], set: Value, rollout: Option<Value>) -> RolloutState {
        let items: Vec<Value> = members
            .iter()
            .enumerate()
            .map(|(i, member)| {
                let mut all = json!({ "machine": format!("m{i}"), "connected": true, "applied": 1, "phase": "behind", "at": null });
                all.as_object_mut().unwrap().extend(member.as_object().unwrap().clone());
                all
            })
            .collect();
        let list = json!({ "revision": "9", "version": 2, "items": items, "rollout": rollout, "next_page": null });
        let mut all = json!({
            "name": "app", "version": 2, "newest": null, "versions_kept": 2, "in_sync": 0, "members": 1, "policy": {},
            "policy_version": 0, "taken_back": [], "created": "1", "modified": "7",
        });
        all.as_object_mut().unwrap().extend(set.as_object().unwrap().clone());
        rollout_state(&serde_json::from_value(list).unwrap(), &serde_json::from_value(all).unwrap(), 2)
    }

    #[test]
    fn version_is_live_once_every_awaited_member_has_it() {
        let has = json!({ "applied": 2, "phase": "applied" });
        let late = json!({});
        let live = |members, others| RolloutState::Live { members, others };
        assert_eq!(of(&[], json!({}), None), live(0, 0));
        assert_eq!(of(&[has.clone(), late.clone()], json!({}), None), RolloutState::GoesOn);
        for other in [json!({ "connected": false }), json!({ "pinned": true }), json!({ "phase": "disabled" })] {
            assert_eq!(of(&[has.clone(), other], json!({}), None), live(1, 1));
        }
        // The files have drifted since, or a later version was published.
        let drifted = json!({ "applied": 2, "phase": "drifted" });
        let newer = json!({ "applied": 3, "phase": "fetching" });
        assert_eq!(of(&[drifted, newer.clone()], json!({ "version": 3 }), None), live(2, 0));
        // The member's version belongs to a deleted set.
        assert_eq!(of(&[has, newer], json!({}), None), RolloutState::GoesOn);
    }

    #[test]
    fn report_about_an_older_version_is_ignored() {
        let of = |applied: u64, reported: &str, about: u64| {
            let member = json!({ "machine": "m1", "connected": true, "applied": applied, "phase": reported, "version": about, "at": null });
            phase(&serde_json::from_value(member).unwrap(), 2, 2)
        };
        assert_eq!((of(1, "applied", 1), of(1, "rejected", 1)), (SyncPhase::Behind, SyncPhase::Behind));
        assert_eq!((of(2, "applied", 2), of(1, "rejected", 2)), (SyncPhase::Applied, SyncPhase::Rejected));
        assert_eq!(of(1, "fetching", 2), SyncPhase::Fetching);
    }

    #[test]
    fn wait_ends_when_the_version_cannot_become_live() {
        let has = json!({ "applied": 2, "phase": "applied" });
        let refused = json!({ "phase": "rejected", "version": 2, "why": "check exited 1" });
        let first = json!({ "applied": 2, "phase": "rejected", "version": 2, "why": "its reload failed" });
        assert_eq!(
            of(&[first], json!({}), None),
            RolloutState::Refused(vec![("m0".into(), "its reload failed".into())])
        );
        let why = || RolloutState::Refused(vec![("m1".into(), "check exited 1".into())]);
        assert_eq!(of(&[has.clone(), refused.clone()], json!({}), None), why());
        assert_eq!(of(&[has.clone(), refused.clone(), json!({})], json!({}), None), RolloutState::GoesOn);
        // The member rejected the previous version.
        let before = json!({ "phase": "rejected", "version": 1, "why": "check exited 1" });
        assert_eq!(of(&[has.clone(), before], json!({}), None), RolloutState::GoesOn);
        let rollout = |version: u64, halted: Option<&str>| {
            Some(json!({
                "version": version, "base": 1, "released": [], "failed": [], "members": 2, "halted": halted,
                "stepped": "2026-01-01T00:00:00Z",
            }))
        };
        assert_eq!(of(&[has.clone(), refused.clone()], json!({}), rollout(2, None)), RolloutState::GoesOn);
        assert_eq!(
            of(std::slice::from_ref(&has), json!({}), rollout(2, Some("m1 failed"))),
            RolloutState::Halted { why: "m1 failed".into(), can_go_back: true }
        );
        assert_eq!(of(&[has, refused], json!({}), rollout(3, Some("m1 failed"))), why());
    }
}
