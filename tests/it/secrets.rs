//! Plants a marked secret in every field that can hold one, and searches all that low roles and other users can read.
//!
//! The cluster has default settings, without TLS and at first without tokens: the case that protects least. The routes
//! come from the OpenAPI document, so a new one cannot be left out.

use std::fs;
use std::time::Duration;

use futures_util::future::join_all;
use leaseward::Cluster;
use leaseward_raft::net::wire::timer::TimerQuery;
use leaseward_raft::net::wire::{RpcRequest, RpcResponse};
use leaseward_state::machine::MachinePoll;
use leaseward_state::server::TeardownPoll;
use leaseward_state::standby::StandbyPoll;
use leaseward_state::timer::TimerPoll;
use leaseward_state::{Revision, SessionId};
use leaseward_tests::site::Site;
use leaseward_tests::{WAIT_MAX, binary};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::local_users::as_other_user;

/// Begins each secret that only operators may read.
const SECRET: &str = "pl4nted";
/// Begins each secret that the publisher of its set may read too.
const SET_SECRET: &str = "publ1shed";

/// The specs. `RUNS` and `FAILS` begin commands that print the argument after them, and `ANY_HOST` accepts any machine.
const SPECS: [(&str, &str); 13] = [
    (
        "servers/up",
        "command = [RUNS 'pl4nted-command']
         stop = [FAILS 'pl4nted-stop']
         reload = [FAILS 'pl4nted-reload']
         env.KEY = 'pl4nted-env'
         hooks.fence.command = [FAILS 'pl4nted-fence']
         preference_check = { command = [FAILS 'pl4nted-preference'], interval = '100ms' }
         ANY_HOST",
    ),
    ("servers/each", "command = [FAILS 'pl4nted-instance']\nper_machine = true\nANY_HOST"),
    ("servers/hook", "command = ['true']\nhooks.pre_start.command = [FAILS 'pl4nted-hook']\nANY_HOST"),
    (
        "servers/probe",
        "command = [RUNS 'a']\ncheck = { type = 'command', command = [FAILS 'pl4nted-check'] }
         start_timeout = '1s'\nANY_HOST",
    ),
    (
        "servers/url",
        "command = [RUNS 'a']\ncheck = { type = 'http', url = 'http://API/v1/absent?key=pl4nted-query' }
         start_timeout = '1s'\nANY_HOST",
    ),
    (
        "servers/mount",
        "mounts = [{ device = '//u:pl4nted-device@h/a', at = 'SITE/mnt', type = 'absent', options = ['pw=pl4nted-option'] }]
         ANY_HOST",
    ),
    ("servers/ocf", "ocf = { agent = 'a:b', params.pw = 'pl4nted-ocf' }\nenv.OCF_ROOT = 'SITE/ocf'\nANY_HOST"),
    (
        "services/queue",
        "candidates = ['up']
         activate = [FAILS 'pl4nted-activate']
         deactivate = ['true', 'pl4nted-deactivate']
         check.command = [FAILS 'pl4nted-service-check']
         env.KEY = 'pl4nted-service-env'",
    ),
    (
        "services/db",
        "candidates = ['up']\nactivate = ['true']\ndeactivate = ['true']
         position = [FAILS 'pl4nted-position']
         follow = [FAILS 'pl4nted-follow']
         follow_check.command = [FAILS 'pl4nted-follow-check']",
    ),
    ("timers/job", "every = '1s'\ncommand = [FAILS 'pl4nted-job']\nenv.KEY = 'pl4nted-timer-env'\nANY_HOST"),
    ("timers/long", "every = '1s'\ncommand = [RUNS 'pl4nted-long']\nANY_HOST"),
    (
        "notify/web",
        "url = 'http://u:pl4nted-user@API/pl4nted-path?key=pl4nted-key'
         proxy = 'http://u:pl4nted-proxy@API'
         secret = 'pl4nted-signature'",
    ),
    ("notify/script", "command = [FAILS 'pl4nted-receiver']"),
];

/// What an operator sees once everything has failed.
const FAILURES: [(&str, &str); 12] = [
    ("explain server/hook", "pl4nted-hook"),
    ("explain server/probe", "check"),
    ("server history url", "url .*check"),
    ("explain server/mount", "fail"),
    ("server logs ocf", "pl4nted-ocf"),
    ("explain server/up", "pl4nted-preference"),
    ("explain service/queue", "pl4nted-activate"),
    ("timer history job -o json", "pl4nted-job"),
    ("explain timer/long", "running"),
    ("explain config/bad", "publ1shed-file"),
    ("explain config/slow", "running the reload"),
    ("notify ls -o json", "failing"),
];

