//! Tests the translation of keepalived files.

use std::io::{
    Write as _, {self},
};
use std::process::{Command, Stdio};

use leaseward_import::{Import, ImportError, Includes, Machine, Source, import_keepalived};
use serde_json::{Value, json};

use super::{Imported, folder, run};

struct NoIncludes;

impl Includes for NoIncludes {
    fn read(&mut self, _: &str, _: &str, _: &str) -> io::Result<Vec<Source>> {
        Err(io::ErrorKind::NotFound.into())
    }
}

/// Imports one file for each of the machines m1, m2 and so on.
fn try_import(files: &[impl AsRef<[u8]>]) -> Result<Import, ImportError> {
    let machines = (1..).zip(files).map(|(number, bytes)| Machine {
        name: Some(format!("m{number}")),
        source: Source { path: format!("m{number}.conf"), bytes: bytes.as_ref().to_vec() },
    });
    import_keepalived(&machines.collect::<Vec<_>>(), &mut NoIncludes)
}

fn import(files: &[impl AsRef<[u8]>]) -> Imported {
    Imported::new(try_import(files).expect("it is imported"))
}

/// Returns the instance A with one address. Semicolons between spaces separate its further lines.
fn instance(lines: &str) -> String {
    format!(
        "vrrp_instance A {{\ninterface eth0\nvirtual_ipaddress {{ 10.0.0.5 }}\n{}\n}}\n",
        lines.replace(" ; ", "\n")
    )
}

fn with_script(script: &str, lines: &str) -> String {
    format!(
        "vrrp_script s {{\n{}\n}}\n{}",
        script.replace(" ; ", "\n"),
        instance(&format!("track_script {{ s }} ; {lines}"))
    )
}

fn execute(command: &Value) -> std::process::Output {
    let argv: Vec<String> = serde_json::from_value(command.clone()).expect("a list of strings");
    Command::new(&argv[0]).args(&argv[1..]).output().expect("it runs")
}

#[test]
fn layout_does_not_change_the_result() {
    let plain = with_script("script \"/bin/check #1 !\" ; interval 2", "priority 120");
    let utf16: Vec<u8> = format!("\u{feff}{plain}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let layouts: [Vec<u8>; 8] = [
        plain.replace('\n', "\r\n").into(),
        plain.replace(" 120", "\t \t120\t").replace('\n', "\n\t").into(),
        plain.replace('\n', " # {{ it's \" }\n! comment {\n").into(),
        plain.replace(" {", "\n{\n").into(),
        plain.replace(" {\n", "{").replace("\n}\n", "}").into(),
        plain.replace("\"/bin/check #1 !\"", "'/bin/check \\#1 \\!'").into(),
        format!("\u{feff}{plain}").into(),
        utf16,
    ];
    let expected = import(&[&plain]);
    assert_eq!(expected.spec("A")["check"]["command"], json!(["/bin/check", "#1", "!"]));
    for layout in layouts {
        let imported = import(&[&layout]);
        imported.assert_open(&[]);
        assert_eq!(imported.0.servers, expected.0.servers, "{}", String::from_utf8_lossy(&layout));
    }
}

