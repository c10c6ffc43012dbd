//! What the baseline releases stored and accepted (`tests/compat`) still works.

mod data;
mod documents;
mod embedded;
mod round_trip;
mod upgrade;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use leaseward_tests::{Lab, binary};
use serde_json::Value;

const RELEASES: [&str; 6] = ["6acb461", "c21254e2", "07c39ee1", "9a650033", "14e99d1f", "3936adf4"];

const LATEST: &str = RELEASES[RELEASES.len() - 1];

fn recorded(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("compat").join(name)
}

fn recorded_json(name: &str) -> Value {
    serde_json::from_slice(&fs::read(recorded(name)).expect(name)).expect("JSON")
}

/// Returns whether `now` has every key and value of `recorded_value`.
fn includes(now: &Value, recorded_value: &Value) -> bool {
    match (now, recorded_value) {
        (Value::Object(now), Value::Object(recorded_value)) => recorded_value
            .iter()
            .all(|(key, recorded_value)| now.get(key).is_some_and(|now| includes(now, recorded_value))),
        (Value::Array(now), Value::Array(recorded_value)) => {
            recorded_value.iter().all(|recorded_value| now.iter().any(|now| includes(now, recorded_value)))
        }
        _ => now == recorded_value,
    }
}

/// Returns a command that calls the etcd API of a TLS node, in JSON. The files are in the site's directory.
fn etcd_call(address: SocketAddr, token_file: &str, call: &str, body: &str) -> String {
    format!(
        "curl -sSf --noproxy '*' --cacert n1/tls/ca.pem -H \"Authorization: $(cat {token_file})\" -d '{body}' \
         https://{address}/v3/{call}"
    )
}

fn output(command: &mut Command) -> String {
    let output = command.output().expect("it starts");
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

fn field(lab: &Lab, command: &str, path: &str) -> String {
    let line = format!("{command} -o field={path}");
    lab.works(&line.split(' ').collect::<Vec<_>>()).trim().to_owned()
}

/// Checks that each `SUBJECT: NAME…` line of the latest release's list names only what `current` returns for the subject.
fn check_list(list: &str, current: impl Fn(&str) -> Vec<String>) {
    let text = fs::read_to_string(recorded(LATEST).join(list)).expect("readable");
    assert!(text.lines().count() > 100);
    for (subject, names) in text.lines().map(|line| line.rsplit_once(':').expect("a subject")) {
        let current = current(subject);
        for name in names.split_whitespace() {
            assert!(current.iter().any(|known| known == name), "`{subject}` has lost {name}");
        }
    }
}

#[test]
fn every_baseline_is_checked() {
    let baselines: Vec<_> = include_str!("../compat/BASELINES").lines().collect();
    assert_eq!(baselines.len(), RELEASES.len());
    assert!(baselines.iter().zip(RELEASES).all(|(commit, release)| commit.starts_with(release)), "{baselines:?}");
    assert!(include_str!("../compat/src/lib.rs").contains(LATEST), "the samples of {LATEST} are not compiled");
}

#[test]
fn version_is_newer_than_every_baseline_and_is_documented() {
    let version = |printed: &str| printed.trim().strip_prefix("leaseward ").expect("a version").to_owned();
    let numbers = |version: &str| Vec::from_iter(version.split('.').map(|part| part.parse::<u32>().expect("a number")));
    let current = version(&output(Command::new(binary()).arg("version")));
    for release in RELEASES {
        let released = version(&fs::read_to_string(recorded(release).join("version.txt")).expect("readable"));
        assert!(numbers(&released) < numbers(&current), "{release} has this version: raise it in Cargo.toml");
    }

    for (page, text) in [
        (include_str!("../../CHANGELOG.md"), format!("\n## {current}\n")),
        (include_str!("../../docs/explanation/compatibility.md"), format!("\n| {current} |")),
        (include_str!("../../docs/how-to/install.md"), format!("leaseward_{current}_amd64.deb")),
        (include_str!("../../docs/how-to/install.md"), format!("leaseward-{current}-1.x86_64.rpm")),
        (include_str!("../../docs/how-to/upgrade.md"), format!("leaseward_{current}_amd64.deb")),
    ] {
        assert!(page.contains(&text), "{:?} lacks {text:?}", page.lines().next());
    }
}

#[test]
fn released_commands_flags_and_variables_exist() {
    check_list("cli.txt", |command| {
        // The help omits a flag that no longer has an effect. Passing it shows that it is still accepted.
        let hidden = (command == "cert require").then_some("--restrict-reads");
        let help = output(Command::new(binary()).args(command.split_whitespace()).args(hidden).arg("--help"));
        let options = help.lines().filter(|line| line.trim_start().starts_with('-') || line.contains("[env: "));
        options.flat_map(|line| line.split([' ', ',', '=', '[', ']', '.'])).chain(hidden).map(str::to_owned).collect()
    });
}

#[test]
fn released_routes_parameters_and_keys_exist() {
    let document = leaseward_http::document();
    check_list("http.txt", |subject| match subject.split_once(' ').expect("two words") {
        ("schema", name) => {
            let schema = document["components"]["schemas"].get(name).expect(subject);
            schema["properties"].as_object().into_iter().flat_map(|keys| keys.keys().cloned()).collect()
        }
        (method, path) => {
            let parameters = document["paths"][path].get(method).expect(subject)["parameters"].as_array();
            parameters.into_iter().flatten().filter_map(|one| Some(one["name"].as_str()?.to_owned())).collect()
        }
    });
}

#[test]
fn released_settings_are_accepted() {
    for (command, file) in [("agent", "settings.toml"), ("remote run", "remote.toml")] {
        for file in RELEASES.map(|release| recorded(release).join(file)) {
            let printed =
                output(Command::new(binary()).args(command.split(' ')).args(["--check", "--config"]).arg(file));
            assert!(printed.contains("valid"), "{printed}");
        }
    }
}
