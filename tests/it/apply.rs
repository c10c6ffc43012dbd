//! `leaseward diff` and `leaseward apply` on a folder, with real agents and servers.

use std::fs;
use std::process::Stdio;

use leaseward_tests::{Lab, Plan, eventually};
use reqwest::Method;
use serde_json::{Value, json};

use crate::scenario::Scenario;

const SERVICE: &str = "activate = ['true']\ndeactivate = ['true']";
const TIMER: &str = "every = '1h'\ncommand = ['true']";
const RECEIVER: &str = "command = ['/bin/true']";

struct Folder {
    lab: Lab,
    path: String,
}

impl Folder {
    async fn new() -> Option<Self> {
        let lab = Scenario::planned(Plan { voters: 1, ..Plan::default() }).await?.lab;
        let path = lab.dir().join("cluster").display().to_string();
        for kind in ["servers", "services", "timers", "sets", "notify"] {
            fs::create_dir_all(format!("{path}/{kind}")).expect("created");
        }
        Some(Self { lab, path })
    }

    fn put(&self, file: &str, text: &str) {
        fs::write(format!("{}/{file}.toml", self.path), text).expect("written");
    }

    fn remove(&self, file: &str) {
        fs::remove_file(format!("{}/{file}.toml", self.path)).expect("removed");
    }

    fn server(&self, name: &str, keys: &str) {
        self.put(&format!("servers/{name}"), &format!("command = ['sleep', '600']\n{keys}"));
    }

    /// Runs a command on the folder, and checks its exit code and parts of its output.
    #[track_caller]
    fn check(&self, command: &str, code: i32, parts: &[&str]) {
        let args: Vec<_> = command.split(' ').chain(["-f", &self.path]).collect();
        let (actual, out, error) = self.lab.run(&args);
        let all = out + &error;
        assert!(actual == Some(code) && parts.iter().all(|part| all.contains(part)), "{command}: {actual:?}\n{all}");
    }

    async fn exists(&self, object: &str) -> bool {
        self.lab.get::<Value>(&format!("/v1/{object}")).await.is_some()
    }

    async fn request(&self, changes: Value) -> Value {
        let revision = self.lab.status().await.expect("a status")["revision"].clone();
        json!({ "revision": revision, "max_ttl": "1d", "changes": changes })
    }

    async fn post(&self, request: &Value) -> Value {
        self.lab.call(Method::POST, "/v1/apply", Some(request)).await.expect("a response").1
    }
}

#[tokio::test]
async fn folder_is_validated_ordered_predicted_and_pruned() {
    let Some(it) = Folder::new().await else { return };
    it.check("apply --prune", 2, &["empty"]);
    it.put("policy", "brake = '7s'\nmax_ttl = '1h'");
    it.put("sets/app", "drift = 'repair'");
    it.put("timers/report", TIMER);
    it.put("notify/ops", RECEIVER);
    it.put("services/queue", &format!("candidates = ['db']\n{SERVICE}"));
    it.server("beside", "with = 'service/queue'");
    it.server("app", "after = ['db']");
    it.server("db", "candidates = ['m1']");
    it.server("x", "candidates = ['absent']");
    it.server("y", "labels = { disk = 'absent' }");
    it.check("apply", 1, &["x.toml: line 2", "y.toml: line 2", "nothing was applied"]);
    it.remove("servers/x");
    it.server("y", "per_machine = true");
    it.check("apply --dry-run", 0, &["create service/queue", "db starts on m1", "beside starts on m1"]);
    it.check("diff", 1, &["update policy", "+brake = \"7s\"", "create config/app"]);
    it.check("apply", 0, &["applied 9 changes", "app is running"]);
    it.check("diff", 0, &[]);
    it.check("apply --prune", 0, &["nothing to change"]);

    it.server("db", "candidates = ['m2']");
    it.check("apply --dry-run", 0, &["db moves from m1 to m2", "app restarts", "beside moves"]);
    it.server("db", "candidates = ['m1']\nenv.A = 'b'");
    it.check("apply --dry-run", 0, &["db restarts on m1", "app restarts", "beside restarts", "queue is interrupted"]);

    for file in
        ["sets/app", "timers/report", "notify/ops", "services/queue", "servers/beside", "servers/db", "servers/y"]
    {
        it.remove(file);
    }
    it.check("apply", 0, &["kept without --prune"]);
    it.check("apply --prune", 2, &["app.toml", "db"]);
    it.server("app", "config = ['app']");
    it.check("apply --prune", 5, &["add sets/app.toml"]);
    it.server("app", "");
    let mut unconfirmed = it.lab.command(&["apply", "--prune", "-f", &it.path]);
    assert_eq!(unconfirmed.env_remove("LEASEWARD_YES").stdin(Stdio::null()).output().unwrap().status.code(), Some(2));
    let token = || it.lab.works(&["server", "get", "app", "-o", "field=.token"]);
    let before = token();
    it.check("apply --prune", 0, &["db stops on m1", "service queue would be removed", "applied 8 changes"]);
    it.check("diff", 0, &[]);
    assert_eq!(token(), before, "the former dependent keeps running");
}