#[test]
fn malformed_file_gets_its_line_and_cause() {
    let deep = "a {\n".repeat(40);
    for (text, line, cause) in [
        ("\nvrrp_instance A {\nstate MASTER\n", 2, "has no `}`"),
        ("vrrp_instance A {\n}\n}", 3, "closes no block"),
        ("{\n", 1, "no keyword"),
        ("vrrp_instance {\n}", 1, "needs a name"),
        ("vrrp_script s {\nscript \"a\n}", 2, "quote is not closed"),
        (&instance("priority {{ priority }}"), 4, "template"),
        (&instance("{% if master %}"), 4, "template"),
        (&instance("priority <%= @priority %>"), 4, "template"),
        (&instance("priority ${PRIORITY}"), 4, "does not define"),
        (&instance("priority $PRIORITY"), 4, "placeholder"),
        (&instance("priority high"), 4, "needs a number"),
        (&instance("virtual_ipaddress { <address> }"), 4, "placeholder"),
        (&instance("virtual_ipaddress { 10.0.0.256 }"), 4, "not an address"),
        (&instance("virtual_ipaddress { 10.0.0.6/33 }"), 4, "not an address"),
        (&instance("virtual_routes { default via <gateway> }"), 4, "placeholder"),
        ("vrrp_instance A {\nvirtual_ipaddress { fe80::1/64 }\n}", 2, "needs an interface"),
        (&deep, 33, "nested"),
        ("$A=${A}${A}\n${A}", 2, "longer than"),
        ("$A=$A\n$A", 2, "expands to more than"),
        ("~SEQ(A, 2000000000) ~SEQ(B, 2000000000) x", 1, "expands to more than"),
    ] {
        let error = try_import(&[text]).expect_err(text);
        assert!(error.line == Some(line) && error.cause.contains(cause), "{text}: {error}");
    }
    for (bytes, cause) in [(&b"a\n\0"[..], "line 2 has a NUL"), (b"a\n# \xd6\xf7\n", "line 2 is not valid UTF-8")] {
        let error = try_import(&[bytes]).expect_err("it is not text");
        assert!(error.cause.contains(cause), "{error}");
    }
}

#[test]
fn one_file_with_conditions_definitions_and_loops_serves_two_machines() {
    let text = "@m1 $PRIORITY=10\n@^m1 $PRIORITY=20\n$INSTANCE=\\\nvrrp_instance V${N} { \\\n  priority $PRIORITY \\\n  \
                virtual_ipaddress { 10.0.0.${N} } \\\n}\n~SEQ(N, 1, 2, 3) $INSTANCE\n~LST(N, 7) $INSTANCE\n";
    let imported = import(&[text, text]);
    imported.assert_open(&[]);
    assert_eq!(imported.names(), ["V1", "V3", "V7"]);
    assert_eq!(imported.spec("V3")["candidates"], json!(["m2", "m1"]));
    assert_eq!(imported.spec("V3")["vips"], json!([{ "ip": "10.0.0.3" }]));
    import(&[instance("@other priority 5")]).assert_open(&["@other: this line depends on a machine name"]);
}

#[test]
fn priorities_and_preemption_give_candidates_and_failback() {
    for (first, second, best, failback) in [
        ("priority 90", "priority 100", "m2", json!("auto-after 3s")),
        ("priority 110 ; preempt_delay 60 ; advert_int 0.5", "", "m1", json!("auto-after 61500ms")),
        ("priority 110 ; nopreempt", "", "m1", Value::Null),
        // keepalived ignores both with the state MASTER, which without a priority also means the highest.
        ("priority 254", "state MASTER ; nopreempt ; preempt_delay 60", "m2", json!("auto-after 3s")),
        ("unicast_src_ip 10.0.0.1", "unicast_src_ip 10.0.0.2", "m2", Value::Null),
    ] {
        let spec = import(&[instance(first), instance(second)]).spec("A");
        assert_eq!((&spec["candidates"][0], &spec["failback"]), (&json!(best), &failback), "{first} | {second}");
    }
    assert_eq!(import(&[instance("")]).spec("A")["candidates"], Value::Null, "one file names no standby");
}

#[test]
fn instances_are_merged_by_address_and_differences_are_reported() {
    let renamed = import(&[instance("priority 110"), instance("").replace(" A ", " B ").replace("eth0", "ens3")]);
    renamed.assert_open(&["different interfaces"]);
    assert_eq!((renamed.names(), &renamed.spec("A")["vips"]), (vec!["A"], &json!([{ "ip": "10.0.0.5" }])));

    let unrelated = import(&[instance("virtual_router_id 1"), instance("virtual_router_id 2").replace(".5", ".6")]);
    unrelated.assert_open(&["has no standby"]);
    assert_eq!(unrelated.names(), ["A", "A-2"]);

    for (lines, reason) in [
        ("virtual_ipaddress { 10.0.0.6 }", "m2.conf:4: needs work: 10.0.0.6: the machines' files differ"),
        ("virtual_ipaddress { 10.0.0.5/24 }", "10.0.0.5/24: the machines' files differ"),
        ("notify_master /bin/up", "notify_master: the machines' files differ"),
        ("track_interface { eth1 }", "eth1: the machines' files differ"),
        ("unicast_peer { ; 10.0.0.1 ; 10.0.0.3 ; }", "more peers"),
    ] {
        import(&[instance("priority 110"), instance(lines)]).assert_open(&[reason]);
    }
}

