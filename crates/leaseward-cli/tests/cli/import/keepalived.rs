//! Tests the translation of keepalived files.

use std::io;
use std::process::Command;

use leaseward_import::internal::{Import, ImportError, Includes, Machine, Source, import_keepalived};
use serde_json::{Value, json};

use super::Imported;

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
    let layouts: [Vec<u8>; 9] = [
        plain.replace('\n', "\r\n").into(),
        plain.replace(" 120", "\t \t120\t").replace('\n', "\n\t").into(),
        plain.replace('\n', " # {{ it's \" }\n! comment {\n").into(),
        plain.replace(" {", "\n{\n").into(),
        plain.replace(" {\n", "{").replace("\n}\n", "}").into(),
        plain.replace("\"/bin/check #1 !\"", "'/bin/check \\#1 \\!'").into(),
        format!("\u{feff}{plain}").into(),
        [b"# \xd6\xf7\xbb\xfa\n", plain.as_bytes()].concat(),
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
        ("a\n\0", 2, "NUL"),
        (&deep, 33, "nested"),
        ("$A=${A}${A}\n${A}", 2, "longer than"),
        ("$A=$A\n$A", 2, "expands to more than"),
        ("~SEQ(A, 2000000000) ~SEQ(B, 2000000000) x", 1, "expands to more than"),
    ] {
        let error = try_import(&[text]).expect_err(text);
        assert!(error.line == Some(line) && error.cause.contains(cause), "{text}: {error}");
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
    renamed.assert_open(&[]);
    assert_eq!((renamed.names(), &renamed.spec("A")["vips"]), (vec!["A"], &json!([{ "ip": "10.0.0.5" }])));

    let unrelated = import(&[instance("virtual_router_id 1"), instance("virtual_router_id 2").replace(".5", ".6")]);
    unrelated.assert_open(&["has no standby"]);
    assert_eq!(unrelated.names(), ["A", "A-2"]);

    for (lines, reason) in [
        ("virtual_ipaddress { 10.0.0.6 }", "m2.conf:4: needs work: 10.0.0.6: the machines' files differ"),
        ("notify_master /bin/up", "notify_master: the machines' files differ"),
        ("track_interface { eth1 }", "eth1: the machines' files differ"),
        ("unicast_peer { ; 10.0.0.1 ; 10.0.0.3 ; }", "more peers"),
    ] {
        import(&[instance("priority 110"), instance(lines)]).assert_open(&[reason]);
    }
}

#[test]
fn weight_needs_work_unless_it_moved_the_address() {
    for (weight, second, moved) in [
        ("weight -20", "priority 90", true),
        ("weight 11", "priority 90", true),
        ("weight -10", "priority 90", false),
        ("weight -20", "priority 90 ; nopreempt", false),
        ("weight 0", "priority 1 ; nopreempt", true),
    ] {
        let script = format!("script /bin/check ; {weight}");
        let imported = import(&[with_script(&script, ""), with_script(&script, second)]);
        imported.assert_open(if moved { &[] } else { &["a failure did not move the address"] });
    }
    let reversed = import(&[with_script("script /bin/check ; weight 5 reverse", "")]);
    reversed.assert_open(&["`reverse`"]);
    assert_eq!(reversed.spec("A")["check"], Value::Null);
}

#[test]
fn every_other_directive_is_listed() {
    for (text, reason) in [
        (instance("virtual_routes { 10.1.0.0/16 via 10.0.0.1 }"), "virtual_routes"),
        (instance("use_vmac"), "virtual MAC"),
        (instance("priorty 100"), "m1.conf:4: needs work: priorty: keepalived has no such keyword"),
        (instance("state BACKUP priority 100"), "ignores the rest of this line"),
        (instance("priority 300"), "missing or invalid"),
        (instance("track_script { missing }"), "no block defines"),
        (instance("virtual_ipaddress { 10.0.0.6 10.0.0.7 }"), "second address"),
        (instance("notify_backup /bin/a ; notify_fault /bin/b"), "notify_fault: `post_stop` runs the same script"),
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
    import(&[instance("smtp_alert ; garp_master_delay 1 ; virtual_routes { }")]).assert_open(&[]);
}

#[test]
fn script_that_promotes_a_database_cannot_be_applied() {
    assert_eq!(import(&[instance("notify_master \"/usr/bin/redis-cli slaveof no one\"")]).held(), ["A"]);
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
        let imported = import(&[tracker + &with_script("script true", "track_process { p }")]);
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
