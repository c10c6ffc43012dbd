//! Shows which running servers a new spec moves, stops or leaves misplaced.
//!
//! The prediction is advisory: if it fails, the real request reports the error.

use leaseward_http::model::{Predicted, Server, ServerFile};
use reqwest::Method;

use crate::api::route::Route;
use crate::output::printer::note;
use crate::session::Session;

/// Prints the effects of applying `new` at `route`, and returns the servers that would leave their machines.
pub(super) async fn announce(
    session: &Session,
    route: &Route,
    old: Option<&Server>,
    new: &ServerFile,
) -> Vec<Predicted> {
    if session.api.is_dry_run() || !affects_placement(old.map(|old| &old.spec), new) {
        return Vec::new();
    }
    let Ok(prediction) = session.api.call_dry_run(Method::PUT, route, Some(new), &[]).await else { return Vec::new() };
    let mut servers = prediction.servers;
    servers.retain(|planned| planned.from.is_some());
    for server in &servers {
        if server.why_not.is_some() {
            note!("warning: {}", server.sentence);
        } else if server.to != server.from {
            note!("{}", server.sentence);
        }
    }
    servers.retain(|planned| planned.to != planned.from);
    servers
}

/// Returns whether `new` changes only addresses, and the server gets them without a restart. That depends on its agent.
pub(super) async fn changes_addresses_in_place(
    session: &Session,
    route: &Route,
    old: Option<&Server>,
    new: &ServerFile,
) -> bool {
    let Some(old) = old.filter(|_| !session.api.is_dry_run()) else { return false };
    if !matches!((old.spec.to_spec(), new.to_spec()), (Ok(old), Ok(new)) if old.changes_only_addresses(&new)) {
        return false;
    }
    let prediction = session.api.call_dry_run(Method::PUT, route, Some(new), &[]).await;
    // A prediction also has moves for other causes, such as a link that has not answered yet. Those are no restart.
    let restarts = |it: &Predicted| it.server == old.name && it.to == it.from && it.why_not.is_none();
    !prediction.is_ok_and(|prediction| prediction.servers.iter().any(restarts))
}

/// A prediction runs the planner many times, so it is requested only for changes that affect placement.
fn affects_placement(old: Option<&ServerFile>, new: &ServerFile) -> bool {
    let rules = |file: &ServerFile| {
        let spec = file.to_stored().ok()?;
        let placement = (spec.priority, spec.weight, spec.migrates, spec.preemptible, spec.with);
        Some((placement, spec.candidates, spec.labels, spec.apart_from))
    };
    old.map_or(new.priority != 0 || !new.anti_affinity.is_empty(), |old| rules(old) != rules(new))
}
