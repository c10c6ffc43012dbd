//! Tests the translation of CIBs.

use leaseward_import::{Import, ImportError, Source, import_pacemaker};
use serde_json::{Value, json};

use super::Imported;

fn try_import(text: &str) -> Result<Import, ImportError> {
    import_pacemaker(&Source { path: "cib.xml".to_owned(), bytes: text.into() })
}

fn cib(resources: &str, constraints: &str) -> String {
    format!(
        "<cib><configuration>\n<nodes><node id='1' uname='m1'/><node id='2' uname='m2'/></nodes>\n\
         <resources>{resources}</resources>\n<constraints>{constraints}</constraints></configuration></cib>"
    )
}

fn import(resources: &str, constraints: &str) -> Imported {
    Imported::new(try_import(&cib(resources, constraints)).expect("it is imported"))
}

/// Returns a set of values, which are written as `name=value` and separated by spaces.
fn set(tag: &str, pairs: &str) -> String {
    let pairs = pairs.split(' ').filter_map(|pair| pair.split_once('='));
    let pairs: String = pairs.map(|(name, value)| format!("<nvpair name='{name}' value='{value}'/>")).collect();
    format!("<{tag}>{pairs}</{tag}>")
}

fn meta(pairs: &str) -> String {
    set("meta_attributes", pairs)
}

fn ocf(id: &str, agent: &str, parameters: &str) -> String {
    let parameters = set("instance_attributes", parameters);
    format!("<primitive id='{id}' class='ocf' provider='heartbeat' type='{agent}'>{parameters}</primitive>")
}

fn dummy(id: &str, inner: &str) -> String {
    format!("<primitive id='{id}' class='ocf' provider='heartbeat' type='Dummy'>{inner}</primitive>")
}

fn dummies(ids: &str) -> String {
    ids.split(' ').map(|id| dummy(id, "")).collect()
}

#[test]
fn malformed_cib_gets_its_line_and_cause_without_its_values() {
    let nested = |depth| cib(&format!("{}{}", "<a>".repeat(depth), "</a>".repeat(depth)), "");
    let wide = cib(&format!("<a{}/>", " b=''".repeat(100_000)), "");
    let external = format!("\n<!DOCTYPE cib [<!ENTITY e SYSTEM 'file:///etc/passwd'>]>{}", cib("&e;", ""));
    for (text, line, cause) in [
        ("primitive ip IPaddr2", Some(1), "not XML"),
        (&external, Some(2), "no DTD"),
        (&cib(&ocf("a", "x", "passwd=a&s3cr3t;"), ""), Some(3), "`&amp;`"),
        (&cib("<group id='g'>", ""), Some(3), "closes another element"),
        ("<cib>\n<configuration>\n", Some(2), "ends before"),
        (&cib(&dummy("{{ name }}", ""), ""), Some(3), "template"),
        (&cib(&dummies("a a"), ""), Some(3), "same `id`"),
        (&cib("<primitive id='a' template='none'/>", ""), Some(3), "template does not exist"),
        (&cib(&dummy("a", "<meta_attributes id-ref='none'/>"), ""), Some(3), "`id-ref`"),
        (&nested(60_000), Some(3), "nested"),
        (&nested(100_000), None, "nested"),
        (&wide, None, "too many attributes"),
        ("<resources/>", None, "no `configuration`"),
        (&cib("<primitive id='f' class='stonith' type='x'/>", ""), None, "no resource"),
    ] {
        let error = try_import(text).expect_err(cause);
        assert!(
            error.line == line && error.cause.contains(cause) && !error.cause.contains("s3cr3t"),
            "{cause}: {error}"
        );
    }
}

#[test]
fn rule_that_contains_itself_needs_work() {
    let rule = "<rsc_location rsc='a'><rule id='r' score='1'><rule id-ref='r'/></rule></rsc_location>";
    import(&dummies("a"), rule).assert_open(&["`candidates` ignores it"]);
}

