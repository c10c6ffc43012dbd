//! Starts nodes from the data directories, databases and backups of the baseline releases.

use std::fs;
use std::path::Path;
use std::process::Command;

use leaseward::Cluster;
use leaseward_raft::net::wire::RpcRequest;
use leaseward_state::Revision;
use leaseward_state::feature::{FEATURE_LEVEL, PREVIOUS_LEVEL};
use leaseward_tests::postgres::{PASSWORD, Postgres};
use leaseward_tests::site::Site;
use leaseward_tests::{Lab, Plan, WAIT_MAX, eventually, owns_machine};
use serde_json::Value;

use super::{field, includes, output, recorded, recorded_json};
use crate::local_users::as_other_user;

fn unpack(archive: &str, dir: &Path) {
    fs::remove_dir_all(dir).ok();
    fs::create_dir(dir).expect("created");
    output(Command::new("tar").args(["--no-same-owner", "-xpzf"]).arg(recorded(archive)).current_dir(dir));
}

/// Returns a stopped lab with the recorded directories.
async fn recorded_lab() -> Lab {
    let mut lab = Lab::start(Plan { voters: 1, machines: 1, ..Plan::default() }).await;
    lab.kill_machine(0);
    lab.kill_voter(0);
    unpack("6acb461/voter.tar.gz", &lab.voter_data(0));
    unpack("6acb461/member.tar.gz", &lab.dir().join("m1"));
    lab
}

