//! Tests that text from users cannot forge or garble any output, and the global output flags.

use std::fs;

use leaseward_test_support::left_out;
use leaseward_tests::site::Site;
use serde_json::{Value, json};

const TEXT: &str =
    "日本語 عربي 🙂\nFORGED: 1\r\t\x1b[2J\x7f\u{85}\u{9b}\u{2028}\u{2029}\u{61c}\u{200f}\u{202e}\u{2067}'\"\\end";

/// Puts the text `$T`, which is `$Q` in JSON and TOML, into every free-text field.
const SETUP: &str = r#"
leaseward api PUT /v1/leases/job "$(cat lease.json)"
leaseward lease acquire plain --holder plain --ttl 5m
mkdir tree empty; cp text "tree/$T"; ln -s "$T" tree/link
USER=$T leaseward config publish app --from tree -m "$T"
echo "members = { $Q = $Q }
check.command = ['true', $Q]" >policy.toml
leaseward config policy app -f policy.toml
leaseward config pin app --machine n1 --as-is -m "$T"
fails="['/bin/sh', '-c', 'printf %s \"\$0\" >&2; exit 1', $Q]"
echo "check.command = $fails" >policy.toml
leaseward config policy bad -f policy.toml
leaseward config publish bad --from tree --no-wait
echo "check = { command = ['true'], user = $Q }" >policy.toml
leaseward config policy logged -f policy.toml
leaseward config publish logged --from tree --no-wait
echo "command = ['sh', '-c', 'printenv T; exec sleep 600', $Q]
env.T = $Q
labels = { $Q = $Q }
requires_fence = 'F0'
grace = '2s'" >web.toml
leaseward server apply -f web.toml
sed "1s/.*/command = ['true']/" web.toml >broken.toml
echo "hooks.pre_start = [$fails]
restart = { in_place = 0, cluster = 1 }" >>broken.toml
leaseward server apply -f broken.toml --no-wait
echo "candidates = ['web']
activate = ['true', $Q]
deactivate = ['true']" >queue.toml
leaseward service apply -f queue.toml
echo "cron = '0 3 29 2 *'
requires_fence = 'F0'
grace = '2s'
command = $fails" >report.toml
leaseward timer apply -f report.toml
leaseward timer run report --no-wait
"#;

const RESTRICT: &str = r#"
leaseward server pause web -m "$T"
leaseward machine cordon n1 -m "$T"
leaseward maintenance on -m "$T"
"#;

/// Commands that show the text in at least one format.
const WITH_TEXT: &str = "status, events, lease ls, lease get job, explain lease/job, server ls, server get web, \
    server get broken, explain server/web, explain server/broken, service ls, service get queue, timer ls, \
    timer get report, timer history report, machine ls, machine get n1, config ls, config get app, config history app, \
    config policy app, config monitor bad, explain config/bad, config verify app --dir empty, policy get, \
    lease history job, machine label n1, explain machine/n1";

const OTHERS: &str = "server history broken, service history queue, config monitor app, explain config/app, node ls, \
    node get n1, explain node/n1, whatif machine n1 down, token ls, cert ls, context ls, config rollout bad, \
    explain timer/report, explain service/queue, context show";

fn quoted() -> String {
    json!(TEXT).to_string().replace('\x7f', r"\u007f")
}

async fn start(log_format: &str) -> Site {
    let mut site = Site::new();
    site.renumber("n1");
    let text = quoted();
    let timing = "[timing]\nlease_ttl = '10s'";
    site.configure("n1", &[], &format!("{timing}\n[machine.labels]\n{text} = {text}\n[log]\nformat = '{log_format}'"));
    fs::write(site.path("text"), TEXT).expect("written");
    fs::write(site.path("quoted"), text).expect("written");
    site.start("n1");
    site.until(&script(&site, "leaseward machine get n1")).await;
    site
}

/// Defines the variables of a script, and an `echo` that does not interpret backslashes.
fn script(site: &Site, commands: &str) -> String {
    let echo = r#"echo() { printf '%s\n' "$1"; }"#;
    format!("{echo}; export LEASEWARD_ADDR={} T=\"$(cat text)\" Q=\"$(cat quoted)\"\n{commands}", site.api("n1"))
}

/// Returns the stdout and stderr of a command, whatever its exit code.
fn run(site: &Site, command: &str) -> (String, String) {
    (site.works(&script(site, &format!("{command} 2>errors || true"))), read(site, "errors"))
}

fn read(site: &Site, file: &str) -> String {
    fs::read_to_string(site.path(file)).expect("readable")
}

fn on_terminal(site: &Site, command: &str) -> String {
    run(site, &format!("LEASEWARD_YES=0 script -qc '{command}' /dev/null")).0.replace("\r\n", "\n")
}

