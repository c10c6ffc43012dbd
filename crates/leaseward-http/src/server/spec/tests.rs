//! Tests the parsing of server specs and its error messages.

use expect_test::{Expect, expect};
use leaseward_state::server::HookStep;

use super::*;

fn assert_refused(text: &str, expected: Expect) {
    let problem = ServerFile::from_toml(text).expect_err("refused");
    expected.assert_eq(&format!("{} {}", problem.code, problem.detail));
}

#[test]
fn a_unit_replaces_the_command_and_refuses_the_keys_that_it_owns() {
    let read = |more: &str| ServerFile::from_toml(&format!("unit = 'nginx.service'\n{more}"));
    let spec = read("reload_signal = 'HUP'\nenv.A = '1'").unwrap().to_stored().unwrap();
    assert_eq!(spec.restart, leaseward_state::server::RestartPolicy::default(), "unlike a bare address, it restarts");
    assert_eq!(ServerFile::from_spec("web", &spec).unit.as_deref(), Some("nginx.service"));
    for (more, expected) in [
        ("command = ['nginx']", "keep only one"),
        ("ocf.agent = 'heartbeat:nginx'", "keep only one"),
        ("user = 'www-data'", "set User= with `systemctl edit nginx.service`"),
        ("cwd = '/srv'", "WorkingDirectory="),
        ("env_file = '/etc/default/nginx'", "EnvironmentFile="),
        ("limits.processes = 5", "TasksMax="),
        ("stop_signal = 'QUIT'", "need a `command`"),
        ("type = 'forking'", "need a `command`"),
        ("manager = 'ssh'", "cannot fence a unit"),
    ] {
        let detail = read(more).unwrap_err().detail;
        assert!(detail.contains(expected), "{more}: {detail}");
    }
}

#[test]
fn complete_spec_round_trips() {
    let file = ServerFile::from_toml(
        r#"
        name = "pay-1"
        command = ["/usr/bin/pay", "--port", "80"]
        stop = ["/usr/bin/pay", "stop"]
        cwd = "/srv/pay"
        user = "pay"
        candidates = ["m3", "m1"]
        requires_fence = "F2"
        grace = "250ms"
        stop_grace = "10s"
        priority = 5
        config = ["app"]
        env = { LANG = "C" }

        [check]
        type = "http"
        url = "http://127.0.0.1:80/health"
        interval = "5s"

        [restart]
        in_place = 1
        backoff = ["0s", "1s"]
        "#,
    )
    .unwrap();
    let spec = file.to_spec().unwrap();
    assert_eq!((spec.start_timeout_ms, spec.stop_grace_ms, spec.grace_ms), (60_000, 10_000, Some(250)));
    assert_eq!((spec.restart.in_place, spec.restart.cluster), (1, 0));
    assert_eq!(spec.check.as_ref().map(|check| (check.interval_ms, check.misses)), Some((5_000, 3)));
    let round_tripped = ServerFile::from_spec("pay-1", &spec);
    assert_eq!(round_tripped.to_spec().unwrap(), spec);
    assert_eq!(ServerFile::from_toml(&round_tripped.to_toml().unwrap()).unwrap(), round_tripped);
    assert_eq!(
        serde_json::from_str::<ServerFile>(&serde_json::to_string(&round_tripped).unwrap()).unwrap(),
        round_tripped
    );
}

#[test]
fn mistakes_are_named_with_their_line_and_a_suggestion() {
    assert_refused(
        "command = [\"a\"]\ncandidats = [\"m1\"]\n",
        expect!["LW0103 line 2: unknown key `candidats`: did you mean `candidates`?"],
    );
    assert_refused(
        "command = [\"a\"]\n[check]\ntype = \"tpc\"\n",
        expect![
            "LW0101 line 3: `check.type`: `tpc` is not one of `process`, `tcp`, `http`, `command`: did you mean `tcp`?"
        ],
    );
    assert!(ServerFile::from_toml("\ncommand = []").unwrap_err().detail.starts_with("line 2: `command` needs"));
    for text in ["", "name = \"x\""] {
        assert_refused(
            text,
            expect![[
                r#"LW0101 `command` needs a program, such as ["/usr/bin/pay", "--port", "80"]; only a spec with `unit`, `ocf`, `vips` or `mounts` can omit it"#
            ]],
        );
    }
    assert_refused(
        "command = [\"a\"]\nstop_grace = \"soon\"",
        expect![
            "LW0101 line 2: `stop_grace`: `soon` is not a duration: write numbers with ms, s, m, h, d or w, \
             such as 250ms, 1.5s or 1m30s"
        ],
    );
    assert_refused(
        "command = [\"a\"]\nrequires_fence = \"F0\"",
        expect![[
            r#"LW0101 line 2: `requires_fence = "F0"` requires `grace`: set it to the longest time that an instance may outlive its lease"#
        ]],
    );
    assert_refused(
        "command = [\"a\"]\n[check]\ntype = \"tcp\"\nurl = \"http://x\"",
        expect!["LW0101 line 2: `check.address` is missing for this type of check"],
    );
}

