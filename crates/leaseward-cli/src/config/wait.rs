//! Waits for members to apply a published version, and reports their progress.
//!
//! Invariants:
//! - The version is committed, and reported as committed, before the wait begins.
//! - Disconnected, pinned and disabled members are counted but not waited for.
//! - The timeout restarts whenever a member makes progress.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_http::model::{ConfigSet, MemberSync, MemberSyncList, RolloutView, SyncPhase};
use leaseward_http::needs_takeover;
use leaseward_state::Code;
use tokio::time::{Instant, sleep_until};

use super::monitor::rollout_line;
use super::query::policy;
use super::synced::find_rollback;
use crate::api::not_found_as_none;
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
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// How far a published version has rolled out.
#[derive(Debug, PartialEq, Eq)]
enum RolloutState {
    /// Some members do not have the version yet.
    InProgress,
    /// Every awaited member has the version.
    Live { members: usize, others: usize },
    /// The version was rolled back.
    RolledBack(String),
    /// The rollout is halted.
    Halted { reason: String, can_roll_back: bool },
    /// Every awaited member has the version or rejected it. Lists each rejection with its member and reason.
    Refused(Vec<(String, String)>),
}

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
    let state = RefCell::new(RolloutState::InProgress);
    let last_progress = Cell::new(Instant::now());
    let time_limit = Cell::new(session.global.timeout);
    let next_poll = Cell::new(Instant::now());
    let poll = async || {
        sleep_until(next_poll.get()).await;
        let now = fetch_rollout_state(session, set, version, |members, newest| {
            let pause = POLL_INTERVAL_PER_MEMBER * u32::try_from(members.len()).unwrap_or(u32::MAX);
            next_poll.set(Instant::now() + pause.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
            if reporter.borrow_mut().report(members, version, newest) {
                last_progress.set(Instant::now());
            }
            time_limit.set(session.global.timeout.saturating_add(time_to_sync(members)));
        });
        *state.borrow_mut() = now.await?;
        Ok(*state.borrow() != RolloutState::InProgress)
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

    let ProgressReporter { caveats, unmanaged, .. } = reporter.into_inner();
    caveats.iter().take(REFUSALS_NAMED).for_each(|caveat| note!("warning: {set}: {caveat}"));
    report_outcome(set, version, state.into_inner(), &unmanaged)
}

/// Returns how long a slow disk needs to sync the largest amount that a member has just written.
fn time_to_sync(members: &[MemberSync]) -> Duration {
    let fetched = members.iter().filter(|member| is_awaited(member) && member.done == member.total);
    Duration::from_secs(fetched.filter_map(|member| member.total).max().unwrap_or(0) / SLOW_DISK_BYTES)
}

async fn fetch_rollout_state(
    session: &Session,
    set: &str,
    version: u64,
    report: impl FnOnce(&[MemberSync], u64),
) -> Result<RolloutState, Diagnostic> {
    // The members are read first, so that a rollback after their reports is noticed.
    let members = not_found_as_none(session.api.list::<MemberSyncList>(Route::set(set)?.then("members")).await)?;
    let config_set = not_found_as_none(session.api.get::<ConfigSet>(Route::set(set)?).await)?;
    let (Some(members), Some(config_set)) = (members, config_set) else {
        return Ok(RolloutState::RolledBack("the set was deleted".into()));
    };
    if let Some((_, reason)) = find_rollback(session, &config_set, Some(version)).await? {
        return Ok(RolloutState::RolledBack(reason));
    }
    report(&members.items, config_set.version);
    Ok(rollout_state(&members, &config_set, version))
}

fn rollout_state(members: &MemberSyncList, set: &ConfigSet, version: u64) -> RolloutState {
    let rollout = members.rollout.as_ref().filter(|rollout| rollout.version == version);
    if let Some(RolloutView { halted: Some(reason), base, .. }) = rollout {
        return RolloutState::Halted { reason: reason.clone(), can_roll_back: *base != 0 };
    }
    let (mut live, mut refused, mut others, mut pending) = (0, Vec::new(), 0, 0);
    for member in &members.items {
        if has(member, version, set.version) {
            live += 1;
        } else if !is_awaited(member) {
            others += 1;
        } else if let (SyncPhase::Rejected, Some(rejected_version)) = (member.phase, member.version)
            && rejected_version >= version
        {
            refused.push((member.machine.clone(), member.why.clone().unwrap_or_default()));
        } else {
            pending += 1;
        }
    }
    // A rollout handles rejections by its own policy.
    if pending > 0 || (!refused.is_empty() && rollout.is_some()) {
        return RolloutState::InProgress;
    }
    if refused.is_empty() { RolloutState::Live { members: live, others } } else { RolloutState::Refused(refused) }
}

/// Returns whether a member has this version or a later one. A recreated set whose name was forgotten restarts
/// its numbering, so a member's version of the deleted set may exceed the newest.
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

/// `unmanaged` names the members that reject the version because their directories hold other files.
fn report_outcome(set: &str, version: u64, state: RolloutState, unmanaged: &[String]) -> Result<(), Diagnostic> {
    let with_takeover = |error: Diagnostic| {
        match unmanaged.first() {
        Some(machine) => error.hint(format!(
            "leaseward config takeover {set} DIR --machine {machine}      run there, to replace its files and keep a copy"
        )),
        None => error,
    }
    };
    match state {
        RolloutState::InProgress => Ok(()),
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
        RolloutState::RolledBack(reason) => {
            Err(Diagnostic::new(Code::RolledBack, format!("{set} v{version} was rolled back"))
                .cause(reason)
                .hint(format!("leaseward config history {set}      show the current version and its reason")))
        }
        RolloutState::Halted { reason, can_roll_back } => {
            let halted = Diagnostic::new(Code::NotLiveEverywhere, format!("rollout of {set} v{version} is halted"))
                .cause(reason)
                .hint(format!("leaseward config monitor {set}             show each member's status"))
                .hint(format!("leaseward config rollout {set} resume      continue, skipping failed members"));
            let abort = format!("leaseward config rollout {set} abort       roll back all members");
            Err(with_takeover(if can_roll_back { halted.hint(abort) } else { halted }))
        }
        RolloutState::Refused(refusals) => {
            let count = refusals.len();
            let mut reasons: Vec<_> = refusals
                .into_iter()
                .take(REFUSALS_NAMED)
                .map(|(machine, reason)| format!("{machine}: {reason}"))
                .collect();
            if count > REFUSALS_NAMED {
                reasons.push(format!("and {} more", count - REFUSALS_NAMED));
            }
            let members =
                if count == 1 { "1 member rejected it".into() } else { format!("{count} members rejected it") };
            let error =
                Diagnostic::new(Code::NotLiveEverywhere, format!("{set} v{version} is published, but {members}"))
                    .cause(reasons.join("; "))
                    .hint(format!("leaseward config monitor {set}      show each member's status"));
            if unmanaged.len() == count {
                return Err(with_takeover(error));
            }
            Err(with_takeover(error)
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
    member_progress: Option<Vec<(u64, Option<u64>)>>,
    /// Why programs may not read the version on members that have it.
    caveats: Vec<String>,
    /// The members whose directories need a takeover.
    unmanaged: Vec<String>,
}

impl ProgressReporter {
    /// Prints the changes, and returns whether there was progress.
    fn report(&mut self, members: &[MemberSync], version: u64, newest: u64) -> bool {
        let awaited: Vec<&MemberSync> = members.iter().filter(|member| is_awaited(member)).collect();
        let is_settled = |member: &&&MemberSync| matches!(member.phase, SyncPhase::Applied | SyncPhase::Drifted);
        let settled = awaited.iter().filter(is_settled).filter(|member| has(member, version, newest));
        self.caveats =
            settled.filter_map(|member| Some(format!("{}: {}", member.machine, member.why.as_ref()?))).collect();
        self.unmanaged = awaited.iter().filter(|it| needs_takeover(it)).map(|it| it.machine.clone()).collect();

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

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn state_for(members: &[Value], set: Value, rollout: Option<Value>) -> RolloutState {
        let items: Vec<Value> = members
            .iter()
            .enumerate()
            .map(|(i, member)| {
                let mut object = json!({ "machine": format!("m{i}"), "connected": true, "applied": 1, "phase": "behind", "at": null });
                object.as_object_mut().unwrap().extend(member.as_object().unwrap().clone());
                object
            })
            .collect();
        let list = json!({ "revision": "9", "version": 2, "items": items, "rollout": rollout, "next_page": null });
        let mut object = json!({
            "name": "app", "version": 2, "newest": null, "versions_kept": 2, "in_sync": 0, "members": 1, "policy": {},
            "policy_version": 0, "taken_back": [], "created": "1", "modified": "7",
        });
        object.as_object_mut().unwrap().extend(set.as_object().unwrap().clone());
        rollout_state(&serde_json::from_value(list).unwrap(), &serde_json::from_value(object).unwrap(), 2)
    }

    #[test]
    fn version_is_live_once_every_awaited_member_has_it() {
        let has = json!({ "applied": 2, "phase": "applied" });
        let pending = json!({});
        let live = |members, others| RolloutState::Live { members, others };
        assert_eq!(state_for(&[], json!({}), None), live(0, 0));
        assert_eq!(state_for(&[has.clone(), pending.clone()], json!({}), None), RolloutState::InProgress);
        for other in [json!({ "connected": false }), json!({ "pinned": true }), json!({ "phase": "disabled" })] {
            assert_eq!(state_for(&[has.clone(), other], json!({}), None), live(1, 1));
        }
        // The files have drifted since, or a later version was published.
        let drifted = json!({ "applied": 2, "phase": "drifted" });
        let newer = json!({ "applied": 3, "phase": "fetching" });
        assert_eq!(state_for(&[drifted, newer.clone()], json!({ "version": 3 }), None), live(2, 0));
        // The member's version belongs to a deleted set.
        assert_eq!(state_for(&[has, newer], json!({}), None), RolloutState::InProgress);
    }

    #[test]
    fn report_about_an_older_version_is_ignored() {
        let phase_for = |applied: u64, reported: &str, reported_version: u64| {
            let member = json!({ "machine": "m1", "connected": true, "applied": applied, "phase": reported, "version": reported_version, "at": null });
            phase(&serde_json::from_value(member).unwrap(), 2, 2)
        };
        assert_eq!((phase_for(1, "applied", 1), phase_for(1, "rejected", 1)), (SyncPhase::Behind, SyncPhase::Behind));
        assert_eq!(
            (phase_for(2, "applied", 2), phase_for(1, "rejected", 2)),
            (SyncPhase::Applied, SyncPhase::Rejected)
        );
        assert_eq!(phase_for(1, "fetching", 2), SyncPhase::Fetching);
    }

    #[test]
    fn wait_ends_when_the_version_cannot_become_live() {
        let has = json!({ "applied": 2, "phase": "applied" });
        let refused = json!({ "phase": "rejected", "version": 2, "why": "check exited 1" });
        let first = json!({ "applied": 2, "phase": "rejected", "version": 2, "why": "its reload failed" });
        assert_eq!(
            state_for(&[first], json!({}), None),
            RolloutState::Refused(vec![("m0".into(), "its reload failed".into())])
        );
        let refused_state = || RolloutState::Refused(vec![("m1".into(), "check exited 1".into())]);
        assert_eq!(state_for(&[has.clone(), refused.clone()], json!({}), None), refused_state());
        assert_eq!(state_for(&[has.clone(), refused.clone(), json!({})], json!({}), None), RolloutState::InProgress);
        // The member rejected the previous version.
        let before = json!({ "phase": "rejected", "version": 1, "why": "check exited 1" });
        assert_eq!(state_for(&[has.clone(), before], json!({}), None), RolloutState::InProgress);
        let rollout = |version: u64, halted: Option<&str>| {
            Some(json!({
                "version": version, "base": 1, "released": [], "failed": [], "members": 2, "halted": halted,
                "stepped": "2026-01-01T00:00:00Z",
            }))
        };
        assert_eq!(state_for(&[has.clone(), refused.clone()], json!({}), rollout(2, None)), RolloutState::InProgress);
        assert_eq!(
            state_for(std::slice::from_ref(&has), json!({}), rollout(2, Some("m1 failed"))),
            RolloutState::Halted { reason: "m1 failed".into(), can_roll_back: true }
        );
        assert_eq!(state_for(&[has, refused], json!({}), rollout(3, Some("m1 failed"))), refused_state());
    }
}
