//! Tests labels, explanations, lease history and `context show` through the CLI, in a secure cluster.

use std::fs;

use leaseward_tests::site::Site;

const VIEWER: &str = "leaseward --token-file viewer.token";

async fn site() -> Site {
    let mut site = Site::new();
    site.init("").await;
    site.works("leaseward token create viewer --role viewer >viewer.token");
    site
}

fn apply(site: &Site, kind: &str, name: &str, spec: &str) {
    fs::write(site.path(&format!("{name}.toml")), spec).expect("the site is writable");
    let force = if kind == "server" { "--force" } else { "" };
    site.works(&format!("leaseward {kind} apply -f {name}.toml --no-wait {force}"));
}

#[track_caller]
fn prints(site: &Site, line: &str, parts: &[&str]) -> String {
    let output = site.works(&format!("{line} 2>&1"));
    for part in parts {
        assert!(output.contains(part), "`{line}` did not print {part:?}:\n{output}");
    }
    output
}

#[tokio::test]
async fn labels_drive_placement_membership_and_templates_across_a_restart() {
    let mut site = site().await;
    site.works(
        "mkdir src; echo '{{ labels.zone | default(\"none\") }}' >src/zone.tmpl
         leaseward config policy all templates=true; leaseward config publish all --from src
         leaseward config policy web members.role=web; leaseward config publish web --from src --no-wait",
    );
    apply(&site, "server", "web", "command = ['sleep', '1000']\nlabels = { role = 'web' }\nconfig = ['web']");
    let rendered = |site: &Site| site.works("leaseward wait config/all=synced; cat n1/agent/config/all/zone");
    let label = "leaseward machine label n1";
    prints(&site, &format!("{label} role=web --dry-run"), &["n1 joins config/web", "renders config/all again"]);
    site.fails(&format!("{VIEWER} machine label n1 role=web"), "LW0403");
    for (arguments, error) in [
        ("role", "not a label"),
        ("=a", "invalid label key"),
        ("a=1 --remove a", "named twice"),
        ("manager=ssh", "reserved"),
        ("a=$(seq -s, 500)", "at most 1024 bytes"),
    ] {
        site.fails(&format!("{label} {arguments}"), error);
    }
    assert_eq!(site.works(&format!("{label} -o field=.labels")), "{}");

    site.works(&format!("{label} role=web zone=east; leaseward wait server/web=running"));
    assert_eq!(rendered(&site), "east");
    site.until("grep label_machine n1/audit.log | grep machine/n1").await;
    prints(&site, "leaseward events --for machine/n1", &["set role=web, set zone=east ["]);

    let pid = site.works("leaseward server get web -o field=.pid");
    prints(&site, &format!("{label} zone=west --remove role"), &["web stays on n1", "leaves config/web"]);
    assert_eq!(rendered(&site), "west");
    assert_eq!(site.works("test -f n1/agent/config/web/zone.tmpl; leaseward server get web -o field=.pid"), pid);
    prints(&site, "leaseward explain machine/n1", &["without the label role=web", "zone=west, set by an operator"]);
    site.works("leaseward server stop web");

    site.kill("n1");
    site.works("printf '[machine.labels]\\nzone = \"north\"\\n' >>n1.toml");
    site.start("n1");
    site.until(&format!("{label} | grep 'zone *west *override *north'")).await;
    assert_eq!(rendered(&site), "west");
    prints(&site, "leaseward status -o json || true", &["labels_ignored"]);
    for (flag, expected) in [("--remove", "none"), ("--reset", "north")] {
        site.works(&format!("{label} {flag} zone"));
        assert_eq!(rendered(&site), expected);
    }
    prints(
        &site,
        "echo edit >n1/agent/config/all/zone; LEASEWARD_YES=0 leaseward config sync all",
        &["discards edits"],
    );
    assert_eq!(rendered(&site), "north");
}