async fn plant(site: &mut Site) -> Vec<String> {
    let (api, dir) = (site.renumber("n1"), site.path("").display().to_string());
    let expand = |text: &str| {
        text.replace("RUNS", "'/bin/sh', 'SITE/runs',")
            .replace("FAILS", "'/bin/sh', 'SITE/fails',")
            .replace("ANY_HOST", "requires_fence = 'F0'\ngrace = '1m'")
            .replace("SITE/", &dir)
            .replace("API", &api)
    };
    site.works(&expand(
        r#"umask 022; mkdir -p n1 t ocf/resource.d/a specs/servers specs/services specs/timers specs/notify specs/sets
           echo 'echo "$1"; while test -e "$0"; do sleep 1; done' >runs
           echo 'echo "$1 $KEY"; exit 1' >fails
           printf '#!/bin/sh\necho $OCF_RESKEY_pw; test $1 = stop' >ocf/resource.d/a/b; chmod +x ocf/resource.d/a/b
           echo 'cat $1/key; exit 1' >check
           echo a=1 >t/open.toml; echo publ1shed-file >t/key; chmod 600 t/key
           leaseward context add n1 http://API; leaseward context use n1"#,
    ));
    let backup = "[backup]\ncopy = [FAILS 'pl4nted-copy']";
    let sets = [
        ("sets/bad", "check.command = ['/bin/sh', 'SITE/check', '{tree}', 'pl4nted-set-check']"),
        ("sets/slow", "reload = { command = ['/bin/sh', 'SITE/runs', 'a', 'pl4nted-set-reload'], timeout = '1h' }"),
        ("sets/open", "reload.command = ['true', 'pl4nted-public-set']"),
    ];
    for (name, text) in SPECS.iter().chain(&sets) {
        fs::write(site.path(&format!("specs/{name}.toml")), expand(text)).expect("written");
    }
    site.configure("n1", &[], &expand(backup));
    site.start("n1");
    site.until("leaseward machine get n1").await;
    site.works(
        "leaseward apply -f specs --force --no-wait; leaseward kv put private pl4nted-value
         for set in bad slow; do leaseward config publish $set --from t --no-wait; done
         leaseward config put open a --text a --no-wait
         for name in web script; do leaseward notify test $name --no-wait || true; done",
    );
    for (command, text) in FAILURES {
        site.until(&format!("leaseward {command} >out || true; grep -i '{text}' out || ! cat out")).await;
    }
    let all = String::from_iter(SPECS.iter().chain(&sets).map(|(_, text)| *text));
    let words = all.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    words.filter(|word| word.starts_with(SECRET)).map(str::to_owned).collect()
}

fn ids(site: &Site, kind: &str) -> Vec<String> {
    let list: Value = site.works(&format!("leaseward api GET /v1/{kind}")).parse().expect("JSON");
    list["items"].as_array().expect("items").iter().map(|item| item["id"].to_string().replace('"', "")).collect()
}

/// Returns the path of every GET route, for every object that it could name.
fn routes(site: &Site) -> Vec<String> {
    let document: Value = site.works("leaseward api GET /v1/openapi.json").parse().expect("JSON");
    let names = SPECS.iter().map(|(path, _)| path.split_once('/').expect("a folder").1);
    let names = names.chain(["n1", "each.n1", "bad", "slow", "open", "server%2Fup", "timer%2Fjob"]).collect();
    let ids = [ids(site, "sessions"), ids(site, "operations")].concat();
    let values: [(&str, Vec<&str>); _] = [
        ("{name}", names),
        ("{kind}", "server service timer machine lease node receiver config".split(' ').collect()),
        ("{set}", vec!["bad", "slow", "open"]),
        ("{machine}", vec!["n1"]),
        ("{n}", vec!["1"]),
        ("{path}", vec!["key"]),
        ("{id}", ids.iter().map(String::as_str).collect()),
    ];
    let paths = document["paths"].as_object().expect("paths").iter().filter(|(_, it)| it.get("get").is_some());
    let mut routes: Vec<_> = paths.map(|(path, _)| path.replace("{*", "{")).collect();
    let queries =
        "events?after=0&limit=1000 configs/{set}/diff?from=0 whatif?down=n1 kv/key?key=private kv/keys?prefix=";
    routes.extend(queries.split(' ').map(|route| format!("/v1/{route}")));
    for (parameter, values) in values {
        routes = routes.iter().flat_map(|route| values.iter().map(|value| route.replace(parameter, value))).collect();
        routes.dedup();
    }
    routes
}

/// Returns each request with its response: of the routes, of the stream of events, and of a publisher's write.
async fn responses(api: &str, routes: &[String], token: Option<&str>) -> Vec<(String, String)> {
    let client = reqwest::Client::builder().no_proxy().build().expect("a client");
    let url = |route: &str| format!("http://{api}{route}");
    let stream = client.get(url("/v1/events?after=0")).header("accept", "text/event-stream");
    let requests = routes.iter().map(|route| client.get(url(route)));
    let mut all = Vec::new();
    let write = client.post(url("/v1/configs/open/sync")).json(&json!({}));
    for request in requests.chain([write, stream]) {
        let request = token.into_iter().fold(request, reqwest::RequestBuilder::bearer_auth);
        let (mut response, mut body) = (request.send().await.expect("a response"), Vec::new());
        let is_endless = response.headers().get("content-type").is_some_and(|kind| kind == "text/event-stream");
        let patience = if is_endless { Duration::from_millis(200) } else { WAIT_MAX };
        let read = async {
            while let Ok(Some(chunk)) = response.chunk().await {
                body.extend(chunk);
            }
        };
        timeout(patience, read).await.ok();
        all.push((response.url().to_string(), String::from_utf8_lossy(&body).into_owned()));
    }
    all
}