#[test]
fn resources_are_shown_with_every_default() {
    let text = r#"
        command = ["/usr/bin/pay"]
        labels = { disk = "ssd" }
        anti_affinity = ["pay-2"]
        weight = 4
        auto_migrate = false
        failback = "auto-after 10m"
        grace = "1m"
        state_file = "/run/pay.state"
        limits = { memory_mib = 512, cpu_percent = 150, processes = 99 }
        mounts = [{ device = "/dev/sdb1", at = "/srv/pay", type = "xfs", options = ["noatime"] }]

        [[vips]]
        ip = "10.0.0.51"
        announce = "after_ready"
        fence = "nft"

        [[vips]]
        ip = "FE80::0:51"
        interface = "eth1"
        tickle = false

        [hooks]
        pre_start = { command = ["/bin/a", "-v"] }
        address_del = { command = ["/bin/b"], timeout = "7s" }
    "#;
    let spec = ServerFile::from_toml(text).expect("read").to_spec().expect("a specification");
    assert_eq!(spec.hooks[&HookStep::PreStart].timeout_ms, 30_000);
    assert_eq!(spec.addresses[1].ip, "fe80::51", "in its usual form");
    assert_eq!(spec.limits.memory_bytes, Some(512 << 20));
    let shown = ServerFile::from_spec("pay-1", &spec);
    let round_tripped = ServerFile::from_toml(&shown.to_toml().expect("written")).expect("read again");
    assert_eq!((&round_tripped, round_tripped.to_spec().expect("the same")), (&shown, spec));
}

#[test]
fn invalid_resources_are_refused_with_the_key() {
    for (text, reason) in [
        ("vips = [{ ip = \"10.0.0.51/33\" }]", "from 1 to 32"),
        ("vips = [{ ip = \"fd00::1/0\" }]", "from 1 to 128"),
        ("vips = [{ ip = \"10.0.0/24\" }]", "must be an IP address"),
        ("vips = [{ ip = \"224.0.0.1\" }]", "cannot be a floating address"),
        ("vips = [{ ip = \"10.0.0.51\", fence = \"iptables\" }]", "nft"),
        ("grace = \"1s\"\nmounts = [{ device = \"/dev/x\", at = \"/srv/../etc\", type = \"ext4\" }]", "`mounts.at`"),
        ("mounts = [{ device = \"nas:/x\", at = \"/srv\", type = \"nfs4\" }]", "`mounts` requires `grace`"),
        ("hooks.pre_strat.command = [\"/bin/true\"]", "did you mean `pre_start`?"),
        ("hooks.pre_start.command = [\"true\"]", "absolute path"),
        ("hooks.fence = { command = [\"true\"], success_codes = [0] }", "absolute path"),
        ("hooks.fence = { command = [\"/bin/true\"], success_codes = [] }", "from 0 to 125"),
        ("hooks.fence = { command = [\"/bin/true\"], success_codes = [127] }", "from 0 to 125"),
        ("limits = { processes = 0 }", "`limits`"),
        ("failback = \"soon\"", "`failback`"),
        ("anti_affinity = [\"a b\"]", "`anti_affinity`"),
        ("state_file = \"pay.state\"", "`state_file`"),
        ("requires_fence = \"F5\"", "`grace`"),
        ("mounts = [{ device = '/dev/x', at = '/.', type = 'ext4' }]", "`mounts.at`"),
        ("mounts = [{ device = '/dev/x', at = '/a', type = 'ext4', options = [\"\\u0000\"] }]", "NUL"),
        ("vips = [{ ip = '10.0.0.51', interface = 'eth0:1' }]", "`vips.interface`"),
        ("limits.processes = 5000000", "`limits.processes`"),
        ("check = { type = 'tcp', address = ':8080' }", "line 2: `check.address`"),
    ] {
        let problem = ServerFile::from_toml(&format!("command = [\"a\"]\n{text}")).expect_err(text);
        assert!(problem.detail.contains(reason), "{text}: {}", problem.detail);
    }
    let with_watchdog = "command = [\"a\"]\nrequires_fence = \"F4\"\nmounts = [{ device = \"nas:/x\", at = \"/srv\", type = \"nfs4\" }]";
    assert!(ServerFile::from_toml(with_watchdog).is_ok(), "the watchdog resets the machine");
    let disk = "command = ['a']\nmounts = [{ device = '/dev/x', at = '/srv', type = 'ext4' }]";
    assert!(ServerFile::from_toml(disk).is_ok(), "a disk waits for a proof, so it needs no `grace`");
}

