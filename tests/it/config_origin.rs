//! A publish undoes no version that its author has not seen.

use crate::config_exclude::{LIVE, site};

/// Runs a command at a terminal. When it prompts, runs `meanwhile` and then confirms.
const AT_TERMINAL: &str = r#"
import os, pty, sys
command, meanwhile = sys.argv[1:]
pid, terminal = pty.fork()
if pid == 0:
    del os.environ["LEASEWARD_YES"]
    os.execvp("sh", ["sh", "-c", command])
seen = b""
try:
    while chunk := os.read(terminal, 4096):
        if b"[y/N]" not in seen and b"[y/N]" in seen + chunk:
            assert os.system(meanwhile) == 0
            os.write(terminal, b"y\n")
        seen += chunk
except OSError:
    pass
print(seen.decode())
sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"#;

#[tokio::test]
async fn stale_copy_is_refused_and_a_checkout_is_not() {
    let site = site().await;
    site.works(
        "leaseward config publish app --from src
        leaseward config pull app --to ann; leaseward config pull app --to pulled; mv pulled bob
        for edit in 2 3; do echo $edit >ann/a; USER=ann leaseward config publish app --from ann -m limits; done
        echo new >bob/b",
    );
    for source in ["app --from bob", "other --from src --also app=bob"] {
        let error = site.run(&format!("leaseward config publish {source}")).expect_err("refused");
        assert!(
            ["LW0412", "published v3", "(limits)", "--if-version 3"].iter().all(|it| error.contains(it)),
            "{error}"
        );
    }
    let cluster = site.program("program", "publisher:app").await;
    let refused = cluster.publish("app").expect("a name").directory(site.path("bob")).await.expect_err("refused");
    assert_eq!(refused.code(), "LW0412");
    site.works("leaseward config publish other --from bob; leaseward config publish app --from bob --if-version 3");
    site.fails("leaseward config publish app --from ann", "--if-version 4");

    site.works("leaseward config rollback app --to 2; leaseward config publish app --from src");
    site.works("rm -r ann; cp -r src ann; echo 7 >ann/a; leaseward config publish app --from ann");

    // Another cluster's versions have nothing to do with the copy's.
    let other = crate::config_exclude::site().await;
    other.works(&format!(
        "leaseward config put app x --text 1; leaseward config publish app --from {:?}",
        site.path("bob")
    ));
}

#[tokio::test]
async fn member_publishes_only_the_version_that_it_has() {
    let site = site().await;
    site.works(&format!("mkdir -p {LIVE}; echo stock >{LIVE}/a"));
    site.fails("leaseward config publish app --from src", "config takeover app");
    site.fails(&format!("leaseward config publish app --from {LIVE} --if-changed"), "member that has no version");
    site.works(&format!("rm {LIVE}/a; leaseward config sync app; leaseward wait config/app=synced"));

    // The shell stays in the live tree, also while the member rejects the shell's own version.
    site.works(&format!(
        r#"leaseward config policy app 'check.command=["grep", "-v", "typo", "{{tree}}/a"]'; cd {LIVE}
        for edit in 2 typo 4; do echo $edit >a; leaseward config publish app --from . || test $edit = typo; done
        test "$(leaseward config get app a) $(leaseward config ls -o field=.version)" = '4 4'"#
    ));

    site.works("leaseward config pin app --machine n1 --version 4; leaseward config put app b --text 5");
    for source in [format!("--from {LIVE}"), "--from-member n1".to_owned()] {
        site.fails(&format!("leaseward config publish app {source}"), "--if-version 5");
    }
    site.works("leaseward config unpin app --machine n1; leaseward wait config/app=synced");
    for source in [".", "$live"] {
        let script = format!(
            "live=$PWD/{LIVE}; cd $live; leaseward config put app b --text $$
            until echo lost >a; ! leaseward config publish app --from {source} --dry-run 2>&1; do sleep 0.1; done"
        );
        assert!(site.works(&script).contains(&format!("cd {}", site.path(LIVE).display())), "{source}");
    }
}

#[tokio::test]
async fn confirmed_preview_replaces_only_the_version_that_it_showed() {
    let site = site().await;
    std::fs::write(site.path("terminal.py"), AT_TERMINAL).expect("written");
    site.works("leaseward config publish app --from src; echo 2 >src/a");
    for command in ["publish app --from src", "rollback app --to 1"] {
        let at_terminal = |meanwhile| format!("python3 terminal.py 'leaseward config {command}' '{meanwhile}'");
        site.fails(&at_terminal("leaseward config put app b --text other"), "LW0412");
        assert_eq!(site.works("leaseward config get app b"), "other");
        site.works(&at_terminal("true"));
    }
}

#[tokio::test]
async fn job_does_not_repeat_content_that_was_rolled_back() {
    let site = site().await;
    site.works(
        r#"leaseward config policy app rollout.roll_back=true 'check.command=["grep", "-v", "typo", "{tree}/a"]'
        leaseward config publish app --from src; echo typo >src/a"#,
    );
    for _ in 0..2 {
        site.fails("leaseward config publish app --from src --if-changed", "LW0816");
        assert_eq!(site.works("leaseward config ls -o field=.version"), "3");
    }
    site.works("leaseward config policy app check=; leaseward config publish app --from src --if-changed");
}
