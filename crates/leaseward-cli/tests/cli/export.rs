//! Tests `export`, `get -o toml` and the canonical form, with sample files that together set every key of every spec.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use leaseward_http::desired::{Kind, Spec};
use leaseward_http::model::Policy;
use leaseward_test_support::ports::free_address;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::fake::{Fake, ok, stderr};

/// Returns the kind, name and canonical text of each sample.
fn samples() -> impl Iterator<Item = (Kind, String, &'static str)> {
    include_str!("every-key.txt").split("== ").skip(1).map(|sample| {
        let (path, text) = sample.split_once('\n').expect("a path");
        let (kind, name) = Kind::name_at(Path::new(path)).expect("a spec's path");
        assert_eq!(kind.path(&name), Path::new(path));
        (kind, name, text)
    })
}

/// Records, for each key of a schema and of those that it refers to, whether `value` sets it.
fn cover(api: &Value, owner: &str, schema: &Value, value: &Value, keys: &mut BTreeMap<String, bool>) {
    if let Some(name) = schema["$ref"].as_str().and_then(|path| path.rsplit('/').next()) {
        cover(api, name, &api["components"]["schemas"][name], value, keys);
    }
    for choice in ["oneOf", "allOf"].into_iter().filter_map(|word| schema[word].as_array()).flatten() {
        cover(api, owner, choice, value, keys);
    }
    for (key, inner) in schema["properties"].as_object().into_iter().flatten() {
        *keys.entry(format!("{owner}.{key}")).or_default() |= !value[key].is_null();
        cover(api, owner, inner, &value[key], keys);
    }
    for item in value.as_array().into_iter().flatten() {
        cover(api, owner, &schema["items"], item, keys);
    }
    for (_, item) in value.as_object().into_iter().flatten() {
        cover(api, owner, &schema["additionalProperties"], item, keys);
    }
}

#[test]
fn every_key_survives_the_canonical_form() {
    let (api, mut keys) = (leaseward_http::document(), BTreeMap::new());
    for (kind, name, text) in samples() {
        assert_eq!(Spec::parse(kind, text).unwrap().to_file(&name).unwrap(), text);
        let schema = match kind {
            Kind::Policy => {
                json!({ "allOf": [{ "$ref": "Policy" }, { "$ref": "LeasePolicy" }, { "$ref": "KeyPolicy" }] })
            }
            Kind::Set => json!({ "$ref": "SetPolicy" }),
            _ => json!({ "$ref": format!("{kind:?}File") }),
        };
        cover(&api, "", &schema, &toml::from_str(text).unwrap(), &mut keys);
    }
    for key in ["VipFile.probe", "HookFile.user", "RolloutFile.bake", "TimerFile.cron", "ReceiverFile.url"] {
        assert!(keys.contains_key(key), "{key}");
    }
    let unset: Vec<_> = keys.into_iter().filter(|(_, is_set)| !is_set).map(|(key, _)| key).collect();
    let status = [
        "KeyPolicy.effective_bytes",
        "KeyPolicy.effective_revisions",
        "Pause.reason",
        "Pause.until",
        "Policy.maintenance",
        "Policy.version",
        // A spec that has it is never stored.
        "ServerFile.todo",
    ];
    assert_eq!(unset, status, "give each new key a value other than its default in every-key.txt");
}

#[test]
fn spellings_of_one_value_have_one_canonical_form() {
    for (kind, written, canonical) in [
        (Kind::Policy, "voters_min = 3\nmax_ttl = '24h'\nconfig_bytes_max = '1kB'", "config_bytes_max = 1000\n"),
        (Kind::Policy, "voters_min = 1\nvoters_max = 1", "voters_max = 1\n"),
        (Kind::Set, "ignore = ['/a']\nlinks = 'inside'\n[rollout]", "ignore = [\"./a\"]\n"),
        (Kind::Timer, "name = 'a'\nevery = '60s'\nrandom_delay = '0s'", "every = \"1m\"\n"),
        (Kind::Server, "vips = [{ ip = 'FD00::0:1' }]\nrestart.in_place = 0", "vips = [{ ip = \"fd00::1\" }]\n"),
        (Kind::Server, "ocf = { agent = 'ocf:a:b', params.c = 1 }", "ocf.agent = \"a:b\"\nocf.params.c = \"1\"\n"),
    ] {
        assert_eq!(Spec::parse(kind, written).unwrap().canonical().unwrap(), canonical);
    }
    let invalid = Spec::Server(serde_json::from_value(json!({ "command": ["a"], "state_file": "b" })).unwrap());
    assert!(invalid.canonical().unwrap().contains("state_file = \"b\""));
}

