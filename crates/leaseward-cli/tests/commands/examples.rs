//! Tests that every command's help ends with two examples, and that each example works.

use clap::{Command, CommandFactory};
use leaseward_test_support::left_out;

use crate::cluster::TestCluster;

/// The extra setup that an example needs, by its prefix.
const SETUP: &[(&str, &str)] = &[
    ("leaseward lease acquire x", FREE),
    ("leaseward lease acquire y", FREE),
    ("leaseward lease renew $(leaseward lease acquire x", FREE),
    ("leaseward lease release y", FREE),
    ("leaseward run --lease x", FREE),
    ("leaseward lease release x", HELD),
    ("leaseward lease revoke x", REVOCABLE),
    (
        "leaseward run --lease batch/nightly",
        "leaseward lease release batch/nightly --token $(leaseward lease get batch/nightly -o field=.token)",
    ),
    ("leaseward server start", "leaseward server stop pay-1"),
    (
        "leaseward server reload",
        "mkdir -p new; (cat pay-1.toml; echo 'reload = [\"true\"]') >new/pay-1.toml; leaseward server apply -f new/pay-1.toml",
    ),
    ("leaseward server rm", "leaseward server stop pay-1"),
    ("leaseward diff", "leaseward export --to cluster"),
    ("leaseward apply", "leaseward export --to cluster"),
    ("leaseward kv get", "leaseward kv put /app/mode blue"),
    ("leaseward kv rm", "leaseward kv put /app/mode blue"),
    ("leaseward notify", "leaseward notify apply -f alerts.toml"),
    ("leaseward timer logs", "leaseward timer apply -f report.toml; leaseward timer run report"),
    ("leaseward timer", "leaseward timer apply -f report.toml"),
    ("leaseward service", "leaseward service apply -f queue.toml"),
    ("leaseward machine resume", "leaseward machine cordon m2 -m x"),
    ("leaseward server resume", "leaseward server pause pay-1 -m x"),
    ("leaseward node promote", "leaseward node demote n3"),
    ("leaseward backup verify", "leaseward backup create app.lwb --force"),
    ("leaseward backup restore", "leaseward backup create app.lwb --force"),
    (
        "leaseward node recover",
        "test -d survivor || { leaseward backup create app.lwb --force && leaseward backup restore app.lwb --to survivor; }",
    ),
    ("leaseward context use", "leaseward context add prod 127.0.0.1:1"),
    ("leaseward context rm", "leaseward context add prod 127.0.0.1:1"),
];

const FREE: &str = "
for lease in x y; do
    leaseward lease release $lease --token $(leaseward lease get $lease -o field=.token) || true
    leaseward wait lease/$lease=free
done";

const HELD: &str = "
leaseward lease release x --token $(leaseward lease get x -o field=.token) || true
leaseward wait lease/x=free && leaseward lease acquire x";

const REVOCABLE: &str = "
leaseward lease release x --token $(leaseward lease get x -o field=.token) || true
leaseward wait lease/x=free && leaseward lease acquire x --ttl 3s";

/// Examples with one of these words change nothing.
const READ_ONLY: &[&str] =
    &["ls", "get", "history", "diff", "logs", "status", "events", "whatif", "explain", "version", "verify"];