#[test]
fn unsafe_resource_cannot_be_applied() {
    let disk =
        |kind| ocf("a", "Filesystem", &format!("device=/dev/sdb1 directory=/srv fstype={kind} force_unmount=false"));
    let clone = |inner: &str, options| format!("<clone id='c'>{inner}{}</clone>", meta(options));
    for (resources, reason) in [
        (disk("ext4"), "no STONITH device was carried over"),
        (disk("lustre"), "no STONITH device was carried over"),
        (clone(&disk("gfs2"), ""), "all machines would mount"),
        (ocf("a", "LVM-activate", "vgname=v"), "outlives the lease"),
        (ocf("a", "VirtualDomain", ""), "outlives the lease"),
        (ocf("a", "vendor-agent", "target=/dev/mapper/a"), "outlives the lease"),
        ("<primitive id='a' class='systemd' type='nfs-server'/>".to_owned(), "outlives the lease"),
        (ocf("a", "awsvip", ""), "cloud's API"),
        (ocf("a", "Filesystem", "directory=/srv"), "incomplete"),
        (clone(&ocf("a", "IPaddr2", "ip=10.0.0.5"), ""), "cloned one"),
        (clone(&dummies("a"), "promotable=true"), "promotable clone"),
        (format!("<master id='c'>{}</master>", dummies("a")), "promotable clone"),
        (clone(&dummies("a"), "clone-max=1"), "exactly one instance"),
        (clone(&dummies("a"), "globally-unique=true"), "exactly one instance"),
        (dummy("a", &meta("target-role=Stopped")), "would start it"),
        (dummy("a", &set("instance_attributes", "target_role=stopped")), "would start it"),
        (format!("<group id='a'>{}{}</group>", meta("is-managed=false"), dummies("b")), "would start it"),
        (dummy("a", "<instance_attributes><rule/></instance_attributes>"), "depend on a rule"),
        ("<bundle id='a'><podman image='x'/></bundle>".to_owned(), "bundles"),
        ("<primitive id='a' class='systemd' type='x.socket'/>".to_owned(), "placeholder"),
        (ocf("a", "x", &format!("long={}", "x".repeat(70_000))), "too long"),
    ] {
        let imported = import(&resources, "");
        imported.assert_open(&[reason]);
        assert_eq!(imported.held(), ["a"], "{reason}");
    }
}

#[test]
fn shared_disk_needs_a_watchdog_even_beside_a_network_mount() {
    let nfs = ocf("nfs", "Filesystem", "device=files:/x directory=/x fstype=nfs4");
    let nfs_only = import(&nfs, "");
    assert_eq!((nfs_only.held().len(), &nfs_only.spec("nfs")["grace"]), (0, &json!("30s")));

    let disk = ocf("disk", "Filesystem", "device=-Ldata directory=/srv/ fstype=xfs");
    let spec = import(&format!("<group id='g'>{nfs}{disk}{}</group>", dummies("app")), "").spec("g");
    assert_eq!((&spec["requires_fence"], &spec["grace"]), (&json!("F4"), &Value::Null));
    assert_eq!(spec["mounts"][1], json!({ "device": "LABEL=data", "at": "/srv", "type": "xfs" }));
}