/// A cluster of one voter. It has no machine, so no sample runs.
struct Voter {
    home: TempDir,
    agent: Child,
}

fn command(home: &Path, line: &str) -> Command {
    let mut command = Command::new(crate::binary::path());
    command.args(line.split_whitespace()).current_dir(home).stdin(Stdio::null());
    command.env_clear().env("HOME", home).env("PATH", "/usr/bin:/bin").env("LEASEWARD_TIMEOUT", "60s");
    command.env("LEASEWARD_ADDR", format!("unix:{}/api", home.display())).env("LEASEWARD_STABLE_FOR", "0s");
    command
}

impl Voter {
    fn start() -> Self {
        let home = tempfile::tempdir().expect("a directory");
        let (api, peers, dir) = (free_address(), free_address(), home.path().display());
        let settings = format!(
            "machine.enabled = false\n[node]\nname = 'n1'\nlisten = '{api}'\npeer_listen = '{peers}'\n\
             data = '{dir}/data'\nsocket = '{dir}/api'"
        );
        put(home.path(), "leaseward.toml", &settings);
        let agent = command(home.path(), "agent --config leaseward.toml").stderr(Stdio::null()).spawn();
        let voter = Self { home, agent: agent.expect("it starts") };
        voter.run("wait cluster=healthy", 0);
        voter
    }

    fn run(&self, line: &str, exit: i32) -> String {
        let output = command(self.home.path(), line).output().expect("it starts");
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        assert_eq!(output.status.code(), Some(exit), "{line}: {printed}{}", stderr(&output));
        printed
    }
}

impl Drop for Voter {
    fn drop(&mut self) {
        self.agent.kill().ok();
        self.agent.wait().ok();
    }
}

fn put(dir: &Path, path: impl AsRef<Path>, text: &str) {
    let path = dir.join(path);
    fs::create_dir_all(path.parent().expect("a parent")).expect("created");
    fs::write(path, text).expect("written");
}

fn read_private(path: &Path) -> String {
    assert_eq!(fs::metadata(path).expect("a file").permissions().mode() & 0o777, 0o600, "{path:?}");
    fs::read_to_string(path).expect("text")
}

