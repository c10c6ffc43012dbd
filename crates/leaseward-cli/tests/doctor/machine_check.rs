//! Tests `machine check`, and the checks that `doctor` shares with it.

use std::fs;
use std::io::{Read, Write};

use leaseward_test_support::left_out;
use rustix::io::Errno;
use serde_json::Value;

use crate::sandbox::{CLOSE_RANGE, OPENAT2, PIDFD_OPEN, RENAMEAT2, Sandbox, UNSHARE};
use crate::text;

/// The findings of one run, each as `STATE NAME: FACT; ADVICE`.
struct Report(Vec<String>);

impl Report {
    fn run(sandbox: &Sandbox, code: i32, line: &str) -> Self {
        let output = sandbox.run(&format!("{line} -o json"));
        assert_eq!(output.status.code(), Some(code), "{}{}", text(&output.stdout), text(&output.stderr));
        let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let row = |item: &Value| {
            let [state, name, fact, advice] =
                ["state", "name", "fact", "advice"].map(|key| item[key].as_str().expect("text"));
            assert_eq!(state == "ok", advice.is_empty(), "{item}");
            format!("{state} {name}: {fact}; {advice}")
        };
        Self(report["items"].as_array().expect("a list").iter().map(row).collect())
    }

    fn has(&self, start: &str, part: &str) {
        assert!(
            self.0.iter().any(|row| row.starts_with(start) && row.contains(part)),
            "{start}, {part}: {:#?}",
            self.0
        );
    }
}

const ANY_LEVEL: &str = "requires_fence = 'F0'\ngrace = '5s'\n";

#[test]
fn prepared_machine_passes_and_is_not_changed() {
    let sandbox = Sandbox::new("targets = { app = '@/etc/app' }\ninterfaces = { '127.0.0.0/8' = 'lo' }");
    sandbox.write("hook", "#!/usr/bin/env sh\ntouch @/ran");
    sandbox.write(
        "pay.toml",
        &format!("{ANY_LEVEL}command = ['sleep']\nhooks.pre_start = {{ command = ['@/hook'], success_codes = [0] }}"),
    );
    sandbox.write("app.toml", "reload = { command = ['@/hook'] }");
    let report = Report::run(&sandbox, 0, "machine check --offline -f pay.toml --policy app.toml");
    report.has("ok hook", "server/pay: pre_start");
    report.has("ok hook", "config/app: reload");
    report.has("ok config target", "etc/app");
    assert_eq!(fs::read_dir(sandbox.path("")).unwrap().count(), 4);
    assert!(sandbox.expect(2, "machine check --offline -f app.toml").contains("app.toml"));
}

#[test]
fn each_missing_prerequisite_is_named_with_its_fix() {
    let sandbox = Sandbox::new("targets = { app = '/proc' }\ninterfaces = { '10.0.0.0/8' = 'missing0', lan = 'lo' }");
    sandbox.write("dos", "#!/bin/sh\r\n");
    sandbox.write("exotic", "#!/usr/bin/env missing-shell\n");
    sandbox.write(
        "pay.toml",
        "command = ['missing-program']\nuser = 'missing-user'\ncwd = '@/missing'\nrequires_fence = 'F4'\n\
         stop = ['@/disk/stop']\nvips = [{ ip = '10.0.0.51' }]\n\
         mounts = [{ device = 'LABEL=missing', at = '@/disk', type = 'xfs' },\
                   { device = '/dev/null', at = '/proc', type = 'xfs' }]\n\
         [hooks]\npre_start.command = ['@/dos']\npost_stop.command = ['@/exotic']\nfence.command = ['@/node.toml']",
    );
    sandbox.write("app.toml", "owner = 'missing-owner'\nreload = { command = ['/missing-reload'] }");
    for command in ["machine check --offline", "doctor --config node.toml"] {
        let report = Report::run(&sandbox, 1, &format!("{command} -f pay.toml --policy app.toml"));
        report.has("failed interface", "missing0");
        report.has("failed interface", "`lan` is not a subnet");
        report.has("failed fence level", "requires F4");
        report.has("failed user", "useradd");
        report.has("failed command", "missing-program not found in /usr/local/sbin");
        report.has("ok command", "on the server's own mount");
        report.has("failed directory", "missing");
        report.has("failed hook", "Unix line endings");
        report.has("failed hook", "missing-shell");
        report.has("failed hook", "chmod +x");
        report.has("failed subnet", "missing0 does not exist");
        report.has("failed storage", "LABEL=missing");
        report.has("failed storage", "already mounted at /proc");
        report.has("failed config target", "mount point");
        report.has("failed hook", "config/app: reload");
        report.has("failed user", "missing-owner");
    }
}