/// Imports a script with this weight, from a file for each machine's further lines.
fn weighted(weight: &str, machines: &[&str]) -> Imported {
    let script = format!("script /bin/check ; weight {weight}");
    import(&machines.iter().map(|lines| with_script(&script, lines)).collect::<Vec<_>>())
}

/// Asserts that nothing needs work, that A has exactly these checks, and that its notes have these texts.
#[track_caller]
fn assert_checks(imported: &Imported, keys: &[&str], notes: &[&str]) {
    imported.assert_open(&[]);
    let (spec, report) = (imported.spec("A"), imported.0.report());
    let found = ["check", "standby_check", "preference_check"].into_iter().filter(|key| !spec[key].is_null());
    assert_eq!(found.collect::<Vec<_>>(), keys, "{report}");
    let found: Vec<_> = imported.0.notes.iter().filter(|note| note.starts_with("A: ")).collect();
    assert!(found.len() == notes.len() && found.iter().zip(notes).all(|(note, text)| note.contains(text)), "{report}");
}

#[test]
fn weight_that_moved_the_address_becomes_a_preference() {
    for (weight, machines) in [
        ("-20", &["", "priority 90"][..]),
        ("11", &["", "priority 90"]),
        ("1", &["", ""]),
        ("-2", &["priority 101", "", ""]),
    ] {
        assert_checks(&weighted(weight, machines), &["preference_check"], &[]);
    }

    for (own, tracked, keys) in [(0, -20, &["preference_check"][..]), (-20, 0, &["check", "standby_check"])] {
        let file = with_script(&format!("script /bin/check ; weight {own}"), "")
            .replace("{ s }", &format!("{{ s weight {tracked} }}"));
        assert_checks(&import(&[&file, &file]), keys, &[]);
    }

    let script = "script /bin/check ; weight -20 ; interval 2 ; rise 4 ; fall 3 ; user nobody";
    let spec = import(&[with_script(script, ""), with_script(script, "priority 90")]).spec("A");
    let expected =
        json!({ "command": ["/bin/check"], "user": "nobody", "interval": "2s", "timeout": "2s", "rise": 4, "fall": 3 });
    assert_eq!(spec["preference_check"], expected);
    assert_eq!([&spec["failback"], &spec["restart"]], [&json!("auto-after 3s"), &Value::Null]);
}

#[test]
fn weight_that_never_moved_the_address_is_left_out_with_a_note() {
    for (weight, machines, reason) in [
        ("-10", &["", "priority 90"][..], "too small"),
        // A priority stays between 1 and 254.
        ("5", &["priority 254", "priority 253"], "too small"),
        ("-200", &["", "priority 1"], "too small"),
        ("-20", &["nopreempt", "priority 90 ; nopreempt"], "`nopreempt`"),
        ("-20", &["priority 255", "priority 254"], "priority 255"),
        ("-20", &["state MASTER"], "priority 255"),
    ] {
        let imported = weighted(weight, machines);
        assert_checks(&imported, &[], &[reason]);
        assert!(!imported.0.report().contains("of the checks"), "the script's lines are not translated");
    }

    let stops = with_script("script \"sh -c 'pidof app || pkill keepalived'\" ; weight 2", "priority 255");
    import(&[stops]).assert_open(&["stops keepalived"]);
}

