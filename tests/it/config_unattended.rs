//! Publishing from cron and CI: unchanged trees, empty input, and templates that are checked in advance.

use crate::config_exclude::{LIVE, encrypted_set, site};

#[tokio::test]
async fn if_changed_creates_no_identical_version() {
    let site = site().await;
    let publish = |more: &str| site.works(&format!("leaseward config publish {more} --if-changed -o field=.version"));
    encrypted_set(&site);
    site.works("tar cf src.tar -C src .");
    for source in ["app --from src", "app --tar src.tar", "app --from-member n1", "secret --from src --key k"] {
        assert_eq!([publish(source), publish(source)], ["1", "1"], "{source}");
    }
    site.fails("leaseward config publish app --from src --if-changed --if-version 0", "LW0412");
    site.works("chmod +x src/a");
    assert_eq!(publish("app --from src"), "2");
    for _ in 0..2 {
        assert_eq!(publish("app --from src --also new=src"), "2\n1");
    }

    let cluster = site.program("program", "publisher:app").await;
    let request = || cluster.publish("app").expect("a name").if_changed();
    assert_eq!(request().directory(site.path("src")).await.expect("unchanged"), 2);
    assert_eq!(request().file("a", "1\n").await.expect("unchanged"), 2);
    assert_eq!(request().file("a", "2\n").await.expect("published"), 3);

    site.works(r#"leaseward config policy bad 'check.command=["false", "{tree}"]'"#);
    for _ in 0..2 {
        site.fails("leaseward config publish bad --from src --if-changed", "LW0817");
    }
}

#[tokio::test]
async fn empty_input_and_unmatched_selectors_are_reported() {
    let site = site().await;
    let output = |command: &str| site.works(&format!("leaseward config {command} 2>&1"));
    encrypted_set(&site);
    for set in ["app", "secret --key k"] {
        output(&format!("publish {set} --from src"));
        let warns = |path| output(&format!("put {set} {path} --from -")).contains("empty input replaces");
        assert_eq!(["a", "a", "new"].map(warns), [true, false, false], "{set}");
    }
    assert!(output("policy app rollout.canaries=1 rollout.canary_labels.a=b").contains("(a=b) matches no member"));
    for command in ["policy db members.role=db", "publish db --from src", "put db a --text 2"] {
        assert!(output(command).contains("(role=db) matches no machine"), "{command}");
    }
    for text in ["", "# no keys"] {
        site.fails(&format!("unset LEASEWARD_YES; echo '{text}' >p; leaseward config policy db -f p"), "--yes");
    }
    assert!(output("policy db").contains("role"));
    assert!(!output("policy db -f p --yes").contains("warning"));
    assert!(!output("policy db").contains("role"));
}

#[tokio::test]
async fn invalid_templates_are_not_committed() {
    let site = site().await;
    encrypted_set(&site);
    site.works(r"printf 'x\n{%% hunter2 %%}' >src/b.tmpl; echo '{{' >src/c.tmpl; chmod 644 src/*");
    site.works("leaseward config publish plain --from src");
    for (set, key) in [("app", ""), ("secret", "--key k")] {
        site.works(&format!("leaseward config policy {set} templates=true"));
        for (verb, more) in [("publish", "--from src"), ("put", "b.tmpl --from src/b.tmpl"), ("edit", "b.tmpl")] {
            let line = format!("TMPDIR=$PWD EDITOR='cp src/b.tmpl' leaseward config {verb} {set} {more} {key}");
            let error = site.run(&line).expect_err("refused");
            assert!(error.contains("b.tmpl: line 2: syntax error"), "{error}");
            assert_eq!(
                (error.contains("hunter2"), error.contains("c.tmpl")),
                (key.is_empty(), verb == "publish"),
                "{error}"
            );
        }
        assert_eq!(site.works(&format!("leaseward config history {set} -o field=.version")), "");
    }
    let cluster = site.program("program", "publisher:app").await;
    let request = || cluster.publish("app").expect("a name");
    site.works("echo 'port =' >src/@vars.toml");
    for command in ["publish app --from src", "put app @vars.toml --from src/@vars.toml"] {
        site.fails(&format!("leaseward config {command}"), "@vars.toml: ");
    }
    assert_eq!(request().file("@vars.toml", "port =").await.expect_err("refused").code(), "LW0804");
    for result in [request().directory(site.path("src")).await, request().file("b.tmpl", "{{").await] {
        assert_eq!(result.expect_err("refused").code(), "LW0804");
    }
}

#[tokio::test]
async fn render_prints_what_the_member_installs() {
    let site = site().await;
    let render = |more: &str| site.works(&format!("leaseward config render {more} --machine n1"));
    encrypted_set(&site);
    site.works(
        "umask 022; mkdir src/@machine=n1; echo 2 >src/@machine=n1/a; echo '{% include \"part\" %}' >src/b.tmpl
        printf '{{ word }} {{ machines[machine].name }}' >src/part; echo 'word = \"on\"' >src/@vars.toml
        for set in app secret; do leaseward config policy $set templates=true overlays=true; done",
    );
    let expected = "==> a (from @machine=n1/a) <==\n2\n==> b (from b.tmpl) <==\non n1";
    assert_eq!(render("app --from src"), expected);
    site.works("leaseward config publish app --from src; leaseward config publish secret --from src --key k");
    assert_eq!(render("app"), expected);
    for file in ["app b", "app b.tmpl --version 1", "secret b --key k"] {
        assert_eq!(render(file), site.works(&format!("cat {LIVE}/b")));
    }
    assert!(!render("secret --key k").contains("on n1") && !render("secret --key k -o json").contains("on n1"));
    site.fails("leaseward config render secret --machine n1", "--key");
    site.fails("leaseward config render app --machine n2", "LW0404");
    site.fails("leaseward config render app c --machine n1", "LW0404");
    site.works("echo '{{ labels.rack }}' >src/b.tmpl");
    site.fails("leaseward config render app --from src --machine n1", "labels.rack has no value on n1");
}