#[track_caller]
fn assert_safe(description: &str, output: &str) {
    let is_raw =
        |c: char| (c.is_control() && c != '\n') || "\u{2028}\u{2029}\u{61c}\u{200f}\u{202e}\u{2067}".contains(c);
    assert!(!output.contains(is_raw), "{description}: {output:?}");
    // The wide history of a timer indents the lines of its output.
    let is_forged = |line: &str| {
        line.starts_with("FORGED") || (!description.contains("timer history") && line.trim().starts_with("FORGED"))
    };
    assert!(!output.lines().any(is_forged), "{description}: {output}");
}

#[track_caller]
fn assert_escaped(description: &str, output: &str) {
    assert_safe(description, output);
    assert!(output.contains(r"日本語 عربي 🙂\nFORGED"), "{description}: {output}");
}

fn parse(json: &str) -> Value {
    serde_json::from_str(json).unwrap_or_else(|error| panic!("{error}: {json}"))
}

#[tokio::test]
async fn user_text_is_escaped_in_every_format() {
    let mut site = start("text").await;
    let mut meta = json!({ TEXT: TEXT, "\u{1}".repeat(200): "long key" });
    for scalar in ["no", "On", "1e3", "0x1f", "null", "~", "", "<<", "a: b", "- a", "#", "2026-01-01", "\u{ffff}"] {
        meta[scalar] = scalar.into();
    }
    let lease = json!({ "holder": TEXT, "ttl": "5m", "meta": meta });
    fs::write(site.path("lease.json"), lease.to_string()).expect("written");
    assert_escaped("setup", &site.works(&script(&site, &format!("exec 2>&1{SETUP}"))));
    for command in ["config monitor bad", "timer history report", "explain server/broken", "server logs web"] {
        site.until(&script(&site, &format!("leaseward {command} -o json | grep FORGED"))).await;
    }
    assert_safe("restrict", &site.works(&script(&site, &format!("exec 2>&1{RESTRICT}"))));

    check_reading_commands(&site);
    check_round_trips(&site, &meta);
    check_messages_and_data(&site);
    check_event_stream(&site).await;

    site.until("grep -q machine/n1 n1/audit.log; grep -q FORGED log/n1").await;
    assert_safe("audit log", &read(&site, "n1/audit.log"));
    assert_escaped("text log", &read(&site, "log/n1"));
    site.kill("n1");
    site.works("sed -i \"s/^format = 'text'/format = 'json'/\" n1.toml; rm log/n1");
    site.start("n1");
    site.until(&script(&site, "leaseward config sync logged --no-wait; grep FORGED log/n1")).await;
    site.kill("n1");
    let log = read(&site, "log/n1");
    assert_escaped("JSON log", &log);
    assert!(log.lines().all(|line| parse(line)["level"].is_string()), "{log}");
}

fn check_reading_commands(site: &Site) {
    for (commands, has_text) in [(WITH_TEXT, true), (OTHERS, false)] {
        for command in commands.split(", ") {
            let mut all = String::new();
            for format in ["table", "wide", "name", "json", "jsonl", "yaml"] {
                let command = format!("leaseward {command} -o {format}");
                let (out, errors) = run(site, &command);
                assert!(!errors.starts_with("error"), "{command}: {errors}");
                assert_safe(&command, &format!("{out}\n{errors}"));
                match format {
                    "json" => drop(parse(&out)),
                    "jsonl" => out.lines().for_each(|line| drop(parse(line))),
                    _ => {}
                }
                all += &out;
            }
            assert!(!has_text || all.contains("日本語 عربي 🙂"), "{command}: {all}");
        }
    }
    let table = run(site, "leaseward lease ls").0;
    let width = |text: &str| text.chars().count() + text.matches(['日', '本', '語', '🙂']).count();
    let next_column = |cell: &str| {
        let row = table.lines().find(|row| row.contains(cell)).expect(cell);
        width(row) - width(row.rsplit(cell).next().expect(cell).trim_start())
    };
    assert_eq!([next_column(r"\end"), next_column("plain")], [next_column("HOLDER"); 2], "{table}");
}

fn check_round_trips(site: &Site, meta: &Value) {
    let mut readers = vec![("json", "cat")];
    match site.run("python3 -c 'import yaml'") {
        Ok(_) => readers
            .push(("yaml", "python3 -c 'import json, sys, yaml; print(json.dumps(yaml.safe_load(sys.stdin.buffer)))'")),
        Err(_) => left_out!("the YAML round trip needs PyYAML"),
    }
    for (format, reader) in readers {
        for flag in ["", "--ascii"] {
            let lease =
                parse(&run(site, &format!("leaseward lease get job -o {format} {flag} | tee out | {reader}")).0);
            assert_eq!((&lease["holder"], &lease["meta"]), (&json!(TEXT), meta), "{format} {flag}");
            assert_eq!(read(site, "out").is_ascii(), !flag.is_empty());
        }
    }
}