#[test]
fn weight_that_sometimes_moved_the_address_is_kept_with_a_note() {
    for (machines, note) in [
        (&[""][..], "one file does not show"),
        (&["nopreempt", "priority 90"], "only in some cases"),
        (&["", "priority 90 ; nopreempt"], "only in some cases"),
        (&["priority 255", "", "priority 90"], "only in some cases"),
        (&["nopreempt", "nopreempt", "nopreempt"], "only in some cases"),
    ] {
        assert_checks(&weighted("-20", machines), &["preference_check"], &[note]);
    }
}

#[test]
fn several_weights_become_one_preference() {
    for (script, link, is_joined, notes) in [
        ("-20", "30", true, &["sums of the weights"][..]),
        ("-6", "-6", true, &["only in some cases", "sums of the weights"]),
        ("-20", "-6", false, &["too small"]),
    ] {
        let tracked = format!("track_interface {{ eth1 weight {link} }}");
        let imported = weighted(script, &[&tracked, &format!("priority 90 ; {tracked}")]);
        assert_checks(&imported, &["preference_check"], notes);
        assert_eq!(imported.spec("A")["preference_check"]["command"][0] == "/bin/sh", is_joined);
    }

    let file =
        with_script("script /bin/check", "track_process { p weight 5 }") + "vrrp_track_process p { process app }";
    let spec = import(&[&file, &file]).spec("A");
    let programs = ["check", "standby_check", "preference_check"].map(|key| spec[key]["command"][0].clone());
    assert_eq!(programs, ["/bin/check", "/bin/check", "/usr/bin/pgrep"]);
}

#[test]
fn sync_group_decides_whether_a_weight_counts() {
    let (preference, required) = (&["preference_check"][..], &["check", "standby_check"][..]);
    for (of_instance, of_group, keys, notes) in [
        ("track_script { s }", "", &[][..], &["in a sync group"][..]),
        ("track_script { s }", "sync_group_tracking_weight", preference, &[]),
        ("track_interface { eth1 weight 5 }", "", required, &[]),
        ("", "track_script { s }", preference, &[]),
        ("priority 255", "track_script { s }", required, &[]),
    ] {
        let group = format!("vrrp_sync_group A {{\ngroup {{ A }}\n{of_group}\n}}\n");
        let file = format!("vrrp_script s {{\nscript /bin/check\nweight 5\n}}\n{group}{}", instance(of_instance));
        assert_checks(&import(&[&file, &file]), keys, notes);
    }
}

#[test]
fn weights_that_differ_between_machines_need_work() {
    let file = |weight, lines| with_script(&format!("script /bin/check ; weight {weight}"), lines);
    // The second machine lacks the test, requires it, or has the higher priority while it passes.
    for second in [instance("priority 90"), file(0, "priority 90"), file(40, "priority 90")] {
        import(&[file(-20, ""), second]).assert_open(&["files differ"]);
    }
}

#[test]
fn reversed_test_passes_where_its_script_fails() {
    for (weight, key) in [("5", "preference_check"), ("-5", "preference_check"), ("0", "standby_check")] {
        for (script, passes) in [("true ; timeout 60", false), ("false", true), ("\"sleep 30\" ; timeout 0.01", true)] {
            let imported = import(&[with_script(&format!("script {script} ; fall 3 ; weight {weight} reverse"), "")]);
            imported.assert_open(&[]);
            let check = &imported.spec("A")[key];
            assert_eq!(execute(&check["command"]).status.success(), passes, "{check}");
            assert_eq!([&check["rise"], &check["fall"]], [3, 1]);
        }
    }
    import(&[with_script("script \"pgrep -f app\" ; weight 5 reverse", "")]).assert_open(&["would find the shell"]);
}