#[test]
fn lost_constraint_holds_the_server_that_relied_on_it() {
    let resources = format!("{}<clone id='c'>{}</clone>{}", dummies("a b"), dummies("each"), ocf("p", "ping", ""));
    let ping = "<rule score='-INFINITY'><expression attribute='pingd' operation='not_defined'/></rule>";
    let refs = "<resource_ref id='a'/><resource_ref id='each'/>";
    for (constraints, held) in [
        ("<rsc_order first='a' first-action='promote' then='b'/>", &["b"][..]),
        ("<rsc_order first='a' then='b' then-action='stop'/>", &["a", "b"]),
        ("<rsc_order first='a' then='b' kind='Serialize'/>", &["a", "b"]),
        ("<rsc_order first='a' then='b'/><rsc_order first='b' then='a'/>", &["a"]),
        ("<rsc_order first='p' then='b'/>", &["b"]),
        ("<rsc_order first='a' then='b' novel='true'/>", &["b"]),
        (&format!("<rsc_order><resource_set require-all='false'>{refs}</resource_set></rsc_order>"), &["a", "each"]),
        ("<rsc_colocation rsc='b' with-rsc='c' with-rsc-role='Master' score='INFINITY'/>", &["b"]),
        ("<rsc_colocation rsc='c' with-rsc='a' score='INFINITY'/>", &["each"]),
        (
            "<rsc_colocation rsc='a' with-rsc='b' score='INFINITY'/><rsc_colocation rsc='b' with-rsc='a' score='-INFINITY'/>",
            &["b"],
        ),
        (&format!("<rsc_location rsc='a'>{ping}</rsc_location>"), &["a"]),
        ("<rsc_location rsc='a' node='m1' score='-1'/><rsc_location rsc='a' node='m2' score='-INFINITY'/>", &["a"]),
        ("<rsc_ticket rsc='a' ticket='t'/>", &["a"]),
        ("<rsc_colocation rsc='a' with-rsc='b' score='100'/>", &[]),
    ] {
        assert_eq!(import(&resources, constraints).held(), held, "{constraints}");
    }
    let group = format!("<group id='g'>{}{}</group>", ocf("p", "ping", ""), dummies("a"));
    assert_eq!(import(&group, "").held(), ["a"]);
}

#[test]
fn orders_of_every_schema_become_after() {
    let sets = "<resource_set><resource_ref id='a'/></resource_set><resource_set><resource_ref id='b'/></resource_set>";
    for constraint in [
        "<rsc_order first='a' then='b' kind='Mandatory'/>",
        "<rsc_order first='a' then='b' score='INFINITY'/>",
        "<rsc_order first='b' then='a' first-action='stop'/>",
        "<rsc_order from='b' to='a'/>",
        "<rsc_order from='a' type='before' to='b'/>",
        &format!("<rsc_order>{sets}</rsc_order>"),
    ] {
        let imported = import(&dummies("a b"), constraint);
        imported.assert_open(&[]);
        assert_eq!(imported.spec("b")["after"], json!(["a"]), "{constraint}");
    }
    import(&dummies("a b"), "<rsc_order first='a' then='b' kind='Optional'/>").assert_open(&["stricter"]);
}

#[test]
fn group_keeps_the_order_of_its_members() {
    let address = |id, ip| ocf(id, "IPaddr2", &format!("ip={ip} nic=eth0:1"));
    let members = [address("before", "10.0.0.5"), dummies("app"), address("last", "10.0.0.6")].concat();
    let resources = format!("<group id='g'>{members}</group>{}", dummies("other"));

    let joined = import(&resources, "<rsc_order first='g' then='other'/>");
    assert_eq!(joined.names(), ["app", "last", "other"]);
    assert_eq!(joined.spec("app")["vips"], json!([{ "ip": "10.0.0.5", "interface": "eth0" }]));
    assert_eq!((&joined.spec("last")["after"], &joined.spec("last")["with"]), (&json!(["app"]), &json!("app")));
    assert_eq!(joined.spec("other")["after"], json!(["last"]));

    // `other` starts between the address and the program, so these cannot share a server.
    let split = import(&resources, "<rsc_order first='before' then='other'/><rsc_order first='other' then='app'/>");
    split.assert_open(&[]);
    assert_eq!(split.spec("app")["after"], json!(["before", "other"]));
}

#[test]
fn group_beyond_the_clusters_limit_is_held() {
    let members: String = (0..34).map(|number| dummy(&format!("r{number}"), "")).collect();
    assert_eq!(import(&format!("<group id='g'>{members}</group>"), "").held(), ["r32"]);
}

#[test]
fn location_must_outweigh_stickiness_for_a_failback() {
    for (score, stickiness, returns) in [
        ("50", "0", true),
        ("50", "50", false),
        ("INFINITY", "100", true),
        ("INFINITY", "INFINITY", false),
        ("0", "0", false),
    ] {
        let resource = dummy("a", &meta(&format!("resource-stickiness={stickiness}")));
        let spec = import(&resource, &format!("<rsc_location rsc='a' node='m2' score='{score}'/>")).spec("a");
        assert_eq!(spec["failback"].is_string(), returns, "{score} against {stickiness}");
    }
}

