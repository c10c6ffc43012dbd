//! Whatever `validate` and `apply` accept, an agent can start; and every kind of spec is checked for unknown machines.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use leaseward_http::desired::{Kind, SpecSource, validate_specs};
use leaseward_tests::site::Site;
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;
use proptest::{option, sample};

/// The spellings of one key each, right and wrong alike. Every program, file and port in them exists, so only the
/// spelling can keep a spec from starting. `NUL` and `PORT` are replaced.
type Keys = &'static [&'static str];

const ENV: Keys = &[
    r#"env.A = "tab\t é \u0001 $B" | env."a b" = '' | env."" = 'x' | env."A=B" = 'x' | env.A = "NUL" | env."NUL" = 'x'"#,
];

const PROCESS: Keys = &[
    r#"cwd = '/' | cwd = '/usr/' | cwd = '' | cwd = "/NUL""#,
    r#"user = '' | user = "NUL""#,
    r#"env_file = '-/no/file' | env_file = '' | env_file = '-' | env_file = '/' | env_file = 'no' | env_file = "/NUL""#,
];

const SERVER: Keys = &[
    r#"stop = ['true'] | stop = [''] | stop = ["NUL"] | stop_signal = 'int' | stop_signal = 'STOP'"#,
    r#"state_file = '/' | state_file = '' | state_file = "/NUL""#,
    "limits.processes = 0 | limits.processes = 4194305 | limits.cpu_percent = 0",
    r#"hooks.pre_start.command = ['/bin/true', ''] | hooks.pre_start.command = ['/bin/true', "NUL"]
       | hooks.pre_start.command = [] | hooks.pre_start = { command = ['/bin/true'], user = '' }
       | hooks.pre_start = { command = ['/bin/true'], timeout = '0s' }"#,
    r#"check = { type = 'tcp', timeout = '1m', address = '127.0.0.1:PORT' }
       | check = { type = 'tcp', address = ':PORT' } | check = { type = 'tcp', address = '127.0.0.1:' }
       | check = { type = 'tcp', address = '127.0.0.1:PORT/health' } | check = { type = 'tcp', address = '127.0.0.1:x' }
       | check = { type = 'http', timeout = '1m', url = 'http://127.0.0.1:PORT' }
       | check = { type = 'http', timeout = '1m', url = 'http://127.0.0.1:PORT/a?b=%20' }
       | check = { type = 'http', url = 'http://127.0.0.1:PORT/ ' } | check = { type = 'http', url = 'http://:PORT/' }
       | check = { type = 'command', timeout = '1m', command = ['true'] } | check = { type = 'command', command = [''] }
       | check = { type = 'command', command = ['true', "NUL"] }
       | check = { type = 'command', timeout = '0s', command = ['sleep', '0.1'] }"#,
];

const SERVICE: Keys =
    &[r#"check = { timeout = '1m', command = ['true'] } | check.command = [''] | check.command = ["NUL"]"#];

/// Returns random combinations of the keys that `validate` accepts, as few as contain every accepted spelling.
fn accepted(kind: Kind, base: &str, keys: &[Keys], port: u16) -> Vec<String> {
    let spellings = |key: &&'static str| option::weighted(0.3, sample::select(Vec::from_iter(key.split('|'))));
    let combinations: Vec<_> = keys.concat().iter().map(spellings).collect();
    let (mut runner, mut seen, mut specs, mut refused) = (TestRunner::deterministic(), BTreeSet::new(), Vec::new(), 0);
    for _ in 0..1_000 {
        let chosen = combinations.new_tree(&mut runner).expect("a value").current();
        let lines: Vec<_> = chosen.into_iter().flatten().map(str::trim).collect();
        if lines.iter().all(|line| seen.contains(line)) {
            continue;
        }
        let text =
            format!("{base}\n{}", lines.join("\n")).replace("NUL", r"a\u0000").replace("PORT", &port.to_string());
        let source = SpecSource::new(kind, "a".into(), "a.toml".into(), text.clone());
        if validate_specs(&[source], None, &|_, _| true).errors.is_empty() {
            seen.extend(lines);
            specs.push(text);
        } else {
            refused += 1;
        }
    }
    assert!(specs.len() >= 2 && refused > 0, "{kind}: {refused} refused, and these accepted: {specs:?}");
    specs
}

/// Answers every request with 200, and returns the port.
fn serve_http() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").ok();
        }
    });
    port
}

fn write(site: &Site, path: &str, text: &str) {
    let path = site.path(path);
    fs::create_dir_all(path.parent().expect("a parent")).and_then(|()| fs::write(path, text)).expect("written");
}

#[tokio::test]
async fn every_spec_that_validates_starts() {
    let (mut site, port) = (Site::new(), serve_http());
    site.init("").await;
    let servers = accepted(Kind::Server, "command = ['sleep', '600']", &[ENV, PROCESS, SERVER], port);
    let service = "candidates = ['s0']\nactivate = ['true']\ndeactivate = ['true']";
    let services = accepted(Kind::Service, service, &[ENV, SERVICE], port);
    let timers = accepted(Kind::Timer, "cron = '0 0 29 2 *'\ncommand = ['true']\nretries = 3", &[ENV, PROCESS], port);
    for (folder, specs) in [("servers", &servers), ("services", &services), ("timers", &timers)] {
        for (number, text) in specs.iter().enumerate() {
            write(&site, &format!("cluster/{folder}/s{number}.toml"), text);
        }
    }

    site.works("leaseward apply -f cluster --no-wait");
    for number in 0..servers.len() {
        site.until(&format!("leaseward wait server/s{number}=running")).await;
    }
    for number in 0..services.len() {
        site.until(&format!("leaseward wait service/s{number}=active")).await;
    }
    for number in 0..timers.len() {
        site.works(&format!("leaseward timer run s{number}"));
    }
}

#[tokio::test]
async fn unknown_machine_is_named_for_every_kind_of_spec() {
    let mut site = Site::new();
    site.init("").await;
    for (path, keys, own_apply) in [
        ("servers/a.toml", "command = ['sleep', '600']", "server apply --no-wait -f servers/a.toml"),
        ("timers/a.toml", "cron = '0 0 29 2 *'\ncommand = ['true']", "timer apply -f timers/a.toml"),
        ("policy.toml", "", "policy set candidates=n01"),
    ] {
        let folder = path.replace('/', "-").replace(".toml", "-folder");
        write(&site, &format!("{folder}/{path}"), &format!("{keys}\ncandidates = ['n01']"));
        for command in [own_apply, "apply -f .", &format!("{own_apply} --dry-run")] {
            site.fails(&format!("cd {folder}; leaseward {command}"), "requirements: n01: unknown machine");
        }
        site.works(&format!("cd {folder}; leaseward {own_apply} --force"));

        write(&site, &format!("{folder}/{path}"), &format!("{keys}\ncandidates = ['n1', 'n02']"));
        site.works(&format!("leaseward apply -f {folder} --dry-run 2>&1 | grep 'warning: .* n02: unknown machine'"));
    }
    site.until("leaseward status | grep 'timer a has no machine: n01: unknown machine'").await;
}