#[test]
fn every_other_directive_is_listed() {
    for (text, reason) in [
        (instance("virtual_rules { from 10.1.0.0/16 table 7 }"), "but not rules"),
        (instance("use_vmac"), "virtual MAC"),
        (instance("priorty 100"), "m1.conf:4: needs work: priorty: keepalived has no such keyword"),
        (instance("state BACKUP priority 100"), "ignores the rest of this line"),
        (instance("priority 300"), "missing or invalid"),
        (instance("track_script { missing }"), "no block defines"),
        (instance("virtual_ipaddress { 10.0.0.6 10.0.0.7 }"), "second address"),
        (instance("virtual_ipaddress { 10.0.0.6 scope host }"), "an option that Leaseward lacks"),
        (instance("advert_int 0.2"), "lease_ttl"),
        (instance("down_timer_adverts 10"), "lease_ttl"),
        (instance("garp_master_refresh 5"), "once a minute"),
        (instance("track_src_ip"), "source addresses"),
        (instance("") + "interface_up_down_delays { eth0 1.5 }", "whatever these delays are"),
        (instance("") + "global_defs { vrrp_strict }", "drops packets"),
        (instance("") + "global_defs { enable_snmp_vrrp }", "no SNMP agent"),
        (instance("notify_master /bin/a") + "global_defs { enable_script_security }", "runs as keepalived_script"),
        (with_script("script /bin/a ; fall 30", "track_interface { eth1 }"), "eth1: all tests become one check"),
        (instance("notify_master \"systemctl start app\""), "outside the fence"),
        (instance("smtp_alert") + "global_defs { smtp_server 10.0.0.1 }", "sends no mail"),
        (instance("") + "virtual_server 10.0.0.5 80 {\nreal_server 10.0.0.7 80 { }\n}", "IPVS"),
        (with_script("script \"pidof nginx || exit 1\"", ""), "shell operators"),
        (with_script("script \"pidof keepalived\"", ""), "no longer runs"),
        (with_script("script ./check", ""), "absolute path"),
        (with_script("script \"pgrep -f app\"", "track_interface { eth1 }"), "would find the shell"),
    ] {
        import(&[text]).assert_open(&[reason]);
    }
    import(&[instance("smtp_alert ; garp_master_delay 30 ; virtual_rules { } ; linkbeat_use_polling")])
        .assert_open(&[]);
    import(&[instance("strict_mode off ; garp_master_refresh 60 ; down_timer_adverts 3")]).assert_open(&[]);
    import(&[instance("notify_master /bin/a nobody") + "global_defs { enable_script_security }"]).assert_open(&[]);
}

#[test]
fn script_security_keeps_a_script_from_becoming_roots() {
    let imported = import(&[instance("notify_master /bin/a") + "global_defs { enable_script_security }"]);
    assert_eq!(imported.spec("A")["hooks"]["post_start"]["user"], "keepalived_script");
}

#[test]
fn script_that_may_demote_a_database_cannot_be_applied() {
    for keyword in ["notify", "notify_backup", "notify_fault", "notify_stop"] {
        assert_eq!(import(&[instance("priority 110"), instance(&format!("{keyword} /bin/a"))]).held(), ["A"]);
    }
    import(&[instance("notify_backup /bin/a ; notify_fault /bin/b")])
        .assert_open(&["unsafe: notify_backup", "notify_fault: `post_stop` runs the same script"]);
    import(&[instance("notify_master /bin/a")]).assert_open(&[]);
}

#[test]
fn address_keeps_a_prefix_that_gives_it_a_route() {
    for (line, ip) in [
        ("10.9.0.1/24 scope global", "10.9.0.1/24"),
        ("10.9.0.1/24 noprefixroute", "10.9.0.1"),
        ("10.9.0.1/32", "10.9.0.1"),
        ("fd00::1/32", "fd00::1/32"),
        ("fd00::1/128", "fd00::1"),
    ] {
        let imported = import(&[instance("unicast_src_ip 10.0.0.1").replace("10.0.0.5", line)]);
        imported.assert_open(&[]);
        assert_eq!(imported.spec("A")["vips"][0]["ip"], ip);
    }
}