/// Examples that run until they are interrupted, and the output to wait for.
const LONG_RUNNING: &[(&str, &str)] = &[
    ("leaseward dev", "leaseward dev: 3 voters and 3 machines"),
    ("leaseward dev --exit-after-demo", "leaseward dev: 3 voters and 3 machines"),
    ("leaseward agent", "voter started"),
    ("leaseward events -f --for server/pay-1", "pay-1"),
    ("leaseward lease ls batch/ -w", "LEASE"),
    ("leaseward lease watch batch/nightly", "is held by ops"),
    ("leaseward lease watch x -o jsonl", r#""name":"x""#),
    ("leaseward config monitor app -w", "app v"),
];

/// Examples that leave the cluster degraded. They run last, in this order.
const LAST: &[&str] = &[
    "leaseward machine confirm-dead m3 --confirm m3 --dry-run",
    "leaseward machine confirm-dead m3 --confirm m3",
    "leaseward machine rm m3 --dry-run",
    "leaseward machine rm m3",
    "leaseward node rm n3",
];

fn examples(command: &Command) -> Vec<String> {
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let lines = text.lines().skip_while(|line| *line != "Examples:").skip(1);
    lines.map(|line| line.trim().to_owned()).filter(|line| !line.is_empty()).collect()
}

fn walk(command: &Command, path: &str, visit: &mut impl FnMut(&str, &Command)) {
    visit(path, command);
    for inner in command.get_subcommands().filter(|inner| !inner.is_hide_set() && inner.get_name() != "help") {
        walk(inner, &format!("{path} {}", inner.get_name()), visit);
    }
}

#[test]
fn every_help_ends_with_two_examples_of_its_command() {
    let mut seen = 0;
    walk(&crate::args::Arguments::command(), "leaseward", &mut |path, command| {
        let examples = examples(command);
        assert_eq!(examples.len(), 2, "{path}: {examples:?}");
        assert!(examples.iter().all(|line| line.starts_with(path)), "{path}: {examples:?}");
        assert_ne!(examples[0], examples[1], "{path}");
        seen += 1;
    });
    assert!(seen > 40, "{seen} commands");
}

/// Returns the commands that a page names, in backticks.
fn quoted_commands(page: &str) -> Vec<String> {
    let quoted = page.split('`').skip(1).step_by(2).map(|text| text.split_whitespace().collect::<Vec<_>>().join(" "));
    quoted.filter(|text| text.starts_with("leaseward ")).collect()
}

#[test]
fn error_pages_name_only_real_commands() {
    use clap::error::ErrorKind;
    let pages = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/errors");
    let (mut checked, mut failures) = (0, Vec::new());
    for page in std::fs::read_dir(pages).expect("the pages are there") {
        let page = page.expect("readable").path();
        for command in quoted_commands(&std::fs::read_to_string(&page).expect("readable")) {
            checked += 1;
            let read = crate::args::Arguments::command().try_get_matches_from(command.split(' '));
            // Words in capitals stand for something else, also for numbers.
            let unknown = [ErrorKind::UnknownArgument, ErrorKind::InvalidSubcommand];
            if let Err(error) = read.map_err(|error| error.kind())
                && unknown.contains(&error)
            {
                failures.push(format!("{}: {command}: {error}", page.display()));
            }
        }
    }
    assert!(failures.is_empty() && checked > 40, "of {checked}: {failures:#?}");
}

/// Returns the integration test that runs an example which needs PostgreSQL, etcd or a directory in `/etc`.
fn test_with_other_server(line: &str) -> Option<&'static str> {
    if line.starts_with("leaseward leasing ") && !line.contains(" ddl") {
        return Some("postgres/recovery/conversion.rs");
    }
    if line.starts_with("leaseward config takeover ") {
        return Some("config_takeover.rs");
    }
    line.starts_with("leaseward kv import --from").then_some("kv/import.rs")
}

#[test]
fn integration_tests_run_every_example_that_needs_another_server() {
    walk(&crate::args::Arguments::command(), "leaseward", &mut |_, command| {
        for line in examples(command) {
            let Some(file) = test_with_other_server(&line) else { continue };
            let tests = std::fs::read_to_string(format!("{}/../../tests/it/{file}", env!("CARGO_MANIFEST_DIR")));
            assert!(tests.unwrap().contains(&format!("{line:?}")), "{file} lacks: {line}");
        }
    });
}

/// These examples need the default paths and an address of their own.
fn is_setup_example(line: &str) -> bool {
    line.split(' ').nth(1).is_some_and(|command| ["init", "join", "cert"].contains(&command))
}

