//! `leaseward events`: prints or follows the event history.

use std::time::Duration;

use leaseward_http::model::{EventList, EventRecord};
use leaseward_state::Code;

use crate::api::route::Route;
use crate::args::EventsArguments;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, column, field, line, note};
use crate::session::{RetryState, Session};

/// How many times in a row the next events may be compacted before they are fetched.
const TRIES: usize = 5;

pub(crate) async fn run(session: &Session, arguments: EventsArguments) -> Result<(), Diagnostic> {
    let mut after = arguments.after.unwrap_or(0);
    let window = [("since", arguments.since), ("until", arguments.until)];
    let chosen = window.into_iter().fold(Route::from("/v1/events"), |route, (key, time)| match time {
        Some(time) => route.with(key, time),
        None => route,
    });
    let (mut first, mut behind, mut trouble) = (true, 0, arguments.follow.then(RetryState::default));
    let (mut is_whole, mut found) = (true, Vec::new());
    loop {
        let wait = if first { Duration::ZERO } else { Duration::from_secs(30) };
        let mut list = match session.api.events(chosen.clone(), after, wait).await {
            // The revision was compacted, so continue with the oldest kept events. They may be gone too by the next
            // request.
            Err(error) if error.code == Code::Compacted && behind < TRIES => {
                behind += 1;
                // The newest one that is kept of those before the window. A restore keeps some from before its gap.
                let before =
                    arguments.since.iter().fold(Route::from("/v1/events"), |route, since| route.with("until", since));
                let kept = session.api.get::<EventList>(before.with("limit", 1)).await;
                let Some(kept) = passed(trouble.as_mut(), kept).await? else { continue };
                if after > kept.revision.0 && first {
                    return Err(error);
                }
                let is_window_whole =
                    arguments.since.is_some() && kept.items.iter().any(|it| it.revision.0 > kept.compacted.0);
                if !is_window_whole {
                    note!("event history is kept only from revision {} on", kept.compacted.0);
                    is_whole = false;
                }
                after = kept.compacted.0;
                continue;
            }
            answer => match passed(trouble.as_mut(), answer).await? {
                Some(list) => list,
                None => continue,
            },
        };
        behind = 0;
        let full = list.items.len();
        if let Some(last) = list.items.last() {
            after = last.revision.0;
        } else if !first {
            after = after.max(list.revision.0);
        }
        list.items.retain(|event| matches(event, arguments.object.as_deref()));
        if arguments.follow {
            show(session, &list)?;
        } else {
            found.append(&mut list.items);
        }
        if full >= 1_000 {
            continue;
        }
        if !arguments.follow {
            if found.is_empty() && matches!(session.output, Output::Table | Output::Wide) {
                note!("no events{}", if is_whole { "" } else { " in the retained history" });
            }
            return show(session, &EventList { items: found, ..list });
        }
        first = false;
    }
}

async fn passed<T>(trouble: Option<&mut RetryState>, answer: Result<T, Diagnostic>) -> Result<Option<T>, Diagnostic> {
    match trouble {
        Some(trouble) => trouble.pass(answer).await,
        None => answer.map(Some),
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
                let by = event.data["principal"].as_str().map(|who| format!(" [{who}]")).unwrap_or_default();
                line(&format!(
                    "{}  {:<8} {:<24} {}{by}",
                    event.at.to_string().split('T').nth(1).unwrap_or_default().trim_end_matches('Z'),
                    event.kind,
                    event.subject,
                    event.text
                ));
            }
            Ok(())
        }
        _ => printer::list(&session.output, list, &[column("EVENT", |event| field(event, "text"))]),
    }
}
