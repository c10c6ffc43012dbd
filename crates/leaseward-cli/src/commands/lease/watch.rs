//! `leaseward lease watch`: prints a lease's state, then follows its events.
//!
//! Invariant: events continue from the revision of the printed state, so none is missed or repeated. If the history no
//! longer reaches back that far, the command warns and prints the state again.

use std::time::Duration;

use leaseward_http::model::{EventRecord, LeaseList, LeaseState, Time};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::Code;
use serde_json::{Value, json};

use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, field, line, note};
use crate::session::{RetryState, Session};

/// The longest wait of one poll.
const POLL: Duration = Duration::from_secs(30);

pub(super) async fn run(session: &Session, name: &str) -> Result<(), Diagnostic> {
    let events = super::events_route(name)?;
    // A list has a revision even if the lease is free, and the exact name sorts first.
    let leases = Route::from("/v1/leases").with("prefix", name).with("limit", 1);
    let mut retry = RetryState::default();
    loop {
        let Some(list) = retry.handle(session.api.get::<LeaseList>(&leases).await).await? else { continue };
        show(&session.output, &current(name, &list))?;
        let mut after = list.revision.0;
        loop {
            let response = session.api.events(events.clone(), after, POLL).await;
            if response.as_ref().is_err_and(|error| error.code == Code::Compacted) {
                note!("warning: the events after revision {after} are no longer kept; showing the current state");
                break;
            }
            let Some(page) = retry.handle(response).await? else { continue };
            for event in page.items.iter().filter(|event| event.subject == name) {
                show(&session.output, &change(event))?;
            }
            after = page.revision.0;
        }
    }
}

fn current(name: &str, list: &LeaseList) -> Value {
    let lease = list.items.iter().find(|lease| lease.name == name);
    let holder = lease.and_then(|lease| lease.holder.as_deref());
    let (state, text) = match lease {
        None => ("free", format!("{name} is free")),
        Some(lease) if lease.state == LeaseState::Held => {
            ("held", format!("{name} is held by {}, token {}", holder.unwrap_or_default(), lease.token))
        }
        Some(_) => ("delayed", format!("{name} has no holder, but cannot be acquired yet")),
    };
    json!({
        "name": name, "revision": list.revision, "at": Time::from_unix_millis(wall_millis()), "event": state,
        "holder": holder, "token": lease.map(|lease| lease.token), "text": text,
    })
}

fn change(event: &EventRecord) -> Value {
    let data = &event.data;
    let reason = data.get("why").unwrap_or(&data["event"]);
    json!({
        "name": event.subject, "revision": event.revision, "at": event.at, "event": reason,
        "holder": data["holder"], "token": data["token"], "text": event.text,
    })
}

fn show(output: &Output, record: &Value) -> Result<(), Diagnostic> {
    if matches!(output, Output::Table | Output::Wide) {
        line(&format!("{}  {}", field(record, "at"), field(record, "text")));
        return Ok(());
    }
    if *output == Output::Yaml {
        line("---");
    }
    printer::object(output, record, &[])
}