#[test]
fn export_returns_the_folder_that_was_applied() {
    let (receiver, voter) = (TcpListener::bind("127.0.0.1:0").unwrap(), Voter::start());
    let local = |text: &str| text.replace("receiver.invalid", &receiver.local_addr().unwrap().to_string());
    let (input, out) = (voter.home.path().join("in"), voter.home.path().join("out"));
    samples().for_each(|(kind, name, text)| put(&input, kind.path(&name), &local(text)));
    voter.run("apply -f in --yes --no-wait", 0);
    voter.run("maintenance on -m test", 0);
    assert_eq!(voter.run("export --to out --dry-run -o name", 0).lines().count(), samples().count());
    assert!(!out.exists());
    voter.run("export --to out --with-secrets", 0);
    for (kind, name, text) in samples() {
        let header = "# Exported with its secrets. Do not commit this file.\n";
        assert_eq!(read_private(&out.join(kind.path(&name))).trim_start_matches(header), local(text));
        let noun = kind.to_string().replace("set", "config").replace("receiver", "notify");
        assert_eq!(voter.run(&format!("{noun} get {name} -o toml"), 0), local(text));
    }
    voter.run("diff -f out", 0);
    voter.run("timer rm a --yes -o toml", 2);

    // An export for Git replaces the secrets, and every way to apply it keeps them.
    voter.run("export --to out", 0);
    voter.run("diff -f out", 0);
    for (kind, name, text) in samples().filter(|(kind, ..)| *kind != Kind::Policy) {
        let hidden = Spec::parse(kind, &local(text)).unwrap().to_file_without_secrets(&name, None).unwrap();
        assert_eq!(read_private(&out.join(kind.path(&name))), hidden);
        let apply = match kind {
            Kind::Set => format!("config policy {name} --yes"),
            Kind::Server => "server apply --no-wait --force".to_owned(),
            _ => format!("{kind} apply").replace("receiver", "notify"),
        };
        voter.run(&format!("{apply} -f out/{}", kind.path(&name).display()), 0);
    }
    voter.run("diff -f in", 0);
    put(&out, "timers/new.toml", "every = '1h'\ncommand = ['dump', '(hidden)']");
    for line in ["diff -f out", "apply -f out --yes", "timer apply -f out/timers/new.toml"] {
        assert!(stderr(&command(voter.home.path(), line).output().unwrap()).contains("--with-secrets"), "{line}");
    }
    fs::remove_file(out.join("timers/new.toml")).unwrap();

    let (commented, stale) = ("# Hourly.\nevery = '60m'\n", "timers/old/job.toml");
    let others = ["README.md", "other.toml", "servers/notes.txt", "servers/.draft.toml"];
    fs::remove_file(out.join("timers/a.toml")).unwrap();
    for path in others.into_iter().chain(["timers/a.toml", "servers/web.toml", stale]) {
        put(&out, path, commented);
    }
    voter.run("export --to out", 2);
    assert!(out.join(stale).exists() && read_private(&out.join("servers/web.toml")) == commented);
    voter.run("export --to out --yes", 0);
    assert_eq!(read_private(&out.join("timers/a.toml")), commented);
    others.into_iter().for_each(|path| fs::remove_file(out.join(path)).unwrap());
    voter.run("diff -f out", 0);
}

#[test]
fn export_needs_a_role_that_reads_whole_specs() {
    let fake = Fake::start(|_, _| ok(&json!({ "roles": ["reader"], "may_read_logs": false })));
    for line in ["export --to out", "server get a -o toml", "service get a -o toml", "timer get a -o toml"] {
        let output = fake.run_with_timeout(&line.split(' ').collect::<Vec<_>>());
        assert_eq!((output.status.code(), output.stdout.len()), (Some(4), 0), "{}", stderr(&output));
    }
    assert!(!fake.home.path().join("out").exists());
}

#[test]
fn export_skips_instances_and_keeps_the_files_of_hidden_receivers() {
    let server = |name: &str, owner: Option<&str>| {
        json!({ "name": name, "instance_of": owner, "version": 1, "wanted": "stopped", "phase": "stopped", "status": "",
                "restarts": 0, "failures": [], "spec": { "command": ["a"] }, "created": "1", "modified": "1" })
    };
    let servers = json!({ "revision": "1", "items": [server("a.m1", Some("a"))], "per_machine": [server("a", None)] });
    let receiver = json!({ "name": "chat", "version": 1, "events": [], "state": "ok", "pending": 0, "delivered": 0, "dropped": 0 });
    let fake = Fake::start(move |_, path| match path.split('?').next().unwrap_or_default() {
        "/v1/whoami" => ok(&json!({ "roles": ["operator"], "may_read_logs": true })),
        "/v1/policy" => ok(&json!(Policy::default())),
        "/v1/policy/leases" => ok(&json!({ "max_ttl": "1d" })),
        "/v1/policy/keys" => ok(&json!({ "key_history_revisions": 0, "key_history_bytes": 0 })),
        "/v1/servers" => ok(&servers),
        "/v1/receivers" => ok(&json!({ "revision": "1", "items": [receiver] })),
        _ => ok(&json!({ "revision": "1", "items": [] })),
    });
    put(fake.home.path(), "out/notify/chat.toml", "");
    let output = fake.run_with_timeout(&["export", "--to", "out", "--yes", "-o", "name"]);
    let error_text = stderr(&output);
    assert_eq!(output.stdout, b"policy.toml\nservers/a.toml\n", "{error_text}");
    assert!(
        error_text.contains("notify/ is not exported") && error_text.contains("server a is stopped"),
        "{error_text}"
    );
    assert!(fake.home.path().join("out/notify/chat.toml").exists());
}
