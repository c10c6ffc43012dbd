//! Tests that every command either changes nothing under `--dry-run` or rejects the flag.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use clap::{Command, CommandFactory};
use serde_json::json;

use crate::fake::{Fake, ok, refusal, set, stderr, version};

/// The prefixes of the commands that refuse the flag.
const REFUSED: &[&str] = &[
    "dev",
    "agent",
    "init",
    "join",
    "cert ca --to",
    "cert export-ca",
    "doctor",
    "machine check",
    "run",
    "remote run",
    "remote agent",
    "man --dir",
    "backup restore",
    "node recover",
    "leasing recover",
    "leasing convert",
    "context add",
    "context use",
    "context rm",
    "config pull",
    "config key new.key --create",
];

/// Commands that no example covers.
const EXTRA_COMMANDS: &[&str] = &[
    "remote run --join 127.0.0.1:1 --plain --machine m1 --to nobody@127.0.0.1",
    "remote agent",
    "token create ops --role admin --to ops.token",
    "backup create app.lwb",
    "api PUT /v1/servers/x {}",
    "kv import --from http://127.0.0.1:1",
    "kv rm /app/mode --if-revision 7",
    "lease renew 7",
    "lease release x --token 7",
];

/// Returns the words of an example, without the program.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    for (i, part) in line.split('"').enumerate() {
        if i % 2 == 1 {
            words.push(part.to_owned());
        } else {
            words.extend(part.split_whitespace().map(str::to_owned));
        }
    }
    words.retain(|word| word != "leaseward" && word != "--dry-run");
    words
}

/// Returns every example that is a single command.
fn examples(command: &Command, lines: &mut Vec<String>) {
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let own_examples = text.lines().skip_while(|line| *line != "Examples:").skip(1).map(|line| line.trim().to_owned());
    lines.extend(own_examples.filter(|line| !line.is_empty() && !line.contains(['$', '>', '\''])));
    for inner in command.get_subcommands() {
        examples(inner, lines);
    }
}

/// Returns the files in a directory, with their contents.
fn tree(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut left = vec![dir.to_owned()];
    while let Some(current) = left.pop() {
        for entry in fs::read_dir(&current).expect("a directory") {
            let path = entry.expect("an entry").path();
            let content = if path.is_dir() { Vec::new() } else { fs::read(&path).expect("a file") };
            if path.is_dir() {
                left.push(path.clone());
            }
            found.insert(path.display().to_string(), content);
        }
    }
    found
}

fn is_read_only(request: &str) -> bool {
    request.starts_with("GET ") || request == "POST /v1/blobs/missing" || request.contains("dry_run=true")
}

#[test]
fn dry_run_has_no_effect_or_is_refused() {
    let fake = Fake::start(|method, path| match path.split('?').next().unwrap_or_default() {
        "/v1/configs/app" => ok(&set("app", 1)),
        "/v1/configs/app/versions/1" => ok(&json!({ "version": version("app", 1), "entries": [] })),
        _ if method != "GET" => ok(&json!({})),
        _ => refusal(404, "LW0404", "it does not exist"),
    });
    let home = fake.home.path();
    fs::create_dir_all(home.join("etc/app")).expect("a directory");
    fs::write(home.join("etc/app/limits.toml"), "max = 1\n").expect("written");
    fs::write(home.join("pay-1.toml"), "candidates = [\"m1\"]\ncommand = [\"true\"]\n").expect("written");
    fs::write(home.join("alerts.toml"), "command = ['true']").expect("written");
    fs::write(home.join("report.toml"), "every = '1h'").expect("written");
    fs::write(home.join("queue.toml"), "candidates = ['a']\nactivate = ['x']\ndeactivate = ['y']").expect("written");
    fs::write(home.join("leaseward.toml"), "[node]\nname = \"n1\"\n").expect("written");
    let before = tree(home);
    let mut lines: Vec<String> = EXTRA_COMMANDS.iter().map(|line| (*line).to_owned()).collect();
    examples(&crate::args::Arguments::command(), &mut lines);
    assert!(lines.len() > 100, "{} lines", lines.len());
    for line in lines.iter().map(|line| words(line)) {
        let text = line.join(" ");
        let is_check = line.iter().any(|word| word == "--check");
        let is_refused =
            !is_check && REFUSED.iter().any(|begins| format!("{text} ").starts_with(&format!("{begins} ")));
        let words = ["--dry-run", "--timeout=5s"].into_iter().chain(line.iter().map(String::as_str));
        let output = fake.run_with_timeout(&words.collect::<Vec<_>>());
        let error_text = stderr(&output);
        assert_eq!(error_text.contains("does not support --dry-run"), is_refused, "{text}: {error_text}");
        if is_refused {
            let code = if text.starts_with("run ") { 125 } else { 2 };
            assert_eq!(output.status.code(), Some(code), "{text}: {error_text}");
        }
        assert_eq!(tree(home), before, "{text}: {error_text}");
        let acted = fake.requests().into_iter().find(|request| !is_read_only(request));
        assert_eq!(acted, None, "{text}");
    }
}
