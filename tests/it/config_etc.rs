//! Stock trees from `/etc`, with their real programs.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use crate::config::{all_at, lab, members};

#[tokio::test]
async fn modes_survive_put_and_gzip_and_a_refusal_lists_every_path() {
    let (lab, temp) = (lab(&[String::new()]).await, tempfile::tempdir().unwrap());
    let at = |name: &str| temp.path().join(name).display().to_string();
    let sh = |script| assert!(Command::new("sh").args(["-ec", script]).current_dir(&temp).status().unwrap().success());
    sh("mkdir -p s/d; echo 1 >s/a; echo 2 >k; chmod 2775 s/d; chmod 640 s/a; chmod 600 k; tar czf in.tgz -C s .");
    lab.works(&["config", "publish", "app", "--from", &at("s")]);
    lab.works(&["config", "publish", "app", "--tar", &at("in.tgz")]);
    for path in ["a", "key"] {
        lab.works(&["config", "put", "app", path, "--from", &at("k")]);
    }
    lab.works(&["config", "pull", "app", "--tar", &at("out.tar.gz")]);
    sh("tar xzpf out.tar.gz; cmp k key; head -c -4 in.tgz >cut.tgz; mkfifo s/pipe; ln -s /nowhere s/absolute");
    assert_eq!(["a", "key", "d"].map(|path| fs::metadata(at(path)).unwrap().mode() & 0o7777), [0o640, 0o600, 0o775]);
    let (_, _, why) = lab.run(&["config", "publish", "app", "--tar", &at("cut.tgz")]);
    assert!(why.contains("LW0804"), "{why}");
    let (_, _, why) = lab.run(&["config", "publish", "app", "--from", &at("s")]);
    assert!(why.contains("s/pipe") && why.contains("s/absolute"), "{why}");
    sh("chmod u+s s/a; tar cf bad.tar s; tar cf owned.tar --owner=app:71 --group=keys:72 k");
    let (_, _, why) = lab.run(&["config", "publish", "app", "--tar", &at("bad.tar")]);
    assert!(why.contains("s/pipe") && why.contains("setuid"), "{why}");
    let (_, _, warning) = lab.run(&["config", "publish", "app", "--tar", &at("owned.tar")]);
    assert!(warning.contains("app:keys"), "{warning}");
}

#[tokio::test]
async fn programs_accept_their_debian_trees_on_a_second_machine() {
    let lab = lab(&[String::new(), String::new()]).await;
    for (set, owner, needs, prepare, check) in [
        ("haproxy", "root", "/usr/sbin/haproxy", ":", "/usr/sbin/haproxy -c -f haproxy.cfg"),
        (
            "ssh",
            // As root, sshd would need /run/sshd.
            "65534",
            "/usr/sbin/sshd",
            "ssh-keygen -q -t ed25519 -N '' -f ssh_host_ed25519_key",
            "setpriv --reuid 65534 /usr/sbin/sshd -t -f sshd_config -h /proc/self/cwd/ssh_host_ed25519_key",
        ),
        (
            "postgresql",
            "postgres:postgres",
            "/etc/postgresql/*/main",
            ":",
            "v=$(ls | head -1); cd $v/main; as='setpriv --reuid postgres --regid postgres --clear-groups'; \
             $as cat pg_hba.conf; $as /usr/lib/postgresql/$v/bin/postgres -D /proc/self/cwd -C port",
        ),
    ] {
        let source = tempfile::tempdir().unwrap();
        let sh = |dir: &std::path::Path, script: &str| {
            Command::new("sh").args(["-ec", script]).current_dir(dir).output().unwrap()
        };
        if !sh(source.path(), &format!("[ $(id -u) = 0 ]; ls /etc/{set} {needs}")).status.success() {
            println!("left out: /etc/{set} needs root and {needs}");
            continue;
        }
        let copied = sh(source.path(), &format!("tar c -C /etc/{set} --exclude '*key*' . | tar xp; {prepare}"));
        assert!(copied.status.success(), "{copied:?}");
        lab.works(&["config", "policy", set, &format!("owner={owner}")]);
        lab.works(&["config", "publish", set, "--from", source.path().to_str().unwrap()]);
        lab.until("both members have it", async |lab| members(lab, set).await, all_at("applied", 1, 2)).await;
        let checked = sh(&lab.set_dir(1, set), check);
        assert!(checked.status.success(), "{set}: {checked:?}");
    }
}
