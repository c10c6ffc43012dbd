//! The console in a real browser: it updates live and shows no secrets.

mod actions;
mod failover;
mod finding;
mod kinds;
mod outcomes;
mod pages;
mod sign_in;

use std::assert_matches;
use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use leaseward_tests::{Lab, Plan, eventually};
use reqwest::Method;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::backends::on_both_backends;
use crate::browser::Browser;
use crate::scenario::Scenario;

/// The content of each secret file.
const SECRET: &str = "hunter2-and-more";

/// A check that rejects files containing `bad`, with several lines of output.
const CHECK: &str = "check.command=[\"sh\", \"-c\", \"! grep -q bad {tree}/app.conf || { echo first line; echo the second says why; exit 3; }\"]";

/// Tests the console's wording for cases that a small lab cannot show. Evaluates to true, or to the mismatches.
const WORDING_TEST: &str = r#"Promise.all([import("/console/words.js"), import("/console/lines.js"), import("/console/quorum.js"), import("/console/pages/failover.js")]).then(async ([{ howFar, counts, hidden, quoted, balancer, since }, { lines, pairs }, { loss }, { pack, unpack }]) => {
  const is = (found, wanted) => JSON.stringify(found) === JSON.stringify(wanted) ? [] : [{ found, wanted }];
  const brief = (rows) => rows.map((row) => row && ({ same: " ", minus: "-", plus: "+" }[row.kind] + row.text));
  const far = (member) => howFar({ connected: true, applied: 2, ...member });
  const brief2 = (found) => found.map((pair) => pair ? pair.map((row) => row?.text ?? "").join("|") : "~");
  const told = (member, drain) => balancer({ connected: true, applied: 2, ...member }, { drain }).word;
  const said = (at, phase) => ({ at, data: { event: "synced", phase } });
  const voters = (all, up) => Array.from({ length: all }, (_, i) => ({ up: i < up }));
  const first = (all, up) => { const asked = voters(all, up); return loss(asked, asked[0]).word; };
  const many = Array.from({ length: 40 }, (_, i) => `line ${i}`);
  const other = [...many.slice(0, 20), "new", ...many.slice(20)];
  const wrong = [
    is(far({ phase: "fetching", version: 3, done: 1 << 20, total: 4 << 20, eta: "2s" }), "v3: 1.0 MiB of 4.0 MiB, 2s left"),
    is(far({ phase: "fetching", version: 3, done: 0, total: 0 }), "v3: 0 B"),
    is(far({ phase: "rejected", version: 3, why: "reload exited 1" }), "v3 · reload exited 1"),
    is(far({ phase: "applied", pinned: true, wanted: 2 }), "pinned to v2"),
    is(far({ phase: "applied", pinned: true, pin: { version: 2, by: "ann", why: "licence" } }), "pinned to v2 by ann: licence"),
    is(far({ phase: "disabled", pinned: true, pin: { by: "", why: "" } }), "pinned to its current files"),
    is(far({ phase: "behind", version: 2, running: { what: "check", lasting: "40s", timeout: "1m", command: "nginx -t" } }), "checking for 40s (timeout 1m): nginx -t"),
    is(counts([{ phase: "applied" }, { phase: "draining" }, { phase: "applied" }]), [["applied", 2], ["draining", 1]]),
    is(brief(lines("a\nb\nc\n", "a\nx\nc\n")), [" a", "-b", "+x", " c"]),
    is(brief(lines("", "a\n")), ["+a"]),
    is(brief(lines(many.join("\n"), other.join("\n"), 1)), [null, " line 19", "+new", " line 20", null]),
    is(hidden({ mode: "644" }, { key: "abc" }), "not shown: encrypted"),
    is([1, 2, 3].map((up) => first(3, up)), ["quorum already lost", "breaks quorum", "safe"]),
    is([2, 3, 4, 5].map((up) => first(5, up)), ["quorum already lost", "breaks quorum", "safe", "safe"]),
    is([first(1, 1), first(2, 2), first(3, 0)], ["breaks quorum", "breaks quorum", "already down"]),
    is(brief2(pairs(lines("a\nb\nc\nd\n", "a\nx\nd\n"))), ["a|a", "b|x", "c|", "d|d"]),
    is(brief2(pairs(lines("", "a\n"))), ["|a"]),
    is(brief2(pairs(lines(many.join("\n"), other.join("\n"), 1))), ["~", "line 19|line 19", "|new", "line 20|line 20", "~"]),
    is(told({ phase: "draining" }, "always"), "drain"),
    is(told({ phase: "on_disk", running: { what: "reload" } }, "always"), "drain"),
    is(told({ phase: "on_disk", running: { what: "reload" } }, "first"), "ready"),
    is([told({ applied: 0 }, "first"), told({ applied: 0 }, "never"), told({ connected: false }, "never")], ["drain", "ready", "?"]),
    is(since([said("m", "rejected"), said("b", "applied"), said("c", "rejected"), said("d", "rejected")], "rejected"), "c"),
    is(since([said("a", "applied")], "rejected"), null),
    is(await unpack(await pack({ phases: [{ text: "sh: exit 1; output: hunter2" }] })), { phases: [{ text: "sh: exit 1" }] }),
    is(quoted("it's"), "'it'\\''s'"),
  ].flat();
  return wrong.length === 0 || JSON.stringify(wrong);
}).catch((error) => String(error))"#;

