//! Generates the manual's tables of settings and spec keys. `UPDATE_EXPECT=1` rewrites the pages.
//!
//! A default comes from the parsed file, unless the key's doc comment states it. If the stated default is one value in
//! backticks, a test checks that writing it means the same as omitting the key.

mod keys;

use expect_test::expect_file;
use leaseward_http::desired::{Kind, Spec};
use leaseward_raft::tls::tokens::Secret;
use serde_json::Value;

use self::keys::Key;
use crate::commands::remote::settings::RemoteSettings;
use crate::settings::Settings;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Each page, and the files whose keys it lists.
const PAGES: [(&str, &[&str]); 6] = [
    ("settings", &["agent", "policy", "gateway"]),
    ("server-spec", &["server"]),
    ("service-spec", &["service"]),
    ("timer-spec", &["timer"]),
    ("receiver-spec", &["receiver"]),
    ("config-policy", &["set"]),
];

fn read(path: &str) -> String {
    std::fs::read_to_string(format!("{ROOT}/{path}")).expect(path)
}

fn keys_of(file: &str) -> Vec<Key> {
    let (root, sources): (&str, &[&str]) = match file {
        "agent" => (
            "Settings",
            &[
                "cli/src/settings",
                "cli/src/settings/backup",
                "cli/src/settings/etcd",
                "cli/src/settings/leasing",
                "cli/src/settings/log",
                "raft/src/storage/identity",
            ],
        ),
        "gateway" => ("RemoteSettings", &["cli/src/commands/remote/settings", "cli/src/settings/log"]),
        "policy" => ("PolicyFile", &["http/src/model/policy_file"]),
        "server" => (
            "ServerFile",
            &[
                "http/src/server/spec",
                "http/src/server/spec/options",
                "http/src/server/spec/resources",
                "http/src/server/spec/routes",
                "http/src/server/spec/standby",
            ],
        ),
        "service" => ("ServiceFile", &["http/src/service/spec"]),
        "timer" => ("TimerFile", &["http/src/timer/spec"]),
        "receiver" => ("ReceiverFile", &["http/src/notify/spec"]),
        "set" => ("SetPolicy", &["http/src/config/spec"]),
        _ => panic!("{file} has no struct"),
    };
    let source: String = sources.iter().map(|path| read(&format!("crates/leaseward-{path}.rs"))).collect();
    let mut keys = keys::read(&source, root, "");
    // These tables have the types of the agent's `log` and of the set's `reload`, which are listed.
    keys.retain(|key| !matches!((file, key.table.as_str()), ("gateway", "log") | ("set", "check")));
    keys
}

/// Returns a valid file that ends inside `table`, and omits every key that has a default.
fn sample(file: &str, table: &str) -> String {
    let top = match (file, table) {
        ("gateway", "remote") => "join = []",
        ("gateway", _) => "join = []\nremote = []",
        ("server", "ocf") => "",
        ("server", _) => "command = ['/a']",
        ("service", _) => {
            "candidates = ['a', 'b']\nactivate = ['/a']\ndeactivate = ['/a']\nposition = ['/a']\nfollow = ['/a']"
        }
        ("timer", _) => "cron = '0 3 * * *'\ncommand = ['/a']",
        ("receiver", _) => "command = ['/a']",
        _ => "",
    };
    let last: &str = match (file, table) {
        (_, "") => "",
        ("server", "check") => "[check]\ntype = 'command'\ncommand = ['/a']",
        (_, "check" | "follow_check" | "standby_check" | "preference_check" | "reload") => {
            &format!("[{table}]\ncommand = ['/a']")
        }
        (_, "ocf") => "[ocf]\nagent = 'heartbeat:Dummy'",
        (_, "vips") => "[[vips]]\nip = '10.0.0.1'",
        (_, "remote") => "[[remote]]\nmachine = 'a'\ndestination = 'a'",
        _ => &format!("[{table}]"),
    };
    format!("{top}\n{last}\n")
}

fn spec(file: &str, text: &str) -> Spec {
    let kind = Kind::ALL.into_iter().find(|kind| kind.to_string() == file).expect(file);
    Spec::parse(kind, text).expect(text)
}

/// Returns the value that parsing gives to an omitted key. The other specs leave it unset until they are stored.
fn parsed_default(file: &str, key: &Key) -> Option<String> {
    let document: Value = match file {
        // A test of `Settings` keeps this file equal to the defaults.
        "agent" => toml::from_str(&read("config/leaseward.toml")).expect("TOML"),
        "policy" | "set" => serde_json::to_value(spec(file, "")).expect("JSON"),
        _ => return None,
    };
    let value = document.pointer(&format!("/{}", key.path().replace('.', "/")))?;
    Some(value.as_str().map_or_else(|| value.to_string(), str::to_owned))
}

/// Returns a text that is the same for two files if they have the same effect.
fn effect(file: &str, text: &str) -> String {
    match file {
        "agent" => {
            let mut settings = Settings::decode(text, file).expect(text);
            let leasing = std::mem::take(&mut settings.leasing);
            let database = leasing.database_at(&Secret("postgres://app@db/app".to_owned())).expect(text);
            format!("{settings:?} {:?} {database:?}", leasing.backend)
        }
        "gateway" => format!("{:?}", toml::from_str::<RemoteSettings>(text).expect(text)),
        _ => spec(file, text).canonical().expect(text),
    }
}

#[test]
fn key_tables_match_the_types() {
    for (name, files) in PAGES {
        let path = format!("docs/reference/{name}.md");
        let mut page = read(&path);
        for file in files {
            page = keys::fill(&page, file, keys_of(file), |key| key.row(parsed_default(file, key)));
        }
        expect_file![format!("{ROOT}/{path}")].assert_eq(&page);
    }
}

#[test]
fn stated_defaults_are_the_real_ones() {
    for file in PAGES.into_iter().flat_map(|(_, files)| files) {
        for key in keys_of(file) {
            let value = key.stated.as_deref().and_then(|stated| stated.strip_circumfix('`', '`'));
            let Some(value) = value.filter(|value| !value.contains('`')) else { continue };
            let value: Value = serde_json::from_str(value).unwrap_or_else(|_| value.into());
            let omitted = sample(file, &key.table);
            let written = format!("{omitted}{} = {value}", key.name);
            assert_eq!(effect(file, &written), effect(file, &omitted), "{file}: `{}`", key.path());
        }
    }
}
