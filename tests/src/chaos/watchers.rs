//! Watchers of config sets and leases. Each polls the nodes in turn for events after the last one it received.
//!
//! Lease grants are treated like config versions, with the token as the increasing number.

use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::clients::{Response, WAIT};
use super::{ClientContext, HEALED_WITHIN};
use crate::history::judge::lease_set;
use crate::history::{Record, number, op};
use crate::stamps::boot_ns;

/// Watches until the run ends and all writers have finished, and then once more, so that no final event is missed.
pub(super) async fn watch(context: ClientContext, name: &'static str, first: usize) {
    let client = context.next_client();
    let watcher = format!("watcher {name}");
    let mut api = context.api(first);
    let mut after = 0;
    // Both consistency levels must deliver every event.
    let consistency = if first.is_multiple_of(2) { "linearizable" } else { "stale" };
    let mut finished_at = None;
    loop {
        let is_last = context.writers_finished();
        // If no node responds by then, the run reports that.
        if context.should_stop() && finished_at.get_or_insert_with(Instant::now).elapsed() > HEALED_WITHIN {
            return;
        }
        let (wait, consistency) = if is_last { (0, "linearizable") } else { (WAIT.as_secs(), consistency) };
        let path =
            format!("/v1/events?kinds=config,lease&limit=1000&after={after}&wait={wait}s&consistency={consistency}");
        let record = Record::begin(op::EVENT, client, &watcher, "", boot_ns()).with_input(json!({ "after": after }));
        match api.call(Method::GET, &path, None, None).await {
            Response::Ok { body, revision: Some(revision) } => {
                let events: Vec<Value> = body["items"].as_array().into_iter().flatten().filter_map(event).collect();
                context.history.add(record.done(boot_ns(), json!({ "events": events })).at(Some(revision)));
                after = revision;
                if is_last {
                    return;
                }
            }
            Response::Refused { code, .. } if code == "LW0207" => {
                context.history.add(Record::begin(op::GAP, client, &watcher, "", boot_ns()));
                // Resume from the current revision.
                let now = api.call(Method::GET, "/v1/events?limit=1", None, None).await;
                if let Response::Ok { revision: Some(revision), .. } = now {
                    after = revision;
                }
            }
            _ => sleep(Duration::from_millis(50)).await,
        }
    }
}

fn event(item: &Value) -> Option<Value> {
    let data = &item["data"];
    let subject = item["subject"].as_str()?;
    let (set, version, value) = match data["event"].as_str()? {
        "published" => (subject.to_owned(), &data["version"], &data["message"]),
        "granted" => (lease_set(subject), &data["token"], &data["holder"]),
        _ => return None,
    };
    let revision = number(&item["revision"]);
    Some(json!({ "revision": revision, "part": item["part"], "set": set, "version": version, "value": value }))
}
