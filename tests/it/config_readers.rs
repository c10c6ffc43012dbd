//! Debian's own programs read the files that a member installs.
//!
//! Each program runs in namespaces of its own, which end with its script.

use leaseward_test_support::left_out;
use leaseward_tests::site::Site;

use crate::config_exclude::{LIVE, site};

/// Starts a machine, unless the test cannot run `program` in namespaces.
async fn site_for(program: &str) -> Option<Site> {
    let site = site().await;
    if site.run(&format!("test $(id -u) = 0; unshare -mnpf true; command -v {program}")).is_err() {
        left_out!("needs root and {program}");
        return None;
    }
    site.works("chmod 755 . n1; rm src/a");
    Some(site)
}

/// Runs a script with its own processes, mounts and `/run`. In it, `within` repeats a command until it succeeds.
fn isolated(site: &Site, script: &str) {
    let prologue = format!(
        r#"umask 022; live=$PWD/{LIVE}; mount -t tmpfs none /run
        within() {{ for _ in $(seq 300); do if "$@"; then return; fi; sleep 0.1; done; return 1; }}"#
    );
    std::fs::write(site.path("script"), format!("{prologue}\n{script}")).expect("written");
    site.works("unshare -mpf --mount-proc --kill-child sh -ex script");
}

#[tokio::test]
async fn cron_runs_unchanged_and_ignored_jobs() {
    let Some(site) = site_for("cron").await else { return };
    let script = r#"
        job() { echo "@reboot root touch $PWD/ran-$1"; }
        leaseward config policy app 'ignore=["local"]'
        job first >src/first; leaseward config publish app --from src
        job local >$live/local
        job second >src/second; leaseward config publish app --from src
        mount --bind $live /etc/cron.d; mount --bind /dev/null /etc/crontab; mount -t tmpfs none /var/spool/cron
        cron -f &
        within ls ran-first ran-second ran-local"#;
    isolated(&site, script);
}

#[tokio::test]
async fn bind_loads_the_zone_of_a_rollback() {
    let Some(site) = site_for("named").await else { return };
    let script = r#"
        zone() { printf '$TTL 1\n@ SOA ns hm 1 1 1 1 1\n@ NS ns\nns A 127.0.0.1\nwww TXT %s\n' $1 >src/zone; }
        serves() { nsenter -n -t $named dig +short +time=1 +tries=1 @127.0.0.1 www.test TXT | grep $1; }
        reloads() { kill -HUP $named; within serves $1; }
        zone good; leaseward config publish app --from src
        echo "options { directory \"/run\"; recursion no; dnssec-validation no; listen-on { 127.0.0.1; }; };
            controls {}; zone test { type primary; file \"$live/zone\"; };" >named.conf
        unshare -n sh -c 'ip link set lo up; exec named -f -n 1 -c $PWD/named.conf' & named=$!
        within serves good
        for layout in tree files; do
            leaseward config policy app layout=$layout
            zone evil; leaseward config publish app --from src; reloads evil
            leaseward config rollback app --to 1; reloads good
        done"#;
    isolated(&site, script);
}

#[tokio::test]
async fn sudo_and_sshd_accept_files_from_a_source_without_real_modes() {
    let Some(site) = site_for("sudo sshd >/dev/null && command -v sshd").await else { return };
    let script = r#"
        ssh-keygen -q -t ed25519 -N '' -f key; cp key.pub src/root.keys
        echo 'nobody ALL=(root) NOPASSWD: /usr/bin/true' >src/ops
        chmod 777 src src/*; leaseward config publish app --from src
        echo '# another version' >src/other; leaseward config publish app --from src
        mount --bind $live /etc/sudoers.d; mkdir /run/sshd
        unshare -n sudo -l -U nobody /usr/bin/true
        sshd="/usr/sbin/sshd -i -f /dev/null -h $PWD/key -o StrictModes=yes -o AuthorizedKeysFile=/etc/sudoers.d/root.keys"
        ssh -F /dev/null -i key -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null \
            -o "ProxyCommand=$sshd" root@member true"#;
    isolated(&site, script);
}

#[tokio::test]
async fn dnsmasq_is_reported_in_a_replaced_tree_and_follows_the_files_layout() {
    let Some(site) = site_for("dnsmasq").await else { return };
    let script = r#"
        host() { echo "192.0.2.$1 www.test" >src/hosts; leaseward config publish app --from src; }
        serves() { nsenter -n -t $dnsmasq dig +short +time=1 +tries=1 @127.0.0.1 www.test | grep -x 192.0.2.$1; }
        start() {
            unshare -n sh -c "ip link set lo up; exec dnsmasq -k -R -h -u root -C /dev/null --hostsdir=$live" & dnsmasq=$!
            within serves $1
        }
        is() { leaseward config monitor app | grep "$1"; }
        leaseward config policy app scan_each=1s
        host 1; start 1
        for version in 2 3 4; do host $version; is 'drifted.*(dnsmasq) watches an old version'; done

        kill $dnsmasq; wait; leaseward config policy app layout=files; leaseward wait config/app=synced
        start 4; host 5; within serves 5; is applied"#;
    isolated(&site, script);
}

#[tokio::test]
async fn member_without_the_target_is_reported() {
    let mut site = site().await;
    let target = site.path("etc/app");
    site.join("n2", "member").await;
    site.stop("n2");
    site.works(&format!("mkdir etc; printf '\\n[machine.targets]\\napp = {target:?}\\n' >>n2.toml"));
    site.start("n2");
    site.works("leaseward config publish app --from src");
    site.until("leaseward config monitor app | grep 'n1 .*but n2 in .*/etc/app.*machine.targets'").await;
    assert!(site.works("leaseward config put app a --text 2 2>&1").contains("warning: app: n1: keeps the set in"));
    site.until("leaseward status -o json | grep config_misplaced").await;

    site.works("leaseward machine label n2 role=app; leaseward config policy app members.role=app");
    site.until("leaseward status -o json >status; ! grep config_misplaced status").await;
}