fn check_messages_and_data(site: &Site) {
    for command in [
        "lease acquire job",
        "config get app \"no$T\"",
        "config publish new --from tree --dry-run",
        "config get app -o name",
        "status --timeout \"$T\"",
        "\"$T\"",
    ] {
        let (out, errors) = run(site, &format!("leaseward {command}"));
        assert_escaped(command, &(out + &errors));
    }
    let data = ["config get app \"$T\"", "lease get job -o field=.holder", "server logs web"];
    for command in data {
        assert_eq!(run(site, &format!("leaseward {command}")).0, TEXT, "{command}");
    }
    assert!(run(site, "leaseward config diff app 0 1").0.contains("\t\x1b[2J"));
    if site.run("command -v script").is_err() {
        return left_out!("terminal output needs script(1)");
    }
    for command in data.into_iter().chain(["config diff app 0 1"]) {
        let output = on_terminal(site, &format!("leaseward {command}"));
        assert!(output.contains(r"\u{1b}[2J"), "{command}: {output}");
        assert_safe(command, &output.replace(['\n', '\t'], " "));
    }
    let prompt = on_terminal(site, "leaseward config publish new --from tree");
    assert_escaped("prompt", &prompt);
    assert!(prompt.contains("\n  A link\n") && prompt.contains("\nContinue? [y/N]"), "{prompt}");
}

async fn check_event_stream(site: &Site) {
    let client = reqwest::Client::builder().no_proxy().timeout(leaseward_tests::WAIT_MAX).build().expect("a client");
    let request = client.get(format!("http://{}/v1/events?after=1", site.api("n1")));
    let mut response = request.header("accept", "text/event-stream").send().await.expect("a response");
    let mut stream = Vec::new();
    while !(String::from_utf8_lossy(&stream).contains("FORGED") && stream.ends_with(b"\n\n")) {
        stream.extend(response.chunk().await.expect("an event").expect("the stream is open"));
    }
    let stream = String::from_utf8_lossy(&stream);
    assert_escaped("event stream", &stream);
    let mut events = stream.lines().filter_map(|line| line.strip_prefix("data:")).map(parse);
    assert!(events.any(|event| event["text"].as_str().is_some_and(|text| text.contains(TEXT))), "{stream}");
}

#[tokio::test]
async fn output_flags_and_their_variables_take_effect() {
    let site = start("json").await;
    let both = |prefix: &str, command: &str, flag: &str, variable: &str| {
        let by_flag = format!("{prefix} leaseward {command} {flag}");
        [by_flag, format!("{prefix} LEASEWARD_{variable}=1 leaseward {command}")].map(|line| run(&site, &line))
    };
    let (plain, errors) = run(&site, "leaseward status");
    assert!(
        !plain.is_ascii() && !plain.contains('\x1b') && plain.contains("\nleases ") && errors.is_empty(),
        "{plain}"
    );

    for (out, _) in both("", "status", "-q", "QUIET") {
        assert!(out.contains("leader n1") && !out.contains("\nleases "), "{out}");
    }
    let publish = "mkdir -p tree; echo a >>tree/a; leaseward config publish app --from tree";
    let errors = run(&site, publish).1;
    assert!(errors.contains("1 file, 2 bytes") && errors.contains('✓'), "{errors}");
    assert!(!run(&site, &format!("{publish} -q")).1.contains(['✓', ',']));
    assert!(run(&site, "leaseward -q maintenance on -m test").1.starts_with("warning: "));
    assert!(run(&site, "leaseward -q server get absent").1.starts_with("error LW0404"));

    for (out, errors) in both("", "status -o json", "-v", "VERBOSE") {
        assert!(parse(&out).is_object() && errors.contains("/v1/cluster") && errors.contains("< 200 OK"), "{errors}");
    }
    for (out, _) in both("", "status", "--ascii", "ASCII") {
        assert!(out.is_ascii() && out.contains(" - term ") && !out.contains(r"\u"), "{out}");
    }
    for command in ["status", "--help"] {
        assert!(run(&site, &format!("CLICOLOR_FORCE=1 leaseward {command}")).0.contains('\x1b'));
        for (out, _) in both("CLICOLOR_FORCE=1", command, "--no-color", "NO_COLOR") {
            assert!(!out.is_empty() && !out.contains('\x1b'), "{out}");
        }
    }
    if site.run("command -v script").is_err() {
        return left_out!("terminal output needs script(1)");
    }
    for (variables, has_color) in [("TERM=xterm", true), ("TERM=dumb", false), ("TERM=xterm NO_COLOR=1", false)] {
        assert_eq!(on_terminal(&site, &format!("{variables} leaseward status")).contains('\x1b'), has_color);
    }
}