#[tokio::test]
async fn renamed_server_waits_for_the_old_one_across_an_interruption() {
    let Some(it) = Folder::new().await else { return };
    let gate = it.lab.dir().join("gate");
    let script = format!("until test -e {}; do sleep 0.05; done", gate.display());
    // No order creates these two.
    it.server(
        "old",
        &format!("with = 'app'\nhooks.pre_stop = {{ command = ['/bin/sh', '-c', '{script}'], timeout = '30s' }}"),
    );
    it.server("app", "after = ['old']");
    it.check("apply", 0, &[]);
    it.remove("servers/old");
    it.server("new", "");
    it.server("app", "after = ['new']");
    let mut first = it.lab.command(&["apply", "--prune", "--yes", "-f", &it.path]).spawn().unwrap();
    let old = async || it.lab.get::<Value>("/v1/servers/old").await;
    eventually("old is due to stop", async || old().await.is_some_and(|old| old["wanted"] == "stopped")).await;
    first.kill().unwrap();
    first.wait().unwrap();
    assert!(!it.exists("servers/new").await);
    fs::write(gate, "").unwrap();
    it.check("apply --prune", 0, &["new is running"]);
    it.check("diff", 0, &[]);
}

#[tokio::test]
async fn address_passes_on_only_after_its_release() {
    let Some(it) = Folder::new().await else { return };
    let log = it.lab.dir().join("addresses");
    let hook = |script: &str| {
        format!("{{ command = ['/bin/sh', '-c', '{script}$LEASEWARD_SERVER >>{}'], timeout = '30s' }}", log.display())
    };
    let (add, del) = (hook("echo +"), hook("sleep 0.3; echo -"));
    let vip = format!(
        "vips = [{{ ip = '192.0.2.9', interface = 'lo', tickle = false }}]\nhooks.address_add = {add}\nhooks.address_del = {del}"
    );
    it.server("z", &vip);
    it.server("user", "after = ['z']");
    it.check("apply", 0, &[]);
    it.remove("servers/z");
    it.server("y", &vip);
    it.server("user", "after = ['y']");
    it.check("apply --prune", 0, &["z stops", "y is running"]);
    it.server("y", "");
    it.server("a", &vip);
    it.check("apply", 0, &["y restarts", "a is running"]);
    assert_eq!(fs::read_to_string(log).unwrap(), "+z\n-z\n+y\n-y\n+a\n");
}

#[tokio::test]
async fn concurrent_change_of_any_kind_is_a_conflict() {
    let Some(it) = Folder::new().await else { return };
    let service = format!("candidates = ['a']\n{SERVICE}");
    let bystander = json!({ "path": "timers/bystander.toml", "version": 0, "toml": TIMER });
    let stale = it.request(json!([{ "path": "policy.toml", "version": 0, "toml": "brake = '9s'" }])).await;
    it.lab.works(&["policy", "set", "max_ttl=2h"]);
    assert_eq!(it.post(&stale).await["code"], "LW0412");
    it.lab.works(&["policy", "set", "max_ttl=1d"]);
    for (file, base, key) in [
        ("policy", "", "brake"),
        ("servers/a", "command = ['sleep', '600']", "stop_grace"),
        ("services/a", service.as_str(), "activate_timeout"),
        ("timers/a", TIMER, "timeout"),
        ("sets/a", "", "scan_each"),
        ("notify/a", RECEIVER, "timeout"),
    ] {
        let (path, text) = (format!("{file}.toml"), |seconds: u64| format!("{base}\n{key} = '{seconds}s'"));
        for version in 0..2 {
            let mut changes = vec![json!({ "path": path, "version": version, "toml": text(9) })];
            changes.extend((file != "policy").then(|| json!({ "path": path, "version": version, "remove": true })));
            let other = it.request(json!([{ "path": path, "version": version, "toml": text(6 + version) }])).await;
            for _ in 0..2 {
                assert_eq!(it.post(&other).await, json!({ "remaining": [] }), "{other}");
            }
            for change in changes {
                assert_eq!(it.post(&it.request(json!([bystander, change])).await).await["code"], "LW0412", "{change}");
            }
        }
    }
    assert!(!it.exists("timers/bystander").await);
    // An object that was created again repeats its versions.
    let stale = it.request(json!([{ "path": "timers/bystander.toml", "version": 1, "remove": true }])).await;
    it.post(&it.request(json!([bystander])).await).await;
    assert_eq!(it.post(&stale).await["code"], "LW0412");

    (0..130).for_each(|n| it.put(&format!("timers/t{n}"), TIMER));
    it.check("apply", 0, &["applied 130 changes"]);
    it.check("apply", 0, &["nothing to change"]);
}
