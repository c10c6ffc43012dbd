//! The outcome of publishing a version of a config set: whether its members have it.
//!
//! Invariants:
//! - Disconnected, pinned and disabled members are counted but not waited for.
//! - A member's report about an older version says nothing about this one.

use leaseward_state::Code;
use leaseward_state::text::counted;

use crate::config::explain::needs_takeover;
use crate::model::{ActionOutcome, ConfigSet, MemberSync, RolloutView, SyncPhase};

/// The number of members that an outcome names in one list.
const NAMED_MAX: usize = 5;

/// Returns the outcome of a version that was rolled back for this reason.
#[must_use]
pub fn rolled_back(set: &str, version: u64, reason: String) -> ActionOutcome {
    ActionOutcome::failed(Code::RolledBack, format!("{set} v{version} was rolled back"))
        .because([reason])
        .hint(format!("leaseward config history {set}"), "show the current version and its reason")
}

/// Returns the outcome of a version that was not rolled back, from all members of its set. If the members watch servers
/// (`is_watched`), the version can fail until its rollout ends.
#[must_use]
pub fn published(set: &ConfigSet, members: &[MemberSync], version: u64, is_watched: bool) -> ActionOutcome {
    let (name, tally) = (&set.name, Tally::of(members, version, set.version));
    let rollout = set.rollout.as_ref().filter(|rollout| rollout.version == version);
    let progress =
        |member: &&MemberSync| format!("{}: {}", member.machine, phase(member, version, set.version).as_str());

    let outcome = match rollout {
        Some(RolloutView { halted: Some(reason), base, .. }) => {
            halted(name, version, *base != 0).because([reason.clone()])
        }
        // A rollout handles rejections by its own policy.
        _ if !tally.pending.is_empty() || rollout.is_some() && !tally.rejecting.is_empty() => {
            let sentence =
                format!("{name} v{version}: live on {} of {}", tally.live.len(), counted(members.len(), "member"));
            let waits = tally.rejecting.iter().map(|it| rejection(it)).chain(tally.pending.iter().map(progress));
            ActionOutcome::running(sentence).because(first_few(waits.collect()))
        }
        Some(rollout) if is_watched && rollout.lost.is_empty() && tally.live.iter().any(|it| is_awaited(it)) => {
            let members = counted(tally.live.len(), "member");
            ActionOutcome::running(format!("{name} v{version}: live on {members}, and in its last bake time"))
        }
        _ if tally.rejecting.is_empty() => live(name, version, &tally),
        _ => rejected(name, version, &tally.rejecting),
    };
    with_caveats(with_takeover(outcome, name, &tally.rejecting), name, &tally.live)
}

/// The members of a set, by what they have done with one version.
#[derive(Default)]
struct Tally<'a> {
    live: Vec<&'a MemberSync>,
    rejecting: Vec<&'a MemberSync>,
    pending: Vec<&'a MemberSync>,
    not_awaited: usize,
}

impl<'a> Tally<'a> {
    fn of(members: &'a [MemberSync], version: u64, newest: u64) -> Self {
        let mut tally = Self::default();
        for member in members {
            match phase(member, version, newest) {
                SyncPhase::Applied => tally.live.push(member),
                _ if !is_awaited(member) => tally.not_awaited += 1,
                SyncPhase::Rejected => tally.rejecting.push(member),
                _ => tally.pending.push(member),
            }
        }
        tally
    }
}

/// Returns a member's progress towards this version or a later one.
#[must_use]
pub fn phase(member: &MemberSync, version: u64, newest: u64) -> SyncPhase {
    // If the reload of a first version failed, its files stay on disk although no program loaded them.
    let is_refused = member.phase == SyncPhase::Rejected && member.version == Some(member.applied);
    // A recreated set whose name was forgotten restarts its numbering, so a version of the deleted set may be higher.
    let has_version = !is_refused && (version..=newest.max(version)).contains(&member.applied);
    match member.phase {
        _ if has_version => SyncPhase::Applied,
        // The member's report concerns an older version.
        SyncPhase::Applied => SyncPhase::Behind,
        SyncPhase::Rejected if member.version.is_none_or(|refused| refused < version) => SyncPhase::Behind,
        phase => phase,
    }
}

