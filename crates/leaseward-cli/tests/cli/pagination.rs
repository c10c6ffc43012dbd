//! Tests paginated lists and compacted event history.

use serde_json::{Value, json};

use crate::fake::{Fake, Response, ok, refusal, stderr};

/// Returns the value of a query parameter.
fn query_parameter<'a>(path: &'a str, name: &str) -> Option<&'a str> {
    let query = path.split_once('?')?.1;
    query.split('&').find_map(|pair| pair.split_once('=').filter(|(key, _)| *key == name).map(|(_, value)| value))
}

/// A page of a list that is given two at a time.
fn paged(path: &str, items: &[Value], rest: &Value) -> Response {
    let from: usize = query_parameter(path, "page").map_or(0, |page| page.parse().expect("a page that was named"));
    let mut page = rest.clone();
    page["items"] = items.iter().skip(from).take(2).cloned().collect();
    page["next_page"] = if from + 2 < items.len() { json!((from + 2).to_string()) } else { Value::Null };
    ok(&page)
}

/// A cluster in which a set has five members, of which the last one is behind.
fn members(applied: u64) -> Fake {
    let member = move |i: u64| {
        let (phase, applied) = if i == 5 { ("fetching", applied) } else { ("applied", 2) };
        let phase = if applied == 2 { "applied" } else { phase };
        json!({ "machine": format!("m{i}"), "connected": true, "applied": applied, "phase": phase, "at": null })
    };
    Fake::start(move |_, path| match path.split('?').next().unwrap_or_default() {
        "/v1/cluster" => ok(&json!({ "revision": "7" })),
        "/v1/configs/x/members" => {
            let items: Vec<Value> = (1..=5).map(member).collect();
            paged(path, &items, &json!({ "revision": "7", "version": 2, "programs": [] }))
        }
        "/v1/configs/x" => ok(&json!({
            "name": "x", "version": 2, "newest": null, "versions_kept": 2, "in_sync": 4, "members": 5, "policy": {},
            "policy_version": 0, "taken_back": [], "created": "1", "modified": "7",
        })),
        "/v1/events" => ok(&json!({ "revision": "7", "compacted": "0", "items": [] })),
        _ => refusal(404, "LW0404", "it does not exist"),
    })
}

#[test]
fn list_includes_all_pages() {
    let shown = members(1).run(&["config", "monitor", "x"]);
    let text = String::from_utf8_lossy(&shown.stdout).into_owned();
    assert!(shown.status.success() && text.contains("m5"), "{text}{}", stderr(&shown));
    let shown = members(1).run(&["config", "monitor", "x", "-o", "json"]);
    let list: Value = serde_json::from_slice(&shown.stdout).expect("JSON");
    assert_eq!((list["items"].as_array().map(Vec::len), &list["next_page"]), (Some(5), &Value::Null));
}

#[test]
fn barrier_waits_for_members_on_the_last_page() {
    let timed_out = members(1).run(&["wait", "config/x=synced", "--timeout", "1s"]);
    assert_eq!(timed_out.status.code(), Some(7), "{}", stderr(&timed_out));
    let synced = members(2).run(&["wait", "config/x=synced", "--timeout", "60s"]);
    assert!(synced.status.success(), "{}", stderr(&synced));
}

/// A cluster that was restored at revision 900,000 and has no earlier events. With `keeps_compacting`, it keeps none at
/// all.
fn restored(keeps_compacting: bool) -> Fake {
    const RESTORED_REVISION: u64 = 900_000;
    Fake::start(move |_, path| match path.split('?').next().unwrap_or_default() {
        "/v1/cluster" => ok(&json!({ "revision": (RESTORED_REVISION + 5_000).to_string() })),
        "/v1/events" => match query_parameter(path, "after").map(|after| after.parse::<u64>().expect("a number")) {
            Some(after) if keeps_compacting || after < RESTORED_REVISION => {
                refusal(410, "LW0207", "these events are gone")
            }
            _ => {
                let event = json!({ "revision": (RESTORED_REVISION + 1).to_string(), "part": 0, "at": "2026-01-01T00:00:00Z",
                                    "kind": "lease", "subject": "x", "text": "x is free", "data": {} });
                let (revision, compacted) = ((RESTORED_REVISION + 5_000).to_string(), RESTORED_REVISION.to_string());
                ok(&json!({ "revision": revision, "compacted": compacted, "items": [event] }))
            }
        },
        _ => refusal(404, "LW0404", "it does not exist"),
    })
}

#[test]
fn events_start_at_the_oldest_retained() {
    let fake = restored(false);
    for line in [["events", "--timeout=60s"], ["events", "--after=5"]] {
        let output = fake.run_with_timeout(&line);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success() && text.contains("x is free"), "{text}{}", stderr(&output));
        assert!(stderr(&output).contains("kept only from revision"), "{}", stderr(&output));
    }
    // The one event that is kept lies before the window.
    assert_eq!(stderr(&fake.run_with_timeout(&["events", "--since=1h"])), "");
}

#[test]
fn event_tables_show_the_date_and_the_zone() {
    let fake = restored(false);
    for form in ["table", "wide"] {
        let output = fake.run_with_timeout(&["events", "-o", form]);
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.starts_with("2026-01-01T00:00:00.000Z  lease "), "{text}{}", stderr(&output));
    }
}

#[test]
fn events_fails_if_the_history_keeps_being_compacted() {
    let fake = restored(true);
    let output = fake.run_with_timeout(&["events"]);
    assert!(stderr(&output).contains("error LW0207"), "{}", stderr(&output));
    assert!(fake.requests().len() < 20, "{:?}", fake.requests());
}
