//! `leaseward lease history`: pairs the grants of a lease with their ends.
//!
//! Invariant: the current grant is listed even if its event is no longer kept.

use std::collections::BTreeMap;

use leaseward_http::model::{EventList, EventRecord, Lease, LeaseState, Time};
use serde::Serialize;
use serde_json::json;

use crate::api::not_found_as_none;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, column, field, note, wide};
use crate::session::Session;

/// Events per request: the API's maximum.
const PAGE: usize = 1_000;

/// One grant. A value is null if the event history does not have it.
#[derive(Default, Serialize)]
struct Grant {
    name: String,
    token: String,
    holder: Option<String>,
    session: Option<String>,
    granted: Option<Time>,
    ended: Option<Time>,
    /// `held`, or why the grant ended.
    state: Option<String>,
}

pub(super) async fn show(session: &Session, name: &str) -> Result<(), Diagnostic> {
    let newest = super::events_route(name)?.with("limit", PAGE);
    let (mut route, mut grants) = (newest.clone(), BTreeMap::new());
    // Paging backwards cannot fall behind compaction.
    let compacted = loop {
        let page: EventList = session.api.get(route).await?;
        page.items.iter().filter(|event| event.subject == name).for_each(|event| record(&mut grants, event));
        match page.items.first() {
            Some(oldest) if page.items.len() >= PAGE => route = newest.clone().with("before", oldest.revision),
            _ => break page.compacted,
        }
    };

    // The current holder's grant may be older than the retained history.
    let current = not_found_as_none(session.api.get::<Lease>(Route::lease(name)?).await)?;
    if let Some(lease) = current.filter(|lease| lease.state == LeaseState::Held) {
        let grant = grants.entry(lease.token.0).or_default();
        (grant.holder, grant.session) = (lease.holder, lease.session.map(|id| id.to_string()));
        (grant.granted, grant.state) = (lease.held_since, Some("held".to_owned()));
    }

    if compacted.0 > 0 {
        note!("event history is kept only from revision {compacted} on");
    }

    let named = |(token, grant): (u64, Grant)| Grant { name: name.to_owned(), token: token.to_string(), ..grant };
    let items: Vec<_> = grants.into_iter().map(named).collect();
    let columns = [
        column("TOKEN", |grant| field(grant, "token")),
        column("HOLDER", |grant| field(grant, "holder")),
        column("GRANTED", |grant| field(grant, "granted")),
        column("ENDED", |grant| field(grant, "ended")),
        column("STATE", |grant| field(grant, "state")),
        wide("SESSION", |grant| field(grant, "session")),
    ];
    printer::list(&session.output, &json!({ "items": items, "compacted": compacted }), &columns)
}

fn record(grants: &mut BTreeMap<u64, Grant>, event: &EventRecord) {
    let text = |key: &str| event.data[key].as_str().map(str::to_owned);
    let Some(token) = text("token").and_then(|token| token.parse().ok()) else { return };
    let grant = grants.entry(token).or_default();
    match event.data["event"].as_str() {
        Some("granted") => {
            (grant.holder, grant.session, grant.granted) = (text("holder"), text("session"), Some(event.at));
        }
        Some("ended") => (grant.ended, grant.state) = (Some(event.at), text("why")),
        _ => {}
    }
}