/// Starts one voter and three machines, and opens the console.
async fn start() -> Option<(Scenario, Browser)> {
    let scenario = Scenario::planned(Plan { voters: 1, ..Plan::default() }).await?;
    let mut browser = Browser::start(&format!("http://{}/", scenario.lab.api(0)))?;
    browser.until(&scenario.lab, &["Recent events"]).await;
    Some((scenario, browser))
}

async fn define(lab: &Lab, path: &str, body: Value) {
    let response = lab.call(Method::PUT, &format!("/v1/{path}"), Some(&body)).await;
    assert_matches!(response, Some((200..=202, _)), "{path}: {response:?}");
}

async fn sign_in(browser: &mut Browser, token: &str) {
    eventually("the sign-in form", async || browser.text().contains("Sign in")).await;
    browser.evaluate("document.getElementById('token').focus()");
    browser.type_text(token.trim());
    browser.key("Enter");
}

fn publish(lab: &Lab, set: &str, files: &[(&str, u32, &str)], more: &[&str]) {
    let from = lab.dir().join(format!("from-{set}"));
    fs::remove_dir_all(&from).ok();
    for (path, mode, content) in files {
        let path = from.join(path);
        fs::create_dir_all(path.parent().expect("it has one")).expect("a directory");
        fs::write(&path, content).expect("written");
        fs::set_permissions(&path, fs::Permissions::from_mode(*mode)).expect("permitted");
    }
    let from = from.to_str().expect("text");
    lab.works(&[&["config", "publish", set, "--from", from, "--no-wait"], more].concat());
}

