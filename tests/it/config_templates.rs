//! Templates that would end the agent that fills them in.

use std::fs;

use crate::config::{all_at, lab, members, published};

#[tokio::test]
async fn a_template_without_bounds_is_refused_and_the_agent_goes_on() {
    let lab = lab(&["labels = { zone = \"a\" }".to_owned()]).await;
    lab.works(&["config", "policy", "app", "templates=true"]);
    let good = async |more: &str| {
        let large = "x".repeat(1 << 20);
        let files = [("a.tmpl", "{{ machine }} in {{ labels.zone }}"), ("b.tmpl", &large), ("c.tmpl", more)];
        let version = published(&lab, "app", &files);
        lab.until("it is filled in", async |lab| members(lab, "app").await, all_at("applied", version, 1)).await;
        let here = |name| fs::read_to_string(lab.set_dir(0, "app").join(name)).expect("it is there");
        assert!([here("a"), here("b"), here("c")] == ["m1 in a", &large, more]);
    };
    good("before").await;
    let again = |times, step| {
        format!("{{% set n = namespace(x='x') %}}{{% for _ in range({times}) %}}{{% set n.x = {step} %}}{{% endfor %}}")
    };
    for (template, expected) in [
        (again(30, "n.x ~ n.x"), "more than 256 MiB"),
        ("{% set n = namespace() %}{% set n.x = n %}{{ n ~ '' }}".to_owned(), "nested too deeply"),
        (again(50_000, "range(100000) | sum"), "10 s to compute"),
        ("{{ labels.rack }}".to_owned(), "labels.rack has no value on m1"),
    ] {
        let (code, _, why) = lab.run(&["config", "put", "app", "c.tmpl", "--text", &template, "--timeout", "5m"]);
        assert!(code != Some(0) && why.contains("c.tmpl: it cannot be filled in") && why.contains(expected), "{why}");
    }
    good("after").await;
}