#[test]
fn templates_references_and_old_wrappers_supply_values() {
    let template = "<template id='t' class='ocf' provider='site' type='app'>\
        <instance_attributes><attributes><nvpair name='a' value='template'/><nvpair name='b' value='\"x\"&#10;[y]'/></attributes></instance_attributes>\
        <operations id='ops'><op name='start' timeout='2min'/><op name='monitor' interval='PT30S'/></operations></template>";
    let primitive = format!("<primitive id='one' template='t'>{}</primitive>", set("instance_attributes", "a=own"));
    let imported = import(
        &format!("{template}{primitive}{}", dummy("two", "<operations id-ref='ops'/>")),
        "<rsc_order first='t' then='two'/>",
    );
    imported.assert_open(&[]);
    let expected =
        json!({ "agent": "site:app", "monitor_interval": "30s", "params": { "a": "own", "b": "\"x\"\n[y]" } });
    assert_eq!(imported.spec("one")["ocf"], expected);
    assert_eq!(
        (&imported.spec("two")["start_timeout"], &imported.spec("two")["after"]),
        (&json!("120s"), &json!(["one"]))
    );
}

#[test]
fn unknown_parts_are_listed_with_their_line() {
    for (resources, constraints, finding) in [
        (dummy("a", "<novel><inner/></novel>"), "", "cib.xml:3: needs work: novel:"),
        (dummy("a", &meta("migation-threshold=1")), "", "nvpair migation-threshold:"),
        (dummy("a", &meta("priority=high")), "", "nvpair priority: the value"),
        (dummy("a", "<operations><op name='monitor' interval='5' on-fail='fence'/></operations>"), "", "op monitor:"),
        (ocf("a", "IPaddr2", "ip=10.0.0.5 lvs_support=true"), "", "nvpair lvs_support:"),
        (dummies("a"), "<rsc_novel id='n'/>", "cib.xml:4: needs work: rsc_novel n:"),
        (dummies("a"), "<rsc_order first='gone' then='a'/>", "does not exist"),
    ] {
        import(&resources, constraints).assert_open(&[finding]);
    }
}

#[test]
fn address_keeps_the_prefix_that_gives_it_a_route() {
    for (parameters, ip) in [
        ("ip=10.9.0.1 cidr_netmask=24", "10.9.0.1/24"),
        ("ip=10.9.0.1 netmask=255.255.240.0", "10.9.0.1/20"),
        ("ipv6addr=fd00::1/64", "fd00::1/64"),
        ("ip=10.9.0.1 cidr_netmask=24 noprefixroute=true", "10.9.0.1"),
        ("ip=10.9.0.1 cidr_netmask= arp_count_refresh=0", "10.9.0.1"),
    ] {
        let imported =
            import(&format!("<group id='g'>{}{}</group>", ocf("a", "IPaddr2", parameters), dummies("b")), "");
        imported.assert_open(&[]);
        assert_eq!(imported.spec("g")["vips"], json!([{ "ip": ip }]));
    }
    for mask in ["33", "255.0.255.0"] {
        assert_eq!(import(&ocf("a", "IPaddr2", &format!("ip=10.9.0.1 cidr_netmask={mask}")), "").held(), ["a"]);
    }
}

fn colocation(dependent: &str, primary: &str, sign: char) -> String {
    format!("<rsc_colocation rsc='{dependent}' with-rsc='{primary}' score='{sign}INFINITY'/>")
}

#[test]
fn dependent_of_a_negative_colocation_gives_way_with_its_followers() {
    let resources = dummies("prod staging") + &dummy("tests", &meta("priority=7"));
    let imported =
        import(&resources, &(colocation("staging", "prod", '-') + "<rsc_order first='staging' then='tests'/>"));
    imported.assert_open(&[]);
    assert_eq!(imported.spec("prod")["priority"], 8);
    assert_eq!(
        ["prod", "staging", "tests"].map(|name| imported.spec(name)["preemptible"] == true),
        [false, true, true]
    );
}