async fn start_and_check_data(lab: &mut Lab) {
    lab.start_voter(0);
    lab.start_machine(0);
    lab.leader().await;
    assert_eq!(field(lab, "server get filler", ".version"), "40");
    assert_eq!(field(lab, "policy get", ".concurrent_starts"), "5");
    let numbers: String = (1..=5000).map(|number| format!("{number}\n")).collect();
    for (version, text) in [("1", "one\n"), ("2", "two\n")] {
        let to = lab.dir().join(version);
        lab.works(&["config", "pull", "app", "--version", version, "--to", to.to_str().expect("text")]);
        assert_eq!(
            ["app.conf", "numbers"].map(|name| fs::read_to_string(to.join(name)).expect("pulled")),
            [text, &numbers]
        );
    }
    lab.works(&["config", "rollback", "app", "--to", "1", "--no-wait"]);
    let live = lab.set_dir(0, "app").join("app.conf");
    eventually("the member switches", async || fs::read(&live).is_ok_and(|text| text == b"one\n")).await;
    // Its `pre_start` hook exits with 4.
    lab.works(&["server", "start", "web", "--timeout", "60s"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_directories_open_and_keep_their_defaults() {
    for keeps_state_store in [true, false] {
        let mut lab = recorded_lab().await;
        if !keeps_state_store {
            // The state then comes from the snapshot and the log.
            fs::remove_dir_all(lab.voter_data(0).join("state")).expect("removed");
        }
        start_and_check_data(&mut lab).await;
        assert_eq!(field(&lab, "lease get before-snapshot", ".holder"), "first");
        assert_eq!(field(&lab, "lease get after-snapshot", ".holder"), "second");
        // The member may connect as another local user, so the operator has to finish this upgrade.
        let status = lab.run(&["status", "-o", "wide"]).1;
        assert!(status.contains(&format!("\nfeature level {PREVIOUS_LEVEL}\n")), "{status}");
        assert!(
            status.contains("access is open: any local user") && status.contains("upgrade is not finished"),
            "{status}"
        );
        Cluster::with_client(lab.client()).finish_upgrade().await.expect("finished");
        assert_eq!(field(&lab, "policy get", ".voters_min"), "3");
        let status = lab.run(&["status"]).1;
        assert!(!status.contains("access is open") && !status.contains("upgrade is not finished"), "{status}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrade_names_the_readers_that_it_restricts_and_locks_out_no_agent() {
    let mut lab = recorded_lab().await;
    lab.start_voter(0);
    lab.leader().await;
    let [admin, viewer] = ["admin", "viewer"].map(|name| lab.dir().join(name).display().to_string());
    let run = |lab: &Lab, token: &str, command: &str| {
        let (_, out, errors) = lab.run(&Vec::from_iter(["--token-file", token].into_iter().chain(command.split(' '))));
        out + &errors
    };
    lab.works(&["token", "create", "admin", "--role", "admin", "--to", &admin]);
    run(&lab, &admin, &format!("token create eye --role viewer --to {viewer}"));
    let is_restricted = |lab: &Lab| run(lab, &viewer, "server get web -o json").contains("(hidden)");
    assert!(run(&lab, &admin, "status").contains("token eye no longer reads") && !is_restricted(&lab));

    as_other_user(async || {
        let orders = RpcRequest::View { machine: "m1".parse().expect("a name"), known: Revision(0) };
        lab.client().ask(&orders, WAIT_MAX).await.expect("still trusted");
    });
    if owns_machine() {
        assert!(run(&lab, &admin, "node upgrade --finish").contains("would be locked out"));
        lab.kill_voter(0);
        lab.start_voter(0);
    }
    eventually("the upgrade is finished", async || {
        run(&lab, &admin, "node upgrade --finish");
        is_restricted(&lab)
    })
    .await;
    assert!(!run(&lab, &admin, "status").contains("no longer read"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_backup_is_restored() {
    let mut lab = recorded_lab().await;
    let (file, data) = (lab.dir().join("backup.lwb"), lab.voter_data(0));
    fs::copy(recorded("6acb461/backup.lwb"), &file).expect("copied");
    fs::remove_dir_all(&data).expect("removed");
    output(lab.command(&["backup", "restore"]).arg(file).arg("--to").arg(data));
    start_and_check_data(&mut lab).await;
    assert!(lab.run(&["status", "-o", "wide"]).1.contains(&format!("\nfeature level {FEATURE_LEVEL}\n")));
}

/// Returns a site whose stopped node `n1` has the directory that a release recorded on this backend.
pub(super) fn recorded_site(release: &str, backend: &str, more_settings: &str) -> Site {
    let (mut site, from) = (Site::new(), recorded(release).join(backend));
    let api = site.renumber("n1");
    unpack(&format!("{release}/{backend}/node.tar.gz"), &site.path("n1"));
    site.configure("n1", &[], &format!("[tls]\ndir = {:?}\n{more_settings}", site.path("n1/tls")));
    site.works(&format!(
        "install -m 600 {}/*.token .; cp n1/tls/ca.pem .
         leaseward context add old {api} --token-file admin.token --ca-file ca.pem; leaseward context use old",
        from.display()
    ));
    site
}

/// Checks that the cluster has the level that its start or its restore has given it.
pub(super) async fn check_level(site: &Site, level: u32) {
    site.until(&format!("leaseward status -o field=.feature_level | grep -x {level}")).await;
}

/// Checks that each object reads as it did, and that the stored settings still take effect.
pub(super) async fn check_objects(site: &Site, release: &str) {
    site.until("leaseward machine ls | grep '^n1 .*connected'").await;
    let objects = recorded_json(&format!("{release}/objects.json"));
    for (command, recorded_value) in objects.as_object().expect("by command") {
        let now: Value = serde_json::from_str(&site.works(&format!("leaseward {command} -o json"))).expect("JSON");
        assert!(includes(&now, recorded_value), "`{command}` printed {recorded_value}, and now prints {now}");
    }
    assert_eq!(site.works("leaseward server get filler -o field=.version"), "40");
    site.works("leaseward timer history report | grep succeeded; leaseward node upgrade --finish");
    // Its `pre_start` hook exits with 7.
    site.works("leaseward server start web");
    site.until("leaseward service ls | grep '^queue .* active'").await;
    site.works("leaseward config rollback app --to 1");
    let files = site.works("cd n1/agent/config/app; cat app.conf zone; wc -l <numbers; readlink outside");
    assert_eq!(files, "one\neast\n5000\n/etc/hostname");
    site.works("leaseward timer run report");
}

pub(super) fn renew_recorded_leases(site: &Site) {
    for (lease, holder) in [("job/before", "first"), ("job/after", "second")] {
        assert_eq!(site.works(&format!("leaseward lease get {lease} -o field=.holder")), holder);
        site.works(&format!(
            "leaseward lease renew $(leaseward lease get {lease} -o field=.session) --token-file holder.token"
        ));
    }
}

#[tokio::test]
async fn a_released_tls_node_opens_with_every_object() {
    for keeps_state_store in [true, false] {
        let mut site = recorded_site("c21254e2", "raft", "");
        if !keeps_state_store {
            site.works("rm -r n1/state");
        }
        site.start("n1");
        check_level(&site, FEATURE_LEVEL).await;
        check_objects(&site, "c21254e2").await;
        renew_recorded_leases(&site);
        site.works(
            r#"for key in ca cert key; do echo "tls.$key = \"$PWD/n1/tls/$key.pem\""; done >own.toml
            echo 'node.name = "n1"' >>own.toml
            leaseward agent --check --config own.toml"#,
        );
    }
}

/// Loads a release's database. Returns the `[leasing]` section for it.
pub(super) async fn load_database(postgres: &Postgres, release: &str) -> String {
    let dump = output(Command::new("zcat").arg(recorded(release).join("postgres/database.sql.gz")));
    // The nodes refuse a restored dump. These columns make it the original again.
    let original =
        "RESET ROLE; UPDATE leaseward.head SET written_in = tableoid, written_by = pg_current_xact_id()::xid";
    postgres.sql(&format!("SET ROLE app; {dump}; {original}")).await;
    let (url, password) = (postgres.path("url"), postgres.path("password"));
    fs::write(&url, postgres.url().replace(&format!(":{PASSWORD}"), "")).expect("written");
    fs::write(&password, PASSWORD).expect("written");
    format!("[leasing]\nbackend = 'postgres'\nurl_file = {url:?}\npassword_file = {password:?}")
}

/// Replaces the directory of `n1` with a release's backup, and keeps its certificates.
pub(super) fn restore_backup(site: &Site, release: &str) {
    site.works(&format!(
        "cp {} .; mv n1 lost; leaseward backup restore backup.lwb --to n1; mv lost/tls n1",
        recorded(release).join("raft/backup.lwb").display()
    ));
}

#[tokio::test]
async fn a_released_database_opens_with_every_object() {
    let Some(postgres) = Postgres::new().await else { return };
    let mut site = recorded_site("c21254e2", "postgres", &load_database(&postgres, "c21254e2").await);
    site.start("n1");
    check_level(&site, FEATURE_LEVEL).await;
    check_objects(&site, "c21254e2").await;
    renew_recorded_leases(&site);
}

#[tokio::test]
async fn a_released_tls_backup_is_restored_with_every_object() {
    let mut site = recorded_site("c21254e2", "raft", "");
    restore_backup(&site, "c21254e2");
    site.start("n1");
    check_level(&site, FEATURE_LEVEL).await;
    check_objects(&site, "c21254e2").await;
}