#[test]
fn link_local_address_is_kept_once_for_each_interface() {
    let on = |name: &str, interface: &str| {
        format!("vrrp_instance {name} {{\ninterface {interface}\nvirtual_ipaddress {{ fe80::1/64 scope link }}\n}}\n")
    };
    let vip = |interface| json!({ "ip": "fe80::1/64", "interface": interface });

    let file = on("A", "eth0") + &on("B", "eth1");
    let apart = import(&[&file, &file]);
    apart.assert_open(&[]);
    assert_eq!([&apart.spec("A")["vips"], &apart.spec("B")["vips"]], [&json!([vip("eth0")]), &json!([vip("eth1")])]);

    let file = file + "vrrp_sync_group G { group { A B } }";
    let together = import(&[&file, &file]);
    together.assert_open(&[]);
    assert_eq!(together.spec("G")["vips"], json!([vip("eth0"), vip("eth1")]));

    let renamed = import(&[on("A", "eth0"), on("A", "ens3")]);
    renamed.assert_open(&["only on other interfaces", "files differ"]);
    assert_eq!(renamed.spec("A")["vips"], json!([vip("eth0")]));
}

/// Returns an instance with an address of each family, and these routes.
fn with_routes(lines: &str) -> String {
    instance(&format!("virtual_ipaddress_excluded {{ fd00::5/64 }} ; virtual_routes {{ ; {lines} ; }}"))
}

#[test]
fn each_spelling_of_a_route_is_translated() {
    for (line, route) in [
        ("default via 10.0.0.1", json!({ "to": "0.0.0.0/0", "via": "10.0.0.1" })),
        ("0.0.0.0/0 gw 10.0.0.1 table 100", json!({ "to": "0.0.0.0/0", "via": "10.0.0.1", "table": 100 })),
        ("default via inet6 fe80::9 dev eth0", json!({ "to": "::/0", "via": "fe80::9", "interface": "eth0" })),
        ("default6 oif eth0 table main", json!({ "to": "::/0", "interface": "eth0" })),
        ("inet6 default dev eth0 priority 7", json!({ "to": "::/0", "interface": "eth0", "metric": 7 })),
        ("fd01::1/48 via fd00::1 protocol static", json!({ "to": "fd01::/48", "via": "fd00::1" })),
        ("unicast 10.1.0.1/32 dev eth0 scope link no_track", json!({ "to": "10.1.0.1", "interface": "eth0" })),
        ("10.1.0.1 dev eth0 ; to 10.1.0.1 dev eth0", json!({ "to": "10.1.0.1", "interface": "eth0" })),
        (
            "src 10.0.0.5 to 10.1.0.0/16 via 10.0.0.1 dev eth0 metric 5",
            json!({ "to": "10.1.0.0/16", "via": "10.0.0.1", "interface": "eth0", "source": "10.0.0.5", "metric": 5 }),
        ),
    ] {
        let imported = import(&[with_routes(line), with_routes(line)]);
        imported.assert_open(&[]);
        assert_eq!(imported.spec("A")["routes"], json!([route]), "{line}");
    }
}

#[test]
fn route_that_a_spec_cannot_express_is_reported() {
    for (line, reason, kept) in [
        ("blackhole 10.1.0.0/16", "a type or an option", 0),
        ("default via 10.0.0.1 or 10.0.0.2", "a type or an option", 0),
        ("default nexthop via 10.0.0.1 nexthop via 10.0.0.2", "a type or an option", 0),
        ("default via 10.9.0.1 dev eth0 onlink", "a type or an option", 0),
        ("default dev eth0 protocol bird no_track", "a type or an option", 0),
        ("default via 10.0.0.1 table uplink", "rt_tables", 0),
        ("10.1.0.0/16", "incomplete or invalid", 0),
        ("via 10.0.0.1", "incomplete or invalid", 0),
        ("10.1.0.1/16 dev eth0", "incomplete or invalid", 0),
        ("10.1.0.0/33 dev eth0", "incomplete or invalid", 0),
        ("10.1.0.0/16 via fd00::1", "incomplete or invalid", 0),
        ("default via fe80::9", "incomplete or invalid", 0),
        ("default via 10.0.0.1 src 10.0.0.11", "not a floating address", 1),
        ("default via 10.0.0.1 ; default via 10.0.0.2", "same destination", 1),
        ("~SEQ(N, 1, 257) fd01::${N} dev eth0", "at most 256", 256),
    ] {
        let imported = import(&[with_routes(line)]);
        imported.assert_open(&[reason]);
        assert_eq!(imported.spec("A")["routes"].as_array().map_or(0, Vec::len), kept, "{line}");
    }
    import(&[instance("virtual_routes { default via fd00::1 }")]).assert_open(&["address of its family"]);
    import(&[with_routes("default via 10.0.0.1"), with_routes("default via 10.0.0.2")]).assert_open(&["files differ"]);
}

