//! Publishing gives no user, token or machine more access than the source or the policy did.

use leaseward_state::{Command, SetName};

use crate::config_exclude::{LIVE, site};

#[tokio::test]
async fn world_writable_modes_are_narrowed_from_every_source() {
    let site = site().await;
    let modes = || site.works(&format!("cd {LIVE}; stat -c %a a d d/b | xargs"));
    site.works("mkdir src/d; echo 2 >src/d/b; chmod 777 src src/d src/a; chmod 666 src/d/b; tar cf src.tar -C src .");
    for source in ["--from src", "--tar src.tar", "--from src --also other=src", "--from-member n1"] {
        site.works(&format!("chmod -f go+w {LIVE}/a || true"));
        let output = site.works(&format!("leaseward config publish app {source} 2>&1"));
        assert!(output.contains("world-writable") && output.contains("--keep-modes"), "{source}: {output}");
        site.works("leaseward config sync app; leaseward wait config/app=synced");
        assert_eq!(modes(), "755 755 644", "{source}");
    }
    site.works("leaseward config verify app --dir src");
    assert!(site.works("leaseward config put app new --from src/d/b 2>&1").contains("--mode 666"));
    assert_eq!(site.works(&format!("stat -c %a {LIVE}/new")), "644");

    let output = site.works("leaseward config publish app --from src --keep-modes 2>&1");
    assert!(output.contains("d/b (644 → 666)"), "{output}");
    assert_eq!(modes(), "777 777 666");
    let cluster = site.program("program", "publisher:app").await;
    cluster.publish("app").expect("a name").directory(site.path("src")).await.expect("published");
    site.works("leaseward wait config/app=synced");
    assert_eq!(modes(), "755 755 644");

    site.works(&format!("leaseward config policy app drift=adopt; chmod 666 {LIVE}/d/b"));
    site.until("leaseward config monitor app | grep 'not adopted.*chmod o-w'").await;
}

#[tokio::test]
async fn files_of_a_private_directory_stay_private_from_every_source() {
    let site = site().await;
    let mode = |path: &str| site.works(&format!("stat -c %a n1/agent/config/{path}"));
    site.works("chmod 644 src/a; leaseward config publish app --from src; chmod 700 src; tar cf src.tar -C src .");
    let cluster = site.program("program", "operator").await;
    let from_library = async |set: &str| cluster.publish(set).expect("a name").directory(site.path("src")).await;

    // A running program may read the file that is there, so the publisher must decide.
    for command in ["publish app --from src", "publish app --tar src.tar", "put app a --from src/a"] {
        site.fails(&format!("leaseward config {command}"), "a program under another user");
    }
    assert!(from_library("app").await.expect_err("it is refused").to_string().contains("chmod 755"));

    for command in ["publish dir --from src", "publish tar --tar src.tar", "put put a --from src/a"] {
        let output = site.works(&format!("leaseward config {command} 2>&1"));
        assert!(output.contains("a program under another user"), "{output}");
    }
    from_library("library").await.expect("published");
    site.works("leaseward config verify dir --dir src; leaseward config put dir text --text 1");
    site.works("leaseward wait config/library=synced");
    assert_eq!(["dir/a", "dir/text", "tar/a", "put/a", "library/a"].map(mode), ["600"; 5]);
    site.works("chmod 755 src; leaseward config publish dir --from src");
    assert_eq!(mode("dir/a"), "644");

    site.works(&format!(
        "umask 022; chmod 700 {LIVE}; echo 1 >{LIVE}/b; leaseward config publish app --from-member n1"
    ));
    assert_eq!(["app/a", "app/b"].map(mode), ["644", "600"]);
    site.works(&format!("leaseward config policy app drift=adopt; echo secret >{LIVE}/a"));
    site.until("leaseward config monitor app | grep 'not adopted.*chmod go-rwx'").await;
    site.fails("leaseward config publish app --from-member n1", "chmod go-rwx");
    site.works(&format!("chmod go-rwx {LIVE}/a"));
    site.until("leaseward config get app a | grep secret").await;
}

#[tokio::test]
async fn set_reaches_no_further_reader_by_accident() {
    let site = site().await;
    site.works("umask 022; mkdir src/@machine=n2 src/.git; echo 1 | tee src/@machine=n2/key src/.git/config");
    for command in ["publish app --from src", "put app @machine=n2/key --text 1"] {
        site.fails(&format!("leaseward config {command}"), "overlays=true");
    }
    site.works("leaseward config policy app overlays=true; leaseward config publish app --from src --exclude '!.git'");
    site.until("leaseward status -o json | grep config_exposed").await;
    site.works("leaseward token create low --role viewer >low");
    site.fails("leaseward --token-file low config get app .git/config", "LW0403");

    site.works("mkdir -p specs/sets; echo 'drift = \"repair\"' >specs/sets/app.toml");
    for command in ["config policy app overlays=false", "apply -f specs --dry-run"] {
        site.fails(&format!("leaseward {command}"), "would get @machine=n2/key of v1");
    }
    let (cluster, set) = (site.program("program", "operator").await, SetName::new("app").expect("a name"));
    let refused = cluster.client().write(Command::PutSet { set, spec: Box::default(), if_version: None }).await;
    assert!(refused.expect_err("it is refused").to_string().contains("@machine=n2/key"));

    site.works("leaseward config publish app --from src --exclude '@*'; leaseward config policy app overlays=false");
    site.until("leaseward status -o json >status; ! grep config_exposed status").await;
    for command in ["rollback app --to 1", "pin app --version 1"] {
        site.fails(&format!("leaseward config {command}"), "@machine=n2/key");
    }

    for command in ["config policy app -f specs/sets/app.toml", "apply -f specs"] {
        site.works("leaseward config policy app members.role=db");
        site.fails(&format!("unset LEASEWARD_YES; leaseward {command}"), "machines without role=db");
        site.works(&format!("leaseward {command}"));
    }
}
