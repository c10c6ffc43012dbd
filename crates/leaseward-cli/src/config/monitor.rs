//! `leaseward config monitor`: shows each member's sync status.
//!
//! Invariants:
//! - With `--watch`, progress that produces no event (a download, a running hook) is refreshed every second.
//! - JSON lines output repeats a member only when its status has changed.

use std::cell::RefCell;
use std::collections::BTreeMap;

use leaseward_http::model::{Duration, MemberSync, MemberSyncList, RolloutView, SyncPhase};
use leaseward_state::text::counted;
use serde_json::{Value, json};

use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Column, Output, column, field, note, wide};
use crate::session::{RefreshMode, Session};

pub(super) async fn run(session: &Session, set: &str) -> Result<(), Diagnostic> {
    let printed = RefCell::new(PrintedStatuses::default());
    session
        .show_with_refresh(|| async {
            let mut members: MemberSyncList = session.api.list(Route::set(set)?.then("members")).await?;
            let in_progress = members.items.iter().any(is_in_progress);
            if session.output == Output::JsonLines {
                members.items.retain(|member| printed.borrow_mut().has_changed(member));
            }
            show(session, set, &members)?;
            Ok(if in_progress { RefreshMode::Periodic } else { RefreshMode::OnEvents })
        })
        .await
}

fn show(session: &Session, set: &str, members: &MemberSyncList) -> Result<(), Diagnostic> {
    if session.output == Output::Table {
        note!("{set} v{}", members.version);
        if let Some(rollout) = &members.rollout {
            note!("{}", rollout_line(rollout));
        }
    }
    printer::list(&session.output, members, &member_columns())?;
    if matches!(session.output, Output::Table | Output::Wide) && !members.programs.is_empty() {
        printer::line("");
        printer::list(&session.output, &json!({ "items": members.programs }), &program_columns())?;
    }
    Ok(())
}

/// Returns whether a member's status can change without an event.
fn is_in_progress(member: &MemberSync) -> bool {
    member.phase == SyncPhase::Fetching || member.running.is_some()
}

/// The status last printed for each member.
#[derive(Default)]
struct PrintedStatuses(BTreeMap<String, MemberSync>);

impl PrintedStatuses {
    /// Returns whether a member's status changed, ignoring its timing.
    fn has_changed(&mut self, member: &MemberSync) -> bool {
        let mut now = MemberSync { eta: None, ..member.clone() };
        if let Some(running) = &mut now.running {
            running.lasting = Duration::from_millis(0);
        }
        self.0.insert(now.machine.clone(), now.clone()) != Some(now)
    }
}

fn member_columns() -> Vec<Column> {
    vec![
        column("MEMBER", |member| field(member, "machine")),
        column("STATE", |member| format!("{} {}", phase_symbol(&field(member, "phase")), field(member, "phase"))),
        column("APPLIED", |member| field(member, "applied")),
        column("CONNECTED", |member| field(member, "connected")),
        column("WHY", detail_text),
        wide("WANTED", |member| field(member, "wanted")),
        wide("PINNED", |member| field(member, "pinned")),
        wide("AT", |member| field(member, "at")),
    ]
}

fn program_columns() -> Vec<Column> {
    vec![
        column("PROGRAM", |program| field(program, "name")),
        column("STATE", |program| format!("{} {}", phase_symbol(&field(program, "phase")), field(program, "phase"))),
        column("APPLIED", |program| field(program, "applied")),
        column("FILE", |program| field(program, "file")),
        column("WHY", |program| match program["version"].as_u64() {
            Some(version) => format!("v{version}: {}", field(program, "why")),
            None => "-".into(),
        }),
        wide("SESSION", |program| field(program, "session")),
        wide("AT", |program| field(program, "at")),
    ]
}