#[test]
fn usual_firewall_is_ready() {
    let file = include_str!("../../../../../tests/import/firewall.conf");
    let imported = import(&[file, file]);
    imported.assert_open(&[]);
    let spec = imported.spec("gateway");
    assert_eq!(["vips", "routes"].map(|key| spec[key].as_array().map(Vec::len)), [Some(7), Some(2)]);
    for (step, state) in [("post_start", "primary"), ("post_stop", "backup")] {
        assert_eq!(spec["hooks"][step]["command"][2], format!("/etc/conntrackd/primary-backup.sh {state} & exit 0"));
    }
}

#[test]
fn only_conntrackds_own_script_needs_no_reading() {
    for (line, is_held) in [
        ("notify_backup \"/etc/conntrackd/primary-backup.sh backup\"", false),
        ("notify_backup \"/etc/conntrackd/primary-backup.sh primary\"", true),
        ("notify_backup \"/etc/conntrackd/failover.sh backup\"", true),
        ("notify_backup \"/etc/redis/primary-backup.sh backup\"", true),
        ("notify /etc/conntrackd/primary-backup.sh", true),
    ] {
        let imported = import(&[instance(line)]);
        assert_eq!(imported.held().len(), usize::from(is_held), "{line}");
        assert_eq!(imported.0.report().contains("StartupResync on"), !is_held, "{line}");
    }
    import(&[instance("notify_backup \"/etc/conntrackd/primary-backup.sh backup\" ; notify_fault /bin/b")])
        .assert_open(&["notify_fault: `post_stop` runs the same script"]);
}

#[test]
fn failback_waits_for_the_startup_delay_and_for_rise() {
    let file = |lines| with_script("script /bin/a ; rise 30", lines) + "global_defs { vrrp_startup_delay 60 }";
    let spec = import(&[file("priority 110"), file("")]).spec("A");
    assert_eq!([&spec["failback"], &spec["restart"]["cluster_per"]], ["auto-after 63s", "32s"]);
}

#[test]
fn script_with_another_timeout_on_one_machine_needs_work() {
    import(&[with_script("script /bin/a", ""), with_script("script /bin/a ; timeout 9", "")]).assert_open(&["differ"]);
}

#[test]
fn joined_script_keeps_its_own_timeout() {
    let other = "vrrp_script t {\nscript true\ntimeout 60\n}";
    let spec = import(&[with_script("script \"sleep 30\" ; timeout 0.01", "track_script { t }") + other]).spec("A");
    assert_eq!(execute(&spec["check"]["command"]).status.code(), Some(137));
}

#[test]
fn instance_without_addresses_tracks_its_link() {
    let spec = import(&["vrrp_instance A { interface eth1 }"]).spec("A");
    assert_eq!(spec["check"]["command"][3], "/sys/class/net/eth1/operstate");
}

#[test]
fn copied_script_that_stops_keepalived_needs_work() {
    for (script, exit) in [
        ("pidof nginx || systemctl stop keepalived.service", 1),
        ("if ! pidof nginx; then /etc/init.d/keepalived stop; fi", 1),
        ("kill $(cat /run/keepalived.pid)", 1),
        ("# killall keepalived\nkillall -0 nginx 2>/etc/keepalived/log", 0),
    ] {
        let dir = folder(&[("a.conf", &with_script("script \"sh /etc/keepalived/check\"", "")), ("check", script)]);
        let printed = run(&dir, "import keepalived m1=a.conf m2=a.conf --to out", exit);
        assert_eq!(printed.contains("stops keepalived"), exit == 1, "{printed}");
    }
}

