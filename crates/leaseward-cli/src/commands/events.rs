//! `leaseward events`: prints or follows the event history.

use std::time::Duration;

use leaseward_http::limits::PAGE_MAX;
use leaseward_http::model::{EventList, EventRecord};
use leaseward_state::Code;

use crate::api::route::Route;
use crate::args::EventsArguments;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, column, field, line, note};
use crate::session::{RetryState, Session};

/// How many times in a row the next events may be compacted before they are fetched.
const COMPACTION_RETRIES_MAX: usize = 5;

/// How long each long poll of `--follow` waits for an event.
const FOLLOW_POLL_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn run(session: &Session, arguments: EventsArguments) -> Result<(), Diagnostic> {
    let mut after = arguments.after.unwrap_or(0);
    let window = [("since", arguments.since), ("until", arguments.until)];
    let base_route = window.into_iter().fold(Route::from("/v1/events"), |route, (key, time)| match time {
        Some(time) => route.with(key, time),
        None => route,
    });

    let mut is_catching_up = true;
    let mut compactions = 0;
    let mut retry = arguments.follow.then(RetryState::default);
    let mut is_complete = true;
    let mut events = Vec::new();
    loop {
        let wait = if is_catching_up { Duration::ZERO } else { FOLLOW_POLL_TIMEOUT };
        let mut list = match session.api.events(base_route.clone(), after, wait).await {
            // The revision was compacted, so continue with the oldest kept events. They may be gone too by the next
            // request.
            Err(error) if error.code == Code::Compacted && compactions < COMPACTION_RETRIES_MAX => {
                compactions += 1;
                // Fetch the newest retained event before --since. The window is complete only if that event follows
                // the compaction: a restore keeps some events from before its gap.
                let before =
                    arguments.since.iter().fold(Route::from("/v1/events"), |route, since| route.with("until", since));
                let retained = session.api.get::<EventList>(before.with("limit", 1)).await;
                let Some(retained) = handle_result(retry.as_mut(), retained).await? else { continue };

                // An --after beyond the newest revision is not a gap that can be skipped.
                if after > retained.revision.0 && is_catching_up {
                    return Err(error);
                }

                let is_window_complete = arguments.since.is_some()
                    && retained.items.iter().any(|event| event.revision.0 > retained.compacted.0);
                if !is_window_complete {
                    note!("event history is kept only from revision {} on", retained.compacted.0);
                    is_complete = false;
                }
                after = retained.compacted.0;
                continue;
            }
            result => match handle_result(retry.as_mut(), result).await? {
                Some(list) => list,
                None => continue,
            },
        };
        compactions = 0;

        // Advance the cursor before filtering, so that a page without a match is not fetched again.
        let page_len = list.items.len();
        if let Some(last) = list.items.last() {
            after = last.revision.0;
        } else if !is_catching_up {
            after = after.max(list.revision.0);
        }

        list.items.retain(|event| matches(event, arguments.object.as_deref()));
        if arguments.follow {
            show(session, &list)?;
        } else {
            events.append(&mut list.items);
        }

        if page_len >= PAGE_MAX {
            continue;
        }

        if !arguments.follow {
            if events.is_empty() && matches!(session.output, Output::Table | Output::Wide) {
                note!("no events{}", if is_complete { "" } else { " in the retained history" });
            }
            return show(session, &EventList { items: events, ..list });
        }
        is_catching_up = false;
    }
}

async fn handle_result<T>(
    retry: Option<&mut RetryState>,
    result: Result<T, Diagnostic>,
) -> Result<Option<T>, Diagnostic> {
    match retry {
        Some(retry) => retry.handle(result).await,
        None => result.map(Some),
    }
}

fn matches(event: &EventRecord, object: Option<&str>) -> bool {
    match object.map(|object| object.split_once('/').unwrap_or((object, ""))) {
        None => true,
        Some((kind, "")) => event.kind == kind,
        Some((kind, name)) => {
            (event.kind == kind && event.subject == name)
                || (event.kind == "lease" && event.subject == format!("{kind}/{name}"))
        }
    }
}

fn show(session: &Session, list: &EventList) -> Result<(), Diagnostic> {
    match session.output {
        Output::Table | Output::Wide => {
            for event in &list.items {
                let by =
                    event.data["principal"].as_str().map(|principal| format!(" [{principal}]")).unwrap_or_default();
                line(&format!("{}  {:<8} {:<24} {}{by}", event.at, event.kind, event.subject, event.text));
            }
            Ok(())
        }
        _ => printer::list(&session.output, list, &[column("EVENT", |event| field(event, "text"))]),
    }
}