#[test]
fn options_are_shown_as_they_were_written() {
    for text in [
        "command = ['a']\ntype = 'forking'\npid_file = '/p'\nstop_signal = 'SIGQUIT'\nreload_signal = 'SIGHUP'",
        "command = ['a']\nenv_file = '-/e'\nreload = ['b']\nafter = ['db']\nwith = 'db'\nenv.A = 'b'",
        "ocf = { agent = 'heartbeat:Dummy', params.a = 'b', monitor_interval = '1s', monitor_timeout = '2s' }",
        "command = ['a']\nhooks.pre_start = { command = ['/b'], user = 'u', success_codes = [0], timeout = '1s' }",
        "vips = [{ ip = '10.0.0.1', announce = 'before_start', tickle = true }]\n\
         check = { type = 'command', command = ['a'], context = 'host', interval = '1s', timeout = '1s', misses = 1 }",
    ] {
        let spec = ServerFile::from_toml(text).unwrap().to_spec().unwrap();
        let shown = ServerFile::from_spec("web", &spec).to_toml().unwrap();
        assert_eq!(ServerFile::from_toml(&shown).unwrap().to_spec().unwrap(), spec);
        let shown: toml::Table = toml::from_str(&shown).unwrap();
        for (key, value) in toml::from_str::<toml::Table>(text).unwrap() {
            assert_eq!(shown[&key], value);
        }
    }
}

#[test]
fn with_may_name_a_service() {
    let spec = ServerFile::from_toml("command = ['a']\nwith = 'service/db'").unwrap().to_stored().unwrap();
    assert_eq!((&spec.with, &spec.with_service), (&None, &"db".parse().ok()));
    assert_eq!(ServerFile::from_spec("web", &spec).with.as_deref(), Some("service/db"));
}

#[test]
fn contradictory_options_are_refused_with_the_key() {
    for (text, reason) in [
        ("user = 'a'", "`command` needs a program"),
        ("command = ['a']\nwith = 'service/'", "`with`"),
        ("command = ['a']\npid_file = '/p'", "`pid_file` needs"),
        ("command = ['a']\ntype = 'forking'\npid_file = 'p'", "absolute"),
        ("command = ['a']\nenv_file = '-e'", "absolute"),
        ("command = ['a']\nstop_signal = 'STOP'", "use one of HUP"),
        ("command = ['a']\nstop = ['b']\nstop_signal = 'int'", "replaces `stop_signal`"),
        ("command = ['a']\nocf.agent = 'a:b'", "replaces `command`"),
        ("command = ['a']\ncheck = { type = 'process', context = 'host' }", "`check.context`"),
        ("command = ['a']\nenv = { 'leaseward=options' = '{}' }", "must not contain"),
        ("ocf.agent = 'a:../../bin/sh'", "`ocf.agent`"),
        ("ocf = { agent = 'a:b', params.c = [1] }", "`ocf.params.c`"),
        ("vips = [{ ip = '10.0.0.1' }]\nstop = ['a']", "need a `command`"),
    ] {
        let problem = ServerFile::from_toml(text).expect_err(text);
        assert!(problem.detail.contains(reason), "{text}: {}", problem.detail);
    }
}

#[test]
fn windows_line_endings_do_not_reach_a_script() {
    let file = ServerFile::from_toml("command = ['''\r\na\r\nb''', \"\\r\\n\"]\r\n").unwrap();
    assert_eq!(file.command, ["a\nb", "\r\n"]);
}