#[test]
fn passwords_stay_out_of_reports_and_errors() {
    for line in
        ["auth_pass s3cr3t", "auth_pass \"s3cr3t", "auth_pass=s3cr3t", "auth_pass a}s3cr3t{", "auth_pass ; s3cr3t"]
    {
        for text in [instance(&format!("authentication {{ ; {line} ; }}")), format!("$PASS=s3cr3t\n{}", instance(""))] {
            let shown = try_import(&[text]).map_or_else(|error| error.to_string(), |import| import.report());
            assert!(!shown.contains("s3cr3t"), "{shown}");
        }
    }
    assert!(!import(&[with_script("script \"mysqladmin -ps3cr3t ping | x\"", "")]).0.report().contains("s3cr3t"));
}

#[test]
fn imported_text_stays_text_in_names_and_commands() {
    let name = "../$(x)`y`'\u{1b}";
    let text =
        format!("vrrp_instance {name} {{\nnotify \"printf %s\\\\n \\x22a\\x27 \\\\ $HOME;*\\x22 '$(id) b'\"\n}}\n");
    let imported = import(&[text]);
    assert_eq!(imported.names(), ["x--y---"]);
    assert!(!imported.0.report().contains('\u{1b}'));

    let output = execute(&imported.spec("x--y---")["hooks"]["post_start"]["command"]);
    let expected = format!("\"a'\n\\\n$HOME;*\"\n$(id) b\nINSTANCE\n{name}\nMASTER\n100\n");
    assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
}

#[test]
fn hook_neither_waits_for_a_notify_script_nor_ends_it() {
    // The script blocks until the test writes to it, which is only after the hook has exited.
    let spec = import(&[instance("notify_backup \"/bin/sh -c 'timeout 60 head -n 1 <&2'\"")]).spec("A");
    let argv: Vec<String> = serde_json::from_value(spec["hooks"]["post_stop"]["command"].clone()).unwrap();
    let (reader, mut writer) = io::pipe().unwrap();
    let mut hook = Command::new(&argv[0]).args(&argv[1..]).stderr(reader).stdout(Stdio::piped()).spawn().unwrap();
    assert!(hook.wait().unwrap().success());

    writer.write_all(b"alive\n").unwrap();
    assert_eq!(hook.wait_with_output().unwrap().stdout, b"alive\n");
}

#[test]
fn failed_notify_script_does_not_fail_its_hook() {
    let spec = import(&[instance("notify_backup /bin/false")]).spec("A");
    assert!(execute(&spec["hooks"]["post_stop"]["command"]).status.success());
}

#[test]
fn tracked_process_becomes_a_check_that_finds_it() {
    if !leaseward_test_support::has_program("/usr/bin/pgrep") {
        return;
    }
    let argument = format!("60.{}", std::process::id());
    let mut sleeper = Command::new("/bin/sleep").arg(&argument).spawn().unwrap();
    let passes = |lines: &str| {
        let tracker = format!("vrrp_track_process p {{\n{}\n}}\n", lines.replace(" ; ", "\n"));
        let imported = import(&[tracker + &with_script("script true ; timeout 60", "track_process { p }")]);
        imported.assert_open(&[]);
        execute(&imported.spec("A")["check"]["command"]).status.success()
    };
    let results = [
        passes("process sleep"),
        passes(&format!("process /bin/sleep {argument}")),
        passes("process /bin/sleep 60. ; param_match partial"),
        passes("process /bin/sleep 60. ; param_match initial"),
        passes("process sl.ep"),
    ];
    sleeper.kill().and_then(|()| sleeper.wait()).unwrap();
    assert_eq!(results, [true, true, true, false, false]);
}