/// Rewrites versions 1 and 2 in an example to their current numbers. The set is recreated often, and its numbering
/// continues.
fn renumbered(cluster: &TestCluster, line: &str) -> String {
    let is_version = |word: &str| ["1", "2"].contains(&word);
    if !line.starts_with("leaseward config ") || !line.split(' ').any(is_version) {
        return line.to_owned();
    }
    let history = cluster.run("leaseward config history app -o field=.version").stdout;
    let history = String::from_utf8_lossy(&history);
    let [second, first] = history.lines().collect::<Vec<_>>()[..] else { panic!("it has {history}") };
    let words = line.split(' ').map(|word| match word {
        "1" => first,
        "2" => second,
        word => word,
    });
    words.collect::<Vec<_>>().join(" ")
}

fn failure(cluster: &TestCluster, line: &str) -> Option<String> {
    let output = cluster.run(line);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (!output.status.success())
        .then(|| format!("{line}\n  {}\n{}{}", output.status, text(&output.stdout), text(&output.stderr)))
}

/// These clusters have the default elections, and their machines the default TTL of 3 s.
mod timed {
    use super::*;

    #[test]
    fn every_help_example_works() {
        let mut all_examples: Vec<String> = Vec::new();
        walk(&crate::args::Arguments::command(), "leaseward", &mut |_, command| {
            for line in examples(command) {
                let runs_elsewhere = is_setup_example(&line) || test_with_other_server(&line).is_some();
                if !all_examples.contains(&line) && !runs_elsewhere && !LAST.contains(&line.as_str()) {
                    all_examples.push(line);
                }
            }
        });
        let cluster = TestCluster::start();
        let mut failures = Vec::new();
        cluster.reset();
        let mut to_undo = None;
        for line in &all_examples {
            if let Some(previous) = to_undo {
                cluster.undo(previous);
            }
            to_undo = Some(line.as_str()).filter(|line| !line.split(' ').take(3).any(|word| READ_ONLY.contains(&word)));
            if let Some((_, beginning)) = LONG_RUNNING.iter().find(|(endless, _)| endless == line) {
                if let Err(printed) = cluster.run_until_output(line, beginning) {
                    failures.push(format!("{line}\n  ended, or never said {beginning:?}: {printed:?}"));
                }
                continue;
            }
            let before: Vec<_> = SETUP.iter().filter(|(begins, _)| line.starts_with(begins)).collect();
            for (_, before) in before {
                let done = cluster.run(before);
                assert!(done.status.success(), "before {line}: {}", String::from_utf8_lossy(&done.stderr));
            }
            failures.extend(failure(&cluster, &renumbered(&cluster, line)));
        }
        cluster.lose_machine("m3");
        for line in LAST {
            failures.extend(failure(&cluster, line));
        }
        assert!(
            failures.is_empty(),
            "{} of {} examples:\n{}",
            failures.len(),
            all_examples.len() + LAST.len(),
            failures.join("\n")
        );
    }

    #[test]
    fn every_setup_example_works_on_a_private_host() {
        let script = include_str!("setup-examples");
        walk(&crate::args::Arguments::command(), "leaseward", &mut |_, command| {
            for line in examples(command).iter().filter(|line| is_setup_example(line)) {
                assert!(script.lines().any(|step| step == line), "setup-examples lacks: {line}");
            }
        });
        let bin = crate::binary::path().with_file_name("");
        let home = tempfile::tempdir().unwrap();
        let isolated = |script: &str| {
            let mut shell = std::process::Command::new("unshare");
            shell
                .args(["-rmnupf", "--mount-proc", "--kill-child", "bash", "-ec", script])
                .current_dir(home.path())
                .env_clear();
            shell.env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", bin.display())).output()
        };
        if !isolated("ip link add type veth; openssl version").is_ok_and(|probe| probe.status.success()) {
            return left_out!("it needs user namespaces, ip and openssl");
        }
        let output = isolated(script).unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}