#[tokio::test]
async fn explanations_give_causes_and_hide_output_from_restricted_readers() {
    let site = site().await;
    for kind in ["machine", "timer", "service"] {
        site.fails(&format!("leaseward explain {kind}/absent"), "LW0404");
    }
    let fails = "['sh', '-c', 'echo $KEY; test -e $OK']";
    let env = format!("env = {{ KEY = 'hunter2', OK = {:?} }}", site.path("ok"));
    site.works("leaseward machine label n1 a=b");
    apply(&site, "timer", "job", &format!("cron = '0 0 29 2 *'\ncommand = {fails}\nlabels = {{ a = 'b' }}\n{env}"));
    site.works("leaseward machine label n1 a=c");
    prints(&site, "leaseward explain timer/job", &["WAITING", "machine/n1", "lacks the label a=b"]);
    site.fails("leaseward wait timer/job=scheduled --timeout 1s", "explain timer/job");
    site.works("leaseward machine label n1 a=b; leaseward wait timer/job=scheduled; ! leaseward timer run job");
    let timer = prints(&site, &format!("{VIEWER} explain timer/job -o json"), &["FAILED", "exit code 1"]);

    apply(&site, "server", "host", "command = ['sleep', '1000']");
    apply(
        &site,
        "service",
        "queue",
        &format!("candidates = ['host']\nactivate = {fails}\ndeactivate = ['true']\n{env}"),
    );
    site.until("leaseward explain service/queue | grep 'recent failures.*hunter2'").await;
    let service = prints(&site, &format!("{VIEWER} explain service/queue -o json"), &["needs the operator role"]);
    let machine = prints(&site, &format!("{VIEWER} explain machine/n1 -o json"), &["server/host"]);
    assert!(![timer, service, machine].concat().contains("hunter2"));

    site.works("touch ok; leaseward wait service/queue=active; leaseward machine cordon n1 -m 'new disk'");
    prints(&site, "leaseward explain service/queue", &["active in host on n1"]);
    prints(&site, "leaseward explain machine/n1", &["CORDONED", "new disk", "service/queue", "machine resume n1"]);
    site.works("printf '[node]\\nname = \"m2\"\\n' >m2.toml");
    for lease in ["server/host", "service/queue"] {
        site.works(&format!("leaseward lease get {lease} --local --config n1.toml"));
        site.fails(&format!("leaseward lease get {lease} --local --config m2.toml"), "machine n1 holds it");
    }
    site.works("leaseward server stop host; leaseward wait service/queue=inactive");
    prints(&site, "leaseward explain service/queue", &["INACTIVE", "not eligible: stopped", "explain server/host"]);
    assert_eq!(site.works("leaseward lease history server/host -o field=.holder | uniq"), "n1");
}

#[tokio::test]
async fn watch_and_history_show_every_grant_of_exactly_one_lease() {
    let site = site().await;
    let events = site.works(
        "leaseward lease acquire xy >/dev/null
         timeout 60 leaseward lease watch x -o field=.event >events & watch=$!; trap 'kill $watch' EXIT
         lines() { until [ $(cat events | wc -l) -ge $1 ]; do kill -0 $watch; sleep 0.05; done; }
         lines 1
         leaseward lease acquire xz >/dev/null
         leaseward lease release x --token $(leaseward lease acquire x --holder first --ttl 1h -o field=.token)
         leaseward lease acquire x --holder n1 --ttl 1h >/dev/null
         lines 4; cat events",
    );
    assert_eq!(events, "free\ngranted\nreleased\ngranted");
    assert_eq!(site.works("leaseward lease history x -o field=.holder"), "first\nn1");
    assert_eq!(site.works("leaseward lease history x -o field=.state"), "released\nheld");
    site.fails("leaseward lease get x --local --config n1.toml", "only servers and services count");
}

#[tokio::test]
async fn context_show_names_origins_and_prints_no_secret() {
    let site = site().await;
    let (show, token) = ("leaseward context show --origin", site.works("cat viewer.token"));
    for (line, expected) in [
        (format!("{show} -o field=.origin.timeout"), "environment LEASEWARD_TIMEOUT"),
        (format!("{show} --timeout 1s -o field=.origin.timeout"), "flag --timeout"),
        (format!("{show} -o field=.origin.consistency"), "default"),
        (format!("{show} -o field=.origin.addr"), "contexts.toml"),
        (format!("{show} --token-file viewer.token"), "viewer.token"),
        (format!("{show} --token-file {token}"), "(hidden)"),
        (format!("{show} --addr http://ops:hunter2@{}", site.api("n1")), "(hidden)@"),
    ] {
        let output = prints(&site, &line, &[expected]);
        assert!(!output.contains(&token) && !output.contains("hunter2"), "{output}");
    }
}