#[track_caller]
fn assert_lacks(reader: &str, texts: &[(String, String)], marks: &[&str]) {
    let leaks = texts.iter().flat_map(|(place, text)| {
        let found = marks.iter().flat_map(move |mark| text.match_indices(mark));
        found.map(move |(at, _)| {
            let excerpt = &text[text.floor_char_boundary(at.saturating_sub(80))..text.ceil_char_boundary(at + 30)];
            format!("{place}: {excerpt}\n")
        })
    });
    let leaks = String::from_iter(leaks);
    assert!(leaks.is_empty(), "{reader} reads:\n{leaks}");
}

/// Returns the responses of the peer port to the requests that return specs, or versions of sets.
async fn peer_responses(peer: &str, sessions: &[String]) -> Vec<(String, String)> {
    let cluster = Cluster::connect(peer).await.expect("it connects");
    let machine = || "n1".parse().expect("a name");
    let mut requests = vec![
        RpcRequest::Status,
        RpcRequest::View { machine: machine(), known: Revision(0) },
        RpcRequest::Poll(MachinePoll(machine(), Revision(0)).into()),
        RpcRequest::Poll(StandbyPoll(machine()).into()),
        RpcRequest::Poll(TeardownPoll(machine(), "up".parse().expect("a name")).into()),
        RpcRequest::Timers(TimerQuery::Get("job".parse().expect("a name"))),
        RpcRequest::Set { set: "open".parse().expect("a name"), known: None },
    ];
    for session in sessions.iter().map(|id| SessionId(id.parse().expect("an ID"))) {
        requests.push(RpcRequest::Timers(TimerQuery::Orders(session, Revision(0))));
        requests.push(RpcRequest::Poll(TimerPoll(session, Revision(0)).into()));
    }
    let private = cluster.config::<Value>("slow", "open.toml").await;
    assert_eq!(private.err().as_ref().map(leaseward::Error::code), Some("LW0403"));

    let mut all = Vec::new();
    for request in requests {
        let text = match cluster.client().ask(&request, WAIT_MAX).await {
            Ok(RpcResponse::Polled(bytes)) => String::from_utf8_lossy(bytes.as_slice()).into_owned(),
            other => format!("{other:?}"),
        };
        all.push((format!("{request:?}"), text));
    }
    all
}

/// Returns the node's log, the files that their modes let other users read, and the arguments of its processes.
fn on_the_machine(site: &Site) -> Vec<(String, String)> {
    let files = site.works("echo log/n1; find n1 -type d ! -perm -o+x -prune -o -type f -perm -o+r -print");
    assert!(!files.contains(".lwb"), "a backup is compressed, and must be private: {files}");
    let processes = fs::read_dir("/proc").expect("processes").flatten().map(|entry| entry.path());
    let own = processes.filter(|process| fs::canonicalize(process.join("exe")).ok() == fs::canonicalize(binary()).ok());
    let paths = files.lines().map(|file| site.path(file)).chain(own.map(|process| process.join("cmdline")));
    let text = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    paths.map(|path| (path.display().to_string(), text(path))).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planted_secrets_reach_no_low_role_and_no_other_user() {
    let mut site = Site::new();
    let planted = plant(&mut site).await;
    let (api, peer, routes) = (site.api("n1"), site.peer("n1"), routes(&site));
    let everything = String::from_iter(responses(&api, &routes, None).await.into_iter().map(|(_, text)| text));
    assert_eq!(Vec::from_iter(planted.iter().filter(|secret| !everything.contains(*secret))), [""; 0]);

    let marks = [SECRET, SET_SECRET];
    assert_lacks("another user", &on_the_machine(&site), &marks);
    let sessions = ids(&site, "sessions");
    as_other_user(async || {
        assert_lacks("another user", &responses(&api, &routes, None).await, &marks);
        assert_lacks("another user", &peer_responses(&peer, &sessions).await, &marks);
    });

    site.works("leaseward token create admin --role admin >admin");
    let roles = ["metrics", "viewer", "holder:", "keys:app/", "publisher:other", "publisher:*"];
    join_all(roles.iter().enumerate().map(async |(number, role)| {
        let token = site.works(&format!("leaseward --token-file admin token create t{number} --role '{role}'"));
        let marks = if *role == "publisher:*" { &marks[..1] } else { &marks };
        assert_lacks(role, &responses(&api, &routes, Some(&token)).await, marks);
    }))
    .await;
}
