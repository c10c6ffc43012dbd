//! Templates that could crash the agent that renders them, or restart its servers.

use std::fs;

use leaseward_tests::eventually;

use crate::config::{all_at, lab, members, published};

/// Returns a template that rebuilds a value from itself this many times.
fn repeating_template(times: u32, step: &str) -> String {
    format!("{{% set n = namespace(x='x') %}}{{% for _ in range({times}) %}}{{% set n.x = {step} %}}{{% endfor %}}")
}

#[tokio::test]
async fn unbounded_template_is_refused_and_the_agent_survives() {
    let lab = lab(&["labels = { zone = \"a\" }".to_owned()]).await;
    lab.works(&["config", "policy", "app", "templates=true"]);
    let good = async |more: &str| {
        let large = "x".repeat(1 << 20);
        let files = [("a.tmpl", "{{ machine }} in {{ labels.zone }}"), ("b.tmpl", &large), ("c.tmpl", more)];
        let version = published(&lab, "app", &files);
        lab.until("it is filled in", async |lab| members(lab, "app").await, all_at("applied", version, 1)).await;
        let live_content = |name| fs::read_to_string(lab.set_dir(0, "app").join(name)).expect("it is there");
        assert!([live_content("a"), live_content("b"), live_content("c")] == ["m1 in a", &large, more]);
    };
    good("before").await;
    for (template, expected) in [
        (repeating_template(30, "n.x ~ n.x"), "more than 256 MiB"),
        ("{% set n = namespace() %}{% set n.x = n %}{{ n ~ '' }}".to_owned(), "nested too deeply"),
        (repeating_template(50_000, "range(100000) | sum"), "10 s of CPU time"),
        ("{{ labels.rack }}".to_owned(), "labels.rack has no value on m1"),
    ] {
        let (code, _, stderr) = lab.run(&["config", "put", "app", "c.tmpl", "--text", &template, "--timeout", "5m"]);
        assert!(
            code != Some(0) && stderr.contains("c.tmpl: cannot render the template") && stderr.contains(expected),
            "{stderr}"
        );
    }
    good("after").await;
}

/// Returns the parent and the processor time, in ticks of 10 ms, of a renderer that runs.
fn renderer(pid: u32) -> Option<(u32, u64)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
    let is_renderer = fs::read(format!("/proc/{pid}/cmdline")).ok()?.ends_with(b"\0fill-in\0");
    is_renderer.then_some((fields[1].parse().ok()?, fields[11].parse().ok()?))
}

#[tokio::test]
async fn abandoned_render_is_cancelled() {
    let mut lab = lab(&[String::new()]).await;
    lab.works(&["config", "policy", "app", "templates=true"]);
    let agent = lab.agent_pid(0);
    for is_superseded in [true, false] {
        published(&lab, "app", &[("a.tmpl", &repeating_template(50_000, "range(100000) | sum"))]);
        let mut found = None;
        eventually("it computes", async || {
            let all = fs::read_dir("/proc").expect("it is there").flatten();
            let mut pids = all.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
            found = pids.find(|pid| renderer(*pid).is_some_and(|(parent, ticks)| parent == agent && ticks > 0));
            found.is_some()
        })
        .await;
        match is_superseded {
            true => drop(published(&lab, "app", &[("a", "plain")])),
            false => lab.kill_agent(0),
        }
        eventually("it ends", async || {
            let runs = found.and_then(renderer);
            assert!(runs.is_none_or(|(_, ticks)| ticks < 900), "it uses up its time");
            runs.is_none()
        })
        .await;
    }
}

#[tokio::test]
async fn changed_input_restarts_servers_once_and_one_at_a_time() {
    let lab = lab(&[String::new(), String::new()]).await;
    let temp = tempfile::tempdir().expect("a directory");
    let (log, spec) = (temp.path().join("log"), temp.path().join("web.toml"));
    let script = format!(
        "exec >> {}; trap 'echo stop; sleep 0.3; exit' TERM; echo start; while :; do sleep 0.05; done",
        log.display()
    );
    let template =
        "{{ keys['app/x'] | default('old') }}{% for it in servers.web.instances %} {{ it.state }}{% endfor %}";
    let rendered = async |text: &str| {
        let is_rendered =
            |machine| fs::read_to_string(lab.set_dir(machine, "app").join("a")).is_ok_and(|found| found == text);
        eventually(text, async || (0..2).all(is_rendered)).await;
    };
    fs::write(&spec, format!("name = \"web\"\nper_machine = true\ncommand = [\"sh\", \"-c\", {script:?}]\n"))
        .expect("written");
    lab.works(&["server", "apply", "-f", spec.to_str().expect("text")]);
    lab.works(&["config", "policy", "app", "templates=true", "keys=app/"]);
    published(&lab, "app", &[("a.tmpl", template)]);
    rendered("old running running").await;
    lab.works(&["config", "policy", "app", "reload.server=web", "reload.restart=true"]);
    // Members have the new policy once they have this version, whose files are the same.
    lab.works(&["config", "put", "app", "a.tmpl", "--text", &format!("{template}{{# 2 #}}")]);

    lab.works(&["kv", "put", "app/x", "new"]);
    rendered("new running running").await;
    let is_held = |lease: &serde_json::Value| !lease["holder"].is_null();
    eventually("no member restarts", async || {
        lab.list_at(0, "/v1/leases?prefix=config-drain/").await.is_some_and(|leases| !leases.iter().any(is_held))
    })
    .await;
    assert_eq!(fs::read_to_string(&log).expect("the log"), "start\nstart\nstop\nstart\nstop\nstart\n");
}