/// Returns whether a new version waits for this member.
#[must_use]
pub fn is_awaited(member: &MemberSync) -> bool {
    member.connected && !member.pinned && member.phase != SyncPhase::Disabled
}

fn live(set: &str, version: u64, tally: &Tally<'_>) -> ActionOutcome {
    let members = match tally.live.len() {
        0 => "not live on any member yet".to_owned(),
        members => format!("live on {}", counted(members, "member")),
    };
    let others = match tally.not_awaited {
        0 => String::new(),
        others => format!("; did not wait for {others} disconnected, pinned or disabled"),
    };
    ActionOutcome::done(format!("{set} v{version}: {members}{others}"))
}

fn halted(set: &str, version: u64, can_roll_back: bool) -> ActionOutcome {
    let halted = ActionOutcome::failed(Code::NotLiveEverywhere, format!("rollout of {set} v{version} is halted"))
        .hint(format!("leaseward config monitor {set}"), "show each member's status")
        .hint(format!("leaseward config rollout {set} resume"), "continue, skipping failed members");
    if can_roll_back {
        halted.hint(format!("leaseward config rollout {set} abort"), "roll back all members")
    } else {
        halted
    }
}

fn rejected(set: &str, version: u64, members: &[&MemberSync]) -> ActionOutcome {
    let sentence = format!("{set} v{version} is published, but {} rejected it", counted(members.len(), "member"));
    let outcome = ActionOutcome::failed(Code::NotLiveEverywhere, sentence)
        .because(first_few(members.iter().map(|it| rejection(it)).collect()))
        .hint(format!("leaseward config monitor {set}"), "show each member's status");
    if members.iter().all(|it| needs_takeover(it)) {
        return outcome;
    }
    outcome
        .hint(format!("leaseward config sync {set}"), "retry after fixing the cause")
        .hint(format!("leaseward config history {set}"), "list versions to roll back to")
}

fn rejection(member: &MemberSync) -> String {
    format!("{}: {}", member.machine, member.why.as_deref().unwrap_or("rejected"))
}

fn first_few(mut lines: Vec<String>) -> Vec<String> {
    let more = lines.len().saturating_sub(NAMED_MAX);
    lines.truncate(NAMED_MAX);
    lines.extend((more > 0).then(|| format!("and {more} more")));
    lines
}

/// Adds the fix for a member that rejects the version because its directory holds other files.
fn with_takeover(outcome: ActionOutcome, set: &str, rejecting: &[&MemberSync]) -> ActionOutcome {
    let Some(MemberSync { machine, .. }) = rejecting.iter().find(|it| needs_takeover(it)) else { return outcome };
    let command = format!("leaseward config takeover {set} DIR --machine {machine}");
    outcome.hint(command, "run there, to replace its files and keep a copy")
}

