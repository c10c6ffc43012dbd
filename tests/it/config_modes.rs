//! A version gives no user more access without a warning.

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
async fn file_that_only_its_directory_kept_private_is_named_once() {
    let site = site().await;
    let exposed = |command: &str| {
        let output = site.works(&format!("umask 022; {command} 2>&1"));
        let warning = output.lines().find(|line| line.contains("has mode 700"));
        warning.and_then(|line| line.split_once("each member: ")?.1.split(';').next()).map(str::to_owned)
    };
    site.works("chmod 700 src; chmod 600 src/a; mkdir -m 700 src/closed; echo 1 >src/closed/key");
    assert_eq!(exposed("leaseward config publish app --from src"), None);

    let member = format!("chmod 700 {LIVE}; echo 1 >{LIVE}/member; leaseward config publish app --from-member n1");
    for (path, command) in [
        ("preview", "echo 1 >src/preview; leaseward config publish app --from src --dry-run; rm src/preview; : "),
        ("dir", "echo 1 >src/dir; leaseward config publish app --from src"),
        ("tar", "echo 1 >src/tar; tar c -C src . | leaseward config publish app --tar -"),
        ("put", "leaseward config put app put --from src/dir"),
        ("member", &member),
    ] {
        assert_eq!(exposed(&format!("{{ {command}; }}")).as_deref(), Some(path));
    }
    assert_eq!(exposed("leaseward config publish app --from src"), None);

    site.works(&format!("leaseward config policy app drift=adopt; umask 022; echo 1 >{LIVE}/adopted"));
    site.until("leaseward config monitor app | grep 'not adopted.*chmod o-r'").await;
    site.works(&format!("chmod o-r {LIVE}/adopted"));
    site.until("leaseward config get app adopted").await;
}