#[test]
fn addresses_are_checked_against_links_subnets_and_privileges() {
    let mut sandbox = Sandbox::new("");
    let vips = "vips = [{ ip = '127.0.0.9' }, { ip = '10.0.0.9', interface = 'lo' }]";
    sandbox.write("pay.toml", &format!("{ANY_LEVEL}command = ['sleep']\n{vips}"));
    if sandbox.wrap(&["unshare", "-Urn", "setpriv", "--bounding-set=-all"]) {
        let report = Report::run(&sandbox, 1, "machine check --offline -f pay.toml");
        report.has("failed subnet", "no local subnet");
        report.has("failed interface", "ip link set lo up");
        report.has("failed privileges", "CAP_NET_ADMIN and CAP_NET_RAW");
    }
    if sandbox.wrap(&["unshare", "-Urn", "sh", "-c", r#"ip link set lo up && exec "$0" "$@""#]) {
        let report = Report::run(&sandbox, 0, "machine check --offline -f pay.toml");
        report.has("ok subnet", "127.0.0.9");
        report.has("warning subnet", "10.0.0.9 is outside");
    }
}

#[test]
fn refused_system_calls_are_named() {
    let mut sandbox = Sandbox::new("");
    for (call, name) in [(PIDFD_OPEN, "pidfd_open"), (OPENAT2, "openat2"), (CLOSE_RANGE, "close_range")] {
        sandbox.refused = Some((call, Errno::NOSYS));
        Report::run(&sandbox, 1, "machine check --offline").has("failed system calls", name);
    }
    Report::run(&sandbox, 1, "doctor").has("failed system calls", "close_range");

    sandbox.refused = Some((UNSHARE, Errno::PERM));
    Report::run(&sandbox, 0, "machine check --offline").has("warning namespaces", "F0");
    sandbox.write("pay.toml", "command = ['sleep']");
    Report::run(&sandbox, 1, "machine check --offline -f pay.toml").has("failed fence level", "LW0322");

    sandbox.refused = Some((RENAMEAT2, Errno::INVAL));
    sandbox.write("tree.toml", "");
    sandbox.write("files.toml", "layout = 'files'");
    let report = Report::run(&sandbox, 1, "machine check --offline --policy tree.toml --policy files.toml");
    report.has("failed config target: config/tree", "NFS");
    report.has("ok config target: config/files", "writable");
}

#[test]
fn config_sync_names_the_missing_kernel_feature() {
    if !cfg!(target_arch = "x86_64") {
        return left_out!("needs a rename call other than renameat2");
    }
    let mut sandbox = Sandbox::new("");
    fs::create_dir(sandbox.path("app")).unwrap();
    sandbox.write("app/a.txt", "a");
    sandbox.refused = Some((RENAMEAT2, Errno::INVAL));
    sandbox.start_agent();
    sandbox.refused = Some((OPENAT2, Errno::PERM));
    assert!(sandbox.expect(1, "config publish app --from app --yes").contains("openat2 is unavailable"));
    sandbox.refused = None;
    let printed = text(&sandbox.run("config publish app --from app --yes --no-wait").stderr);
    crate::wait_for("the cause", || (sandbox.agent_log() + &printed).contains("lacks the renameat2 flags"));
}

#[test]
fn cluster_objects_are_checked_only_where_they_apply() {
    let mut sandbox = Sandbox::new("");
    Report::run(&sandbox, 1, "machine check").has("failed cluster", "--addr");
    sandbox.start_agent();
    for (name, placement) in [("here", ""), ("other", "candidates = ['m2']"), ("other-zone", "labels.zone = 'b'")] {
        sandbox.write("spec.toml", &format!("{ANY_LEVEL}name = '{name}'\ncommand = ['/missing']\n{placement}"));
        sandbox.expect(0, "server apply -f spec.toml --force --no-wait");
    }
    fs::create_dir(sandbox.path("app")).unwrap();
    sandbox.write("app/a.txt", "a");
    sandbox.expect(0, "config publish app --from app --yes");
    for command in ["machine check", "doctor --cluster --config node.toml"] {
        let report = Report::run(&sandbox, 1, command);
        report.has("ok clock offset", "127.0.0.1");
        report.has("failed command", "server/here");
        report.has("ok config target", "config/app");
        assert!(!report.0.concat().contains("server/other"), "{:#?}", report.0);
    }
    sandbox.write("here.toml", &format!("{ANY_LEVEL}command = ['sleep']"));
    Report::run(&sandbox, 0, "machine check -f here.toml").has("ok command", "server/here");
}

#[test]
fn skewed_clock_is_found_without_a_token() {
    let node = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let line = format!("machine check --addr {}", node.local_addr().unwrap());
    std::thread::spawn(move || {
        let response = b"HTTP/1.0 401 Unauthorized\r\nDate: Sat, 01 Jan 2000 00:00:00 GMT\r\n\r\n";
        for mut stream in node.incoming().flatten() {
            let _ = (stream.read(&mut [0; 4096]), stream.write_all(response));
        }
    });
    Report::run(&Sandbox::new(""), 1, &line).has("failed clock offset", "ahead of 127.0.0.1");
}