#[test]
fn dependent_that_could_keep_its_primary_down_needs_work() {
    let resources = format!(
        "{}{}<clone id='c'>{}</clone>",
        dummies("a x"),
        dummy("b", &meta("migration-threshold=1")),
        dummies("each")
    );
    let ban = |name| format!("<rsc_location rsc='{name}' node='m2' score='-INFINITY'/>");
    for (constraints, open) in [
        (ban("a"), &[][..]),
        (ban("b"), &["they stay down too"]),
        (colocation("b", "c", '+'), &["they stay down too"]),
        (colocation("b", "x", '-'), &["cannot give way"]),
        (colocation("x", "a", '-') + "<rsc_order first='x' then='a'/>", &["cannot give way"]),
        (colocation("x", "b", '-') + "<rsc_order first='b' then='x'/>", &["part of that group"]),
        (colocation("x", "a", '-') + &ban("x"), &["may find no machine"]),
        (colocation("x", "a", '-') + "<rsc_order first='x' then='c'/>", &["cannot give way"]),
        ("<rsc_order first='c' then='x'/>".to_owned(), &["accepts another one"]),
        (colocation("x", "c", '+') + "<rsc_order first='c' then='x'/>", &[]),
    ] {
        import(&resources, &(colocation("b", "a", '+') + "<rsc_order first='a' then='b'/>" + &constraints))
            .assert_open(open);
    }
}

#[test]
fn server_is_never_given_up_alone_or_in_a_group() {
    for (options, restart) in [
        ("", Value::Null),
        ("migration-threshold=100", Value::Null),
        ("migration-threshold=2", json!({ "in_place": 1 })),
        ("migration-threshold=2 failure-timeout=15s", json!({ "in_place": 1, "per": "180s" })),
    ] {
        let resources = dummies("a") + &dummies("x") + &dummy("b", &meta(options));
        let together = colocation("b", "a", '+');
        for constraints in [String::new(), together.clone(), together + &colocation("x", "a", '-')] {
            let imported = import(&resources, &constraints);
            imported.assert_open(&[]);
            assert_eq!(imported.spec("b")["restart"], restart, "{options} {constraints}");
        }
    }
}

#[test]
fn slow_start_gets_its_time_and_still_moves() {
    let operations =
        "<operations><op name='start' timeout='4min'/><op name='monitor' interval='5' start-delay='30'/></operations>";
    let spec = import(&dummy("a", operations), "").spec("a");
    assert_eq!([&spec["start_timeout"], &spec["restart"]["per"]], ["270s", "1200s"]);
}

#[test]
fn setting_that_changes_a_failure_needs_work() {
    let operation = |options| dummy("a", &format!("<operations><op {options}/></operations>"));
    for (resource, finding) in [
        (ocf("a", "Filesystem", "device=files:/x directory=/x fstype=nfs"), "keeps the server on its machine"),
        (ocf("a", "IPaddr2", "ip=10.0.0.5 arp_count_refresh=2"), "announced only when it moves"),
        (dummy("a", &meta("requires=nothing")), "without a quorum"),
        (dummy("a", &meta("multiple-active=block")), "outside the cluster"),
        (operation("name='stop' on-fail='fence'"), "fences no machine"),
        (operation("name='start' start-delay='10s'"), "not delayed"),
        (operation("name='monitor' interval='5' enabled='false'"), "always monitored"),
    ] {
        import(&resource, "").assert_open(&[finding]);
    }
    let expiring = "<rsc_location rsc='a' node='m1' score='-INFINITY'><lifetime/></rsc_location>";
    import(&dummies("a"), expiring).assert_open(&["only at certain times"]);
}

#[test]
fn names_are_valid_and_distinct() {
    let resources = format!("<clone id='c'>{}</clone>{}", dummies("db"), dummies("db.m1 DB ../x"));
    assert_eq!(import(&resources, "").names(), ["db", "db-m1", "DB-2", "x"]);
}