/// Adds why programs may not read the version on members that have it, such as a local edit that remains.
fn with_caveats(outcome: ActionOutcome, set: &str, live: &[&MemberSync]) -> ActionOutcome {
    let settled =
        || live.iter().filter(|it| is_awaited(it) && matches!(it.phase, SyncPhase::Applied | SyncPhase::Drifted));
    let caveats = settled().filter_map(|member| Some(format!("{set}: {}: {}", member.machine, member.why.as_ref()?)));
    let outcome = outcome.warn(first_few(caveats.collect()));
    let Some(MemberSync { machine, .. }) = settled().find(|it| it.phase == SyncPhase::Drifted) else { return outcome };
    outcome.hint(format!("leaseward config diff {set} --machine {machine}"), "show the local edits that remain")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::model::OperationPhase::{Done, Failed, Running};

    fn merged<T: serde::de::DeserializeOwned>(mut object: Value, overrides: &Value) -> T {
        object.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
        serde_json::from_value(object).unwrap()
    }

    /// Returns the outcome of v2. The arguments override the keys of members that are behind, and of the set.
    fn outcome(members: &[&Value], set: &Value) -> ActionOutcome {
        let member = |(i, overrides): (usize, &&Value)| {
            let behind = json!({ "machine": format!("m{i}"), "connected": true, "applied": 1, "phase": "behind" });
            merged::<MemberSync>(behind, overrides)
        };
        let plain = json!({
            "name": "app", "version": 2, "versions_kept": 2, "in_sync": 0, "members": 1, "policy": {},
            "policy_version": 0, "created": "1", "modified": "7",
        });
        published(&merged(plain, set), &members.iter().enumerate().map(member).collect::<Vec<_>>(), 2, true)
    }

    #[test]
    fn version_is_live_once_every_awaited_member_has_it() {
        let (has, plain) = (&json!({ "applied": 2, "phase": "applied" }), &json!({}));
        assert_eq!(outcome(&[], plain), ActionOutcome::done("app v2: not live on any member yet".into()));
        assert_eq!(outcome(&[has, plain], plain).phase, Running);
        for other in [json!({ "connected": false }), json!({ "pinned": true }), json!({ "phase": "disabled" })] {
            let sentence = "app v2: live on 1 member; did not wait for 1 disconnected, pinned or disabled";
            assert_eq!(outcome(&[has, &other], plain), ActionOutcome::done(sentence.into()));
        }
        // An edit remains, or a later version was published.
        let drifted = &json!({ "applied": 2, "phase": "drifted", "why": "a.conf (content)" });
        let newer = &json!({ "applied": 3, "phase": "fetching" });
        let edited = outcome(&[drifted, newer], &json!({ "version": 3 }));
        assert_eq!((edited.phase, edited.warnings), (Done, vec!["app: m0: a.conf (content)".to_owned()]));
        // The member's version belongs to a deleted set.
        assert_eq!(outcome(&[has, newer], plain).phase, Running);
    }

    #[test]
    fn report_about_an_older_version_is_ignored() {
        for phase in ["applied", "rejected"] {
            let now = outcome(&[&json!({ "phase": phase, "version": 1 })], &json!({}));
            assert_eq!((now.phase, now.because), (Running, vec!["m0: behind".to_owned()]));
        }
    }

    #[test]
    fn version_has_failed_once_it_cannot_become_live() {
        let (has, plain) = (&json!({ "applied": 2, "phase": "applied" }), &json!({}));
        let refused = &json!({ "phase": "rejected", "version": 2, "why": "check exited 1" });
        let first = &json!({ "applied": 2, "phase": "rejected", "version": 2, "why": "its reload failed" });
        let failed = outcome(&[first, refused, has], plain);
        assert_eq!(
            (failed.phase, failed.sentence.as_str()),
            (Failed, "app v2 is published, but 2 members rejected it")
        );
        assert_eq!(failed.because, ["m0: its reload failed", "m1: check exited 1"]);
        assert_eq!(outcome(&[refused; 7], plain).because[NAMED_MAX..], ["and 2 more"]);
        assert_eq!(outcome(&[has, refused, plain], plain).phase, Running);

        let rolling = |version: u64, halted: Option<&str>| {
            json!({ "rollout": {
                "version": version, "base": 1, "released": [], "failed": [], "members": 2, "halted": halted,
                "stepped": "2026-01-01T00:00:00Z",
            } })
        };
        assert_eq!(outcome(&[has, refused], &rolling(2, None)).phase, Running);
        assert_eq!(outcome(&[has], &rolling(2, None)).phase, Running, "its server can still crash");
        let halted = outcome(&[has], &rolling(2, Some("m1 failed")));
        assert_eq!((halted.phase, halted.because), (Failed, vec!["m1 failed".to_owned()]));
        assert_eq!(outcome(&[has, refused], &rolling(3, Some("m1 failed"))), outcome(&[has, refused], plain));
    }
}
