//! Stock trees from `/etc`, with their real programs.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use leaseward_test_support::left_out;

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
    let (_, _, stderr) = lab.run(&["config", "publish", "app", "--tar", &at("cut.tgz")]);
    assert!(stderr.contains("LW0804"), "{stderr}");
    let (_, _, stderr) = lab.run(&["config", "publish", "app", "--from", &at("s")]);
    assert!(stderr.contains("s/pipe") && stderr.contains("s/absolute"), "{stderr}");
    sh("chmod u+s s/a; tar cf bad.tar s; tar cf owned.tar --owner=app:71 --group=keys:72 k");
    let (_, _, stderr) = lab.run(&["config", "publish", "app", "--tar", &at("bad.tar")]);
    assert!(stderr.contains("s/pipe") && stderr.contains("setuid"), "{stderr}");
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
            left_out!("/etc/{set} needs root and {needs}");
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

/// Runs a script with two members. `$m2` is the second one's copy of the set `app`.
async fn script(text: &str) {
    let lab = lab(&[String::new(), String::new()]).await;
    let lw = "lw() { $LW --yes --timeout 60s config \"$@\"; }; fails() { if lw \"$@\" 2>why; then exit 1; fi; }";
    let mut shell = Command::new("bash");
    shell.args(["-euxc", &format!("{lw}\n{text}")]).current_dir(lab.dir()).env("HOME", lab.dir());
    shell.env("LW", leaseward_tests::binary()).env("LEASEWARD_ADDR", lab.api(0).to_string());
    let output = shell.env("m2", lab.set_dir(1, "app")).output().expect("it starts");
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test]
async fn links_leave_a_set_only_by_its_policy_and_are_never_written_through() {
    script(
        r#"
        mkdir out links files files/d; echo kept >out/f; chmod 700 out; chmod 600 out/f
        ln -s $PWD/out links/d; ln -s $PWD/out/f links/f; ln -s ../.. links/up; echo new | tee files/f >files/d/f
        fails publish app --from links; grep 'links=any.*links/f.*links/up' why
        for layout in tree files; do
            lw policy app links=any layout=$layout; lw policy app >policy; grep 'links = "any"' policy
            grep -Fx 'ignore = []' policy
            lw publish app --from links; test $(readlink $m2/d) = $PWD/out
            lw pull app --to $layout.copy; lw verify app --dir $layout.copy; lw pull app --tar $layout.tgz
            lw put app f --text new; test ! -L $m2/f
            lw publish app --from files; test ! -L $m2/d; grep new $m2/d/f
            lw publish app --tar $layout.tgz; lw publish app --from-member m2; grep kept $m2/d/f
        done
        test "$(cat out/*) $(stat -c %a out out/f | xargs)" = 'kept 700 600'
        # The cluster enforces it too, while another set allows such links.
        lw publish app --from files; lw policy other links=any; lw policy app links=inside
        fails rollback app --to 1 --no-wait; grep 'links=any' why
    "#,
    )
    .await;
}

#[tokio::test]
async fn template_is_named_once_while_templates_are_off_and_may_have_a_byte_order_mark() {
    script(
        r#"
        mkdir src; printf '\xef\xbb\xbf{%% trim_blocks %%}\n{{ machine }}\n' >src/a.tmpl
        lw publish app --from src 2>said; grep 'a.tmpl.*templates=true' said; cmp src/a.tmpl $m2/a.tmpl
        lw publish app --from src 2>said; test $(grep -c templates=true said) = 0
        lw put app b.tmpl --text b 2>said; grep 'b.tmpl.*templates=true' said
        lw policy app templates=true; lw publish app --from src; test $(cat $m2/a) = m2
    "#,
    )
    .await;
}

#[tokio::test]
async fn certbot_directory_is_published_through_its_links() {
    script(
        r#"
        umask 022; mkdir -m 700 live archive; mkdir live/example.com archive/example.com
        renew() { for name in fullchain privkey; do
            echo $name$1 >archive/example.com/$name$1.pem
            ln -sf ../../archive/example.com/$name$1.pem live/example.com/$name.pem
        done; chmod 600 archive/*/privkey*; }
        renew 1; fails publish app --from live/example.com; grep -- --dereference why
        for version in 1 2; do
            renew $version; lw publish app --from live/example.com --dereference --if-changed
            test ! -L $m2/privkey.pem; test "$(cat $m2/privkey.pem) $(stat -c %a $m2/privkey.pem)" = "privkey$version 600"
        done
        lw verify app --dir live/example.com --dereference
        test $(lw render app fullchain.pem --machine m2 --from live/example.com --dereference) = fullchain2

        lw policy secret key="'$(lw key k --create)'" members.role=none
        lw publish secret --from live --dereference --key k --no-wait
        test $(lw get secret example.com/privkey.pem --key k) = privkey2
        rm archive/*/privkey2.pem; fails publish app --from live/example.com --dereference; grep 'privkey.pem.*dangles' why
    "#,
    )
    .await;
}

#[tokio::test]
async fn nginx_and_ssl_trees_keep_their_links_and_owners() {
    script(r#"
        if ! { [ $(id -u) = 0 ] && unshare -mn ls /etc/nginx /usr/sbin/nginx /usr/bin/openssl /etc/ssl/certs/*.0; } >&2; then
            echo 'left out: needs root, nginx, openssl and ca-certificates'; exit
        fi
        lw policy app links=any; lw publish app --from /etc/nginx
        unshare -mn sh -ec 'mount --bind $m2 /etc/nginx; for d in /run /var/log/nginx /var/lib/nginx; do
            mount -t tmpfs none $d; done; /usr/sbin/nginx -T' >dump
        grep sites-enabled/default dump
        mkdir ssl; cp -a /etc/ssl/{certs,openssl.cnf} ssl; install -d -m 710 -g daemon ssl/private
        openssl genpkey -algorithm ed25519 -out 'ssl/private/a,b'; chown bin:bin ssl/private/*
        lw publish app --from ssl --dry-run >/dev/null 2>said
        eval "lw $(sed -n 's/.*to keep them: leaseward config//p' said)"
        lw publish app --from ssl 2>said; test $(grep -c 'not kept' said) = 0
        test "$(stat -c %U:%G $m2/{certs,private,private/*} | xargs)" = 'root:root root:daemon bin:bin'
        certs=($m2/certs/*.0); openssl verify -no-CAfile -no-CAstore -no_check_time -CApath $m2/certs $certs
        lw policy secret key="'$(lw key k --create)'"
        lw publish secret --from ssl/private --key k --no-wait 2>said; grep 'a?b=bin:bin' said
    "#)
    .await;
}
