//! Describes the events of config sets.

use leaseward_state::Event;
use leaseward_state::config::{SetStep, SyncState};
use leaseward_state::event::RolloutChange;
use serde_json::{Value, json};

use super::view;

pub(crate) fn describe(event: &Event) -> (String, Value) {
    match event {
        Event::SetPublished { set, version, author, message } => (
            format!("{set} v{version} published by {author}: {message}"),
            json!({ "event": "published", "version": version, "author": author, "message": message }),
        ),
        Event::SetRemoved { set } => (format!("{set} removed"), json!({ "event": "removed" })),
        Event::SyncReported { machine, set, applied, state } => {
            let (label, details) = match state {
                SyncState::Behind => ("behind", String::new()),
                SyncState::Fetching { version, .. } => ("fetching", format!(" v{version}")),
                SyncState::OnDisk { version } => ("on_disk", format!(" v{version}")),
                SyncState::Applied => ("applied", String::new()),
                SyncState::Rejected { version, why } => ("rejected", format!(" v{version}: {why}")),
                SyncState::Drifted { paths, all } => ("drifted", format!(": {}", view::drifted(paths, *all))),
                SyncState::Draining => ("draining", String::new()),
                SyncState::Disabled => ("disabled", String::new()),
                // An earlier release recorded the command with its arguments.
                SyncState::Running { version, step, .. } => match step {
                    SetStep::Check => ("checking", format!(" v{version}")),
                    SetStep::Reload => ("reloading", format!(" v{version}")),
                },
            };
            let live = if *applied == 0 { "no version".to_owned() } else { format!("v{applied}") };
            let text = format!("{set} on {machine}: {live} is live, {}{details}", label.replace('_', " "));
            let machine = machine.as_str();
            (text, json!({ "event": "synced", "machine": machine, "applied": applied, "phase": label }))
        }
        Event::ProgramReported { session, name, report } => {
            let (set, file, applied) = (&report.set, &report.file, report.applied);
            let (label, details) = match &report.rejected {
                None => ("applied", String::new()),
                Some(rejected) => ("rejected", format!(", rejected v{}: {}", rejected.version, rejected.why)),
            };
            (
                format!("{set}: program {name} uses v{applied} of {file}{details}"),
                json!({
                    "event": "program", "program": name, "session": session.to_string(), "file": file,
                    "applied": applied, "phase": label,
                }),
            )
        }
        Event::SetDefined { set, version } => {
            (format!("{set} policy updated to v{version}"), json!({ "event": "defined", "version": version }))
        }
        Event::SetPinned { set, machine, pin } => {
            let target = machine.as_ref().map_or("every member".to_owned(), ToString::to_string);
            let machine = machine.as_ref().map(ToString::to_string);
            match pin {
                None => (format!("{set} unpinned for {target}"), json!({ "event": "unpinned", "machine": machine })),
                Some(pin) => {
                    let place = pin.version.map_or("its current files".to_owned(), |version| format!("v{version}"));
                    (
                        format!("{set}: {} pinned {target} to {place}: {}", pin.by, pin.why),
                        json!({ "event": "pinned", "machine": machine, "version": pin.version, "by": pin.by, "why": pin.why }),
                    )
                }
            }
        }
        Event::RolloutChanged { set, version, change } => {
            let (label, text, details) = match change {
                RolloutChange::Begun => ("begun", "rollout started".to_owned(), json!(null)),
                RolloutChange::Released(machines) => {
                    let names: Vec<String> = machines.iter().map(ToString::to_string).collect();
                    ("released", format!("released to {}", names.join(", ")), json!(names))
                }
                RolloutChange::Halted(why) => ("halted", format!("rollout halted: {why}"), json!(why)),
                RolloutChange::Resumed(by) => ("resumed", format!("rollout resumed by {by}"), json!(by)),
                RolloutChange::RolledBack(why) => ("rolled_back", format!("rolled back: {why}"), json!(why)),
                RolloutChange::Finished => ("finished", "rollout finished".to_owned(), json!(null)),
            };
            (
                format!("{set} v{version} {text}"),
                json!({ "event": "rollout", "version": version, "change": label, "more": details }),
            )
        }
        _ => Default::default(),
    }
}