/// Returns a member's reason, running hook or fetch progress, and its pin.
fn detail_text(member: &Value) -> String {
    let status = status_text(member);
    let Some(pin) = member["pin"].as_object() else { return status };
    let version = pin
        .get("version")
        .and_then(Value::as_u64)
        .map_or_else(|| "as is".to_owned(), |version| format!("at v{version}"));
    let text_field = |key: &str| pin.get(key).and_then(Value::as_str).filter(|text_field| !text_field.is_empty());
    let by = text_field("by").map_or_else(String::new, |by| format!(" by {by}"));
    let reason = text_field("why").map_or_else(String::new, |reason| format!(": {reason}"));
    let status = if status == "-" || status.is_empty() { String::new() } else { format!("; {status}") };
    format!("pinned {version}{by}{reason}{status}")
}

fn status_text(member: &Value) -> String {
    if let Some(running) = member["running"].as_object() {
        let text_field = |key: &str| running.get(key).and_then(Value::as_str).unwrap_or_default();
        let (hook, elapsed, timeout) = (text_field("what"), text_field("lasting"), text_field("timeout"));
        return format!(
            "{hook}ing v{} for {elapsed} (timeout {timeout}): {}",
            field(member, "version"),
            text_field("command")
        );
    }
    match (member["done"].as_u64(), member["total"].as_u64()) {
        (Some(done), Some(total)) if total > 0 => {
            let eta = crate::value::duration(&field(member, "eta"));
            let eta = eta.map_or_else(|_| String::new(), |eta| format!(", {:.0} s left", eta.as_secs_f64().ceil()));
            let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
            format!("{:.1} of {:.1} MiB ({} %){eta}", mib(done), mib(total), done * 100 / total)
        }
        _ => field(member, "why"),
    }
}

fn phase_symbol(phase: &str) -> &'static str {
    match phase {
        "applied" => "●",
        "rejected" | "drifted" => "✖",
        "disabled" => "○",
        _ => "◐",
    }
}

pub(super) fn rollout_line(rollout: &RolloutView) -> String {
    let halted = rollout.halted.as_ref().map_or_else(String::new, |reason| format!("; halted: {reason}"));
    let lost = match &rollout.lost[..] {
        [] => String::new(),
        lost => format!("; blocked by {}, disconnected after being given the version", lost.join(", ")),
    };
    let failed = match rollout.failed.len() {
        0 => String::new(),
        failed => format!(", {failed} rejected it"),
    };
    format!(
        "rollout of v{}: released to {} of {}{failed}{halted}{lost}",
        rollout.version,
        rollout.released.len(),
        counted(rollout.members, "member")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(overrides: Value) -> MemberSync {
        let mut member = json!({ "machine": "m1", "connected": true, "applied": 1, "phase": "behind", "at": null });
        member.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
        serde_json::from_value(member).unwrap()
    }

    fn runs(elapsed: &str) -> MemberSync {
        let since = "2026-01-01T00:00:00Z";
        member(json!({ "running": {
            "what": "check", "command": "true", "since": since, "lasting": elapsed, "timeout": "1m",
        } }))
    }

    #[test]
    fn fetch_progress_is_human_readable() {
        let fetches = |eta: Value| status_text(&json!({ "done": 2 << 20, "total": 16 << 20, "eta": eta }));
        assert_eq!(fetches("22407ms".into()), "2.0 of 16.0 MiB (12 %), 23 s left");
        assert_eq!(fetches(Value::Null), "2.0 of 16.0 MiB (12 %)");
    }

    #[test]
    fn each_status_change_is_printed_once() {
        let mut printed = PrintedStatuses::default();
        let fetches = |done, eta| member(json!({ "phase": "fetching", "done": done, "total": 9, "eta": eta }));
        for (member, has_changed) in [
            (member(json!({})), true),
            (member(json!({})), false),
            (member(json!({ "machine": "m2" })), true),
            (fetches(1, "8s"), true),
            (fetches(1, "7s"), false),
            (fetches(2, "7s"), true),
            (runs("1s"), true),
            (runs("2s"), false),
            (member(json!({})), true),
        ] {
            assert_eq!(printed.has_changed(&member), has_changed, "{member:?}");
        }
        assert!(
            is_in_progress(&runs("1s")) && is_in_progress(&fetches(1, "8s")) && !is_in_progress(&member(json!({})))
        );
    }
}