on_both_backends!(diff_shows_links_and_final_newlines_but_no_private_or_removed_content, slow_on_postgres);
async fn diff_shows_links_and_final_newlines_but_no_private_or_removed_content(base: Plan) {
    let lab = Lab::start(Plan { machines: 0, ..base }).await;
    let dir = lab.dir().join("tree");
    fs::create_dir(&dir).expect("made");
    fs::DirBuilder::new().mode(0o700).create(dir.join("private")).expect("made");
    let publish_dir = |files: &[(&str, &str)]| {
        files.iter().for_each(|(path, text)| fs::write(dir.join(path), text).expect("written"));
        lab.works(&["config", "publish", "app", "--from", dir.to_str().expect("text"), "--no-wait"]);
    };
    publish_dir(&[("private/key", "one"), ("last", "a\n"), ("turns", "a file\n")]);
    fs::remove_file(dir.join("turns")).expect("removed");
    std::os::unix::fs::symlink("last", dir.join("turns")).expect("made");
    publish_dir(&[("private/key", SECRET), ("last", "a")]);
    let (_, diff, _) = lab.run(&["config", "diff", "app", "1", "2"]);
    assert!(diff.contains("+ link to last") && diff.contains("private/key") && !diff.contains(SECRET), "{diff}");

    let Some(mut browser) = Browser::start(&format!("http://{}/", lab.api(0))) else { return };
    browser.open("#/config/app/diff/1/2");
    let expected = ["file → link to last", "only the final newline", "the directory is readable only by its owner"];
    assert!(!browser.until(&lab, &expected).await.contains(SECRET));
    browser.open("#/config");
    browser.until(&lab, &["Config sets"]).await;
    lab.works(&["config", "rm", "app"]);
    publish_dir(&[("last", "old\n")]);
    publish_dir(&[("last", "new\n")]);
    browser.open("#/config/app/diff/3/4");
    browser.until(&lab, &["- old", "+ new"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_shows_sets_members_and_differences_as_they_come_and_no_secret() {
    // Long enough that a stopped agent is only behind for a while.
    let mut lab = Lab::start(Plan { machines: 3, ..Plan::default() }).await;
    let Some(mut browser) = Browser::start(&format!("http://{}/", lab.api(0))) else { return };
    browser.until(&lab, &["Overview", "● ok"]).await;
    browser.open("#/config");
    browser.until(&lab, &["Config sets", "No config sets yet"]).await;

    let markup = "<img src=x onerror=alert(1)>";
    let first = ("limits.toml", 0o644, "a = 1\nb = 1\nmax_sessions = 500\n");
    publish(&lab, "app", &[first, ("own.key", 0o600, SECRET)], &["-m", markup]);
    browser.until(&lab, &["app", "v1", markup, "3/3"]).await;
    browser.screenshot("sets");

    // An open page receives all later changes by itself.
    browser.open("#/config/app");
    browser.until(&lab, &["config/app v1", "● applied 3", "m1", "m2", "m3", "all files"]).await;
    lab.works(&["config", "policy", "app", "drift=report"]);
    lab.signal_agent(2, Signal::STOP);
    let second = ("limits.toml", 0o644, "a = 1\nb = 1\nmax_sessions = 800\n");
    publish(&lab, "app", &[second, ("own.key", 0o600, "hunter2-changed")], &["-m", "raise the limit"]);
    let page_text =
        browser.until(&lab, &["config/app v2", "● applied 2", "○ behind 1", "raise the limit", "from v1"]).await;
    assert!(!page_text.contains("drifted"), "{page_text}");
    fs::write(lab.set_dir(1, "app").join("limits.toml"), "max_sessions = 9\n").expect("written");
    browser.until(&lab, &["≠ drifted 1", "limits.toml (content", "leaseward config sync app"]).await;
    browser.until(&lab, &["its agent is not connected"]).await;
    browser.screenshot("members");
    lab.signal_agent(2, Signal::CONT);
    lab.works(&["config", "sync", "app", "--machine", "m2"]);
    browser.until(&lab, &["● applied 3"]).await;
    // The user follows a link by keyboard.
    browser.evaluate("document.querySelector('[data-key=\"parent-2\"]').click()");

    let page_text = browser.until(&lab, &["v1 → v2", "2 paths differ", "Roll back… to v1"]).await;
    for expected in ["- max_sessions = 500", "+ max_sessions = 800", "not shown: readable only by its owner"] {
        assert!(page_text.contains(expected), "{expected} in:\n{page_text}");
    }
    assert!(!page_text.contains("hunter2"), "{page_text}");
    browser.screenshot("difference");

    let key = lab.dir().join("vault.key");
    let fingerprint = lab.works(&["config", "key", key.to_str().expect("text"), "--create"]);
    lab.works(&["config", "policy", "vault", &format!("key=\"{}\"", fingerprint.trim())]);
    publish(&lab, "vault", &[("db.conf", 0o644, SECRET)], &["--key", key.to_str().expect("text")]);
    browser.open("#/config/vault/diff/0/1");
    browser.until(&lab, &["db.conf", "not shown: encrypted"]).await;
    // A world-readable mode does not reveal it either.
    lab.works(&["config", "put", "vault", "db.conf", "--mode", "644", "--no-wait"]);
    browser.open("#/config/vault/diff/0/2");
    let page_text = browser.until(&lab, &["db.conf", "not shown: encrypted"]).await;
    assert!(!page_text.contains("LWSEC") && !page_text.contains("hunter2"), "{page_text}");
    assert_eq!(browser.evaluate("document.querySelectorAll('img, iframe').length"), 0, "names are never markup");
    let html = browser.evaluate("document.documentElement.outerHTML").to_string();
    assert!(!html.contains("hunter2"), "{html}");
    assert_eq!(browser.evaluate(WORDING_TEST), json!(true), "words");

    // The page follows changes, and shows when its voter is lost and returns. It sends an idle cluster no requests.
    browser.open("#/config/app");
    browser.until(&lab, &["config/app v2", "● applied 3"]).await;
    let began = browser.requests.len();
    lab.kill_voter(0);
    browser.until(&lab, &["✖ ", "config/app v2"]).await;
    lab.start_voter(0);
    let from = lab.dir().join("from-app");
    fs::write(from.join("limits.toml"), "max_sessions = 900\n").expect("written");
    lab.works(&["config", "publish", "app", "--from", from.to_str().expect("text"), "-m", "again"]);
    browser.until(&lab, &["config/app v3", "● applied 3", "n1 · revision"]).await;
    assert!(browser.requests[began..].iter().any(|url| url.contains("revisions=")), "{:?}", browser.requests);
    let before = &browser.requests[..began];
    assert_eq!(before.iter().filter(|url| url.contains("revisions=")).count(), 1, "one connection: {before:?}");
    browser.until_idle(&lab).await;

    // The set's page shows its events. A user without a token is asked for one, and the page continues with it.
    browser.open("#/config/app");
    browser.until(&lab, &["Recent events", "app on m2: ", "leaseward events --for config/app"]).await;
    let token = |name: &str| lab.dir().join(format!("{name}.token"));
    let (root, viewer) = (token("root"), token("eye"));
    let path = |file: &Path| file.to_str().expect("text").to_owned();
    lab.works(&["token", "create", "root", "--role", "admin", "--to", &path(&root)]);
    lab.works(&["--token-file", &path(&root), "token", "create", "eye", "--role", "viewer", "--to", &path(&viewer)]);
    browser.open("#/config");
    browser.until(&lab, &["Sign in", "leaseward token create NAME --role viewer"]).await;
    let secret = fs::read_to_string(&viewer).expect("it is there");
    browser.evaluate(&format!("document.getElementById('token').value = {}", json!(secret.trim())));
    browser
        .evaluate("[...document.querySelectorAll('main button')].find((it) => it.textContent === 'sign in').click()");
    browser.until(&lab, &["Config sets", "vault"]).await;
    // A browser logs each refusal, including those of the restarted voter while it opened its data.
    browser.page_errors.retain(|page_error| {
        !["status of 401", "status of 503", "net::ERR_"].iter().any(|pattern| page_error.contains(pattern))
    });
    assert_eq!(browser.page_errors, Vec::<String>::new());
}

/// How wide a phone is, in the pixels of pages.
const PHONE: u32 = 390;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_shows_health_and_events_also_on_a_phone() {
    let mut lab = Lab::start(Plan { machines: 2, ..Plan::default() }).await;
    let Some(mut browser) = Browser::start(&format!("http://{}/", lab.api(0))) else { return };
    let healthy = ["Overview", "● ok", "all 3 voters up", "● safe 2 of 3 would be up, quorum needs 2", "● 2 connected"];
    browser.until(&lab, &healthy).await;
    let status = lab.status().await.expect("it responds");
    browser.until(&lab, &[status["sentence"].as_str().expect("text"), status["leader"].as_str().expect("text")]).await;
    publish(&lab, "app", &[("a", 0o644, "1")], &["-m", "first"]);
    browser.until(&lab, &["Config members", "● 2 in sync", "app v1 published"]).await;

    // A phone shows all of it, one below the other.
    browser.resize(PHONE, 844);
    browser.screenshot("overview-phone");
    let wider = "[document.documentElement, ...document.querySelectorAll('.scroll')].map((part) => part.scrollWidth).filter((width) => width > 390)";
    assert_eq!(browser.evaluate(wider), json!([]), "nothing overflows the screen");
    assert_eq!(browser.evaluate("innerWidth"), PHONE);
    browser.resize(1280, 720);

    // The effect of a loss is computed from the nodes that respond.
    lab.kill_voter(2);
    browser
        .until(
            &lab,
            &[
                "1 of 3 voters down, no further failure can be tolerated",
                "✖ unreachable",
                "✖ breaks quorum",
                "already down",
            ],
        )
        .await;
    browser.screenshot("overview");
    lab.start_voter(2);
    browser.until(&lab, &healthy).await;

    // Everything that happened, as it comes.
    browser.open("#/events");
    browser.until(&lab, &["Events (live)", "app v1 published"]).await;
    publish(&lab, "app", &[("a", 0o644, "2")], &["-m", "second"]);
    browser.until(&lab, &["app v2 published"]).await;
    browser.evaluate("document.querySelector('[data-key=kind-config]').click()");
    browser.evaluate("document.querySelector('[data-key=kind-lease]').click()");
    browser.until_true(&lab, "location.hash === '#/events?kinds=config%2Clease'").await;
    browser.until_true(&lab, "!document.body.innerText.includes('opened')").await;
    browser.until(&lab, &["app v2 published"]).await;
    // The user types while the page updates.
    browser.evaluate("document.querySelector('[data-key=prefix]').focus()");
    browser.type_text("ap");
    browser.until_true(&lab, "location.hash.endsWith('&prefix=ap')").await;
    publish(&lab, "app", &[("a", 0o644, "3")], &["-m", "third"]);
    browser.until(&lab, &["app v3 published"]).await;
    browser.type_text("x");
    browser.until(&lab, &["No matching events."]).await;
    browser.until_true(&lab, "document.activeElement.value === 'apx'").await;

    // A window, and back page by page; the address is all there is to it.
    for i in 0..60 {
        let opened =
            lab.call(Method::POST, "/v1/sessions", Some(&json!({ "name": format!("job-{i}"), "ttl": "60s" }))).await;
        let (_, session) = opened.expect("it responds");
        let ended =
            lab.call(Method::DELETE, &format!("/v1/sessions/{}", session["id"].as_str().expect("an id")), None).await;
        assert_eq!(ended.expect("it responds").0, 204);
    }
    browser.open("#/events?kinds=session&since=2020-01-01T00:00:00Z");
    browser.until(&lab, &["Events (live)", "job-59", "← older"]).await;
    browser.evaluate("document.querySelector('[data-key=older]').click()");
    browser.until(&lab, &["Events (history)", "job-0", "newest →"]).await;
    assert!(!browser.text().contains("job-59"));
    browser.reload(&lab).await;
    browser.until(&lab, &["Events (history)", "job-0"]).await;
    browser.evaluate("document.querySelector('[data-key=newest]').click()");
    browser.until(&lab, &["Events (live)", "job-59"]).await;
    browser.open("#/events?until=2001-01-01T00:00:00Z");
    browser.until(&lab, &["Events (history)", "No matching events."]).await;
    browser.open("#/events?since=yesterday");
    browser.until(&lab, &["LW0101: since: `yesterday` is not a time"]).await;
    browser.page_errors.retain(|page_error| !page_error.contains("status of 422"));
    assert_eq!(browser.page_errors, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_shows_member_details_and_progress_and_supports_the_keyboard() {
    let lab = Lab::start(Plan { machines: 3, ..Plan::default() }).await;
    let Some(mut browser) = Browser::start(&format!("http://{}/console/#/config", lab.api(0))) else { return };
    lab.works(&["config", "policy", "app", CHECK, "rollout.canaries=1", "rollout.bake=1s", "drain=first"]);
    publish(&lab, "app", &[("app.conf", 0o644, "one = 1\ntwo = 2\n")], &["-m", "first"]);
    browser.until(&lab, &["v1", "3/3"]).await;
    // No rollout is in progress once the bake time is over.
    browser.until_true(&lab, "document.getElementById('running').hidden").await;

    // One member rejects a version. The halted rollout is shown below every page.
    publish(&lab, "app", &[("app.conf", 0o644, "one = 1\ntwo = bad\n")], &["-m", "second"]);
    browser.until(&lab, &["In progress", "✖ halted config/app v2: 1 of 3"]).await;
    browser.open("#/overview");
    browser.until(&lab, &["Overview", "✖ halted config/app v2"]).await;
    browser.evaluate("document.querySelector('[data-key=rollout-app]').click()");
    browser.until(&lab, &["config/app v2", "✖ rejected 1"]).await;
    let refused = browser.evaluate("document.querySelector('td [data-key^=member-]').textContent");
    let refused = refused.as_str().expect("those that need attention come first").to_owned();
    browser.evaluate("document.querySelector('td [data-key^=member-]').click()");
    let sync = format!("leaseward config sync app --machine {refused}");
    let expected = [
        "✖ rejected",
        "first line",
        "the second says why",
        "since",
        "ready drain = first",
        "maint",
        &sync,
        "check: sh -c",
    ];
    browser.until(&lab, &[&[format!("config/app on {refused}").as_str()], &expected[..]].concat()).await;
    browser.screenshot("member");
    let reason = browser.evaluate("document.querySelector('[data-why]').textContent").to_string();
    assert!(reason.contains("exited with 3; output: first line | the second says why"), "{reason}");
    lab.works(&["config", "pin", "app", "--machine", &refused, "--as-is", "-m", "spare parts"]);
    browser
        .until(&lab, &["– disabled", "current files, this member", "spare parts", "leaseward config unpin app"])
        .await;
    browser.open("#/config/app/m9");
    browser.until(&lab, &["m9 is not a member of this set"]).await;

    // An operation in progress is shown there too, with its steps.
    let file = lab.dir().join("only.toml");
    fs::write(&file, "command = [\"sleep\", \"100000\"]\ncandidates = [\"m1\"]\n").expect("written");
    lab.works(&["server", "apply", "-f", file.to_str().expect("text")]);
    lab.works(&["machine", "drain", "m1", "-m", "firmware", "--no-wait"]);
    browser.until(&lab, &["In progress", "◐ drain machine/m1"]).await;
    browser.evaluate("document.querySelector('[data-key^=operation-]').click()");
    browser.until(&lab, &["drain machine/m1", "◐ running waiting until m1 runs no server", "firmware"]).await;
    browser.screenshot("operation");
    lab.works(&["machine", "resume", "m1"]);
    browser.until(&lab, &["– superseded"]).await;
    browser.until_true(&lab, "!document.querySelector('[data-key^=operation-]')").await;

    // Both versions of a file side by side. The URL records that choice.
    browser.open("#/config/app/diff/1/2");
    browser.until(&lab, &["- two = 2", "+ two = bad"]).await;
    browser.evaluate("document.querySelector('[data-key=view-split]').click()");
    let in_same_row = "[...document.querySelectorAll('tr')].some((row) => row.innerText.includes('- two = 2') && row.innerText.includes('+ two = bad'))";
    browser.until_true(&lab, in_same_row).await;
    assert_eq!(browser.evaluate("location.hash"), "#/config/app/diff/1/2?view=split");
    browser.reload(&lab).await;
    browser.until_true(&lab, in_same_row).await;
    browser.screenshot("side-by-side");

    // Without a mouse.
    for (letter, page) in [("e", "#/events"), ("o", "#/overview"), ("s", "#/config")] {
        browser.key("g");
        browser.key(letter);
        browser.until_true(&lab, &format!("location.hash === '{page}'")).await;
    }
    browser.until(&lab, &["Config sets", "app"]).await;
    browser.key("/");
    browser.until_true(&lab, "document.activeElement.matches('[data-filter]')").await;
    browser.type_text("go");
    browser
        .until_true(&lab, "location.hash === '#/config?q=go' && !document.querySelector('[data-key=set-app]')")
        .await;
    browser.key("g");
    browser.key("o");
    browser.until_true(&lab, "location.hash === '#/config?q=gogo'").await;
    browser.key("Escape");
    browser.key("?");
    browser.until(&lab, &["Keyboard shortcuts", "config sets", "leave the field"]).await;
    assert_eq!(browser.evaluate("document.getElementById('help').open"), true);
    assert_eq!(browser.evaluate(WORDING_TEST), json!(true), "words");
    assert_eq!(browser.page_errors, Vec::<String>::new());
}
