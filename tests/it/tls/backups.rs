//! Scheduled backups, and a restore from one file.

use leaseward_test_support::left_out;
use leaseward_tests::hosts::is_installed;
use leaseward_tests::site::Site;

const PASSPHRASE: &str = "echo 'correct horse battery' >passphrase";

#[tokio::test]
async fn new_cluster_takes_private_backups_and_lists_them_without_a_leader() {
    let mut site = Site::new();
    site.init("").await;
    site.join("n2", "voter").await;
    site.join("n3", "witness").await;
    site.until_three_vote("n1").await;
    for name in ["n1", "n2", "n3"] {
        site.until(&format!("leaseward backup ls | grep '^{name} '")).await;
    }

    site.works("for file in $(leaseward backup ls -o field=.path); do leaseward backup verify $file; done");
    assert_eq!(site.works("stat -c %a n1/backups n1/backups/*"), "700\n600");
    site.fails("leaseward status | grep backup", "exit status: 1");

    // A restart takes no further backup, and finds the first.
    let first = site.works("ls n1/backups");
    ["n1", "n2", "n3"].iter().for_each(|name| site.kill(name));
    site.start("n1");
    site.until(&format!("leaseward backup ls >list 2>&1; grep {first} list; grep 'n2 does not respond' list")).await;
}

#[tokio::test]
async fn failures_of_backups_and_copies_are_problems_until_they_are_repaired() {
    let mut site = Site::new();
    let (copies, missing) = (site.path("copies"), site.path("passphrase"));
    let copy = format!(r#"["sh", "-c", 'echo hunter2; cp "$LEASEWARD_BACKUP" {}/']"#, copies.display());
    let settings =
        format!("[backup]\nevery = '1s'\nkeep = 2\ndir = 'disk/a b'\ncopy = {copy}\nca_passphrase_file = {missing:?}");
    std::fs::write(site.path("n1.toml"), settings).expect("written");
    site.works("touch disk");
    site.init("").await;
    let has_problem = |kind: &str| format!("leaseward status -o json | grep '\"{kind}\"'");
    site.until(&has_problem("backup_missing")).await;

    site.works("rm disk");
    site.until("leaseward status | grep 'backup.dir. does not exist'").await;
    site.works("mkdir disk 'disk/a b'");
    site.until("leaseward status | grep 'cannot include the CA: cannot read'").await;
    site.until(&has_problem("backup_not_copied")).await;
    site.works("test $(leaseward status -o json | cat - log/n1 | grep -c hunter2) = 0; leaseward backup ls 2>&1 | grep hunter2");

    site.works(&format!("{PASSPHRASE}; mkdir copies"));
    // Each backup derives a key from the passphrase, which takes long on a busy machine. So each has its own deadline.
    for count in 1..=3 {
        site.until(&format!("test $(ls copies/*-ca.lwb | wc -l) -ge {count}")).await;
    }
    site.until("! leaseward status | grep backup").await;
    site.until("test $(ls 'disk/a b' | wc -l) = 2").await;
    site.works("leaseward backup verify $(ls copies/*-ca.lwb | head -1) --ca-unlock passphrase");
}

#[tokio::test]
async fn one_file_restores_three_fresh_machines_in_four_commands() {
    let mut site = Site::new();
    site.init("").await;
    site.join("n2", "voter").await;
    site.join("n3", "voter").await;
    site.join("m1", "member").await;
    site.works(&format!("{PASSPHRASE}; echo 'wrong horse battery' >wrong; leaseward config put app a --text one"));
    site.works("leaseward backup create b.lwb --ca-passphrase-file passphrase --config n2.toml");
    site.fails("leaseward backup create c.lwb --ca-passphrase-file passphrase --config m1.toml", "voter or witness");
    let key = site.works("cat m1/tls/key.pem");
    ["n1", "n2", "n3"].iter().for_each(|name| site.kill(name));
    site.works("test ! -e c.lwb; rm -r n1 n2 n3 n?.toml .config");

    let init = format!("leaseward init {} --machines 3", site.flags("n1"));
    site.fails(&format!("{init} --ca-unlock passphrase"), "restore first");
    site.works("leaseward backup restore b.lwb --to n1 2>said; grep 'waiting [0-9]*s' said; grep -e --ca-unlock said");
    site.fails(&init, "--ca-unlock FILE");
    site.fails(&format!("{init} --ca-unlock wrong"), "does not unlock");
    let joins = site.works(&format!("{init} --ca-unlock passphrase"));
    site.start("n1");
    for (name, join) in ["n2", "n3"].into_iter().zip(joins.lines()) {
        let flags = site.flags(name);
        site.until(&format!("{join} {flags}")).await;
        site.start(name);
    }
    site.until_three_vote("n1").await;

    site.until("leaseward config put app a --text two >&2; grep -x two m1/agent/config/app/a").await;
    assert_eq!(site.works("cat m1/tls/key.pem"), key);
}

#[tokio::test]
async fn ca_rotation_causes_a_backup_that_age_can_open() {
    if !is_installed("age") {
        return left_out!("needs age");
    }
    let mut site = Site::new();
    let recipient = site.works("age-keygen -o identity; age-keygen -y identity");
    site.works(&format!("printf '[backup]\nca_recipients = [\"{recipient}\"]\n' >n1.toml"));
    site.init("").await;
    site.until("ls n1/backups/*-ca.lwb").await;

    site.works("leaseward cert rotate-ca; leaseward cert export-ca ca.pem --config n1.toml");
    site.until("test $(ls n1/backups | wc -l) = 2").await;
    site.works("leaseward backup restore $(ls n1/backups/* | tail -1) --to copy --rehearse");
    site.works("age -d -i identity copy/ca.age | cmp - ca.pem");
    let flags = site.flags("copy");
    site.works(&format!("HOME=$PWD/elsewhere leaseward init {flags} --ca-unlock identity"));
}
