//! `leasing convert`, and the ways back after the loss of all nodes, on clusters with TLS.

use std::fs;

use leaseward_tests::postgres::Postgres;
use leaseward_tests::site::Site;

const TO_POSTGRES: &str = "leaseward leasing convert --to postgres";
const TO_RAFT: &str = "leaseward leasing convert --to raft";
const NODES: [&str; 3] = ["n1", "n2", "n3"];

fn on(name: &str, command: &str) -> String {
    format!("LEASEWARD_CONFIG={name}.toml {command} 2>&1")
}

fn set_database(site: &Site, name: &str, postgres: Option<&Postgres>) {
    let file = site.path(&format!("{name}.toml"));
    let text = fs::read_to_string(&file).expect("the settings");
    let section = postgres.map(super::leasing).unwrap_or_default().replace("3s", "5s");
    fs::write(file, format!("{}\n{section}", text.split("[leasing]").next().expect("a first part"))).expect("written");
}

/// Creates a server, a timer, a config version that is too large for the log, and a small change of it.
fn populate(site: &Site) {
    site.works(
        r#"mkdir app; head -c 600000 /dev/urandom >app/noise; leaseward config publish app --from app --no-wait
        leaseward config put app a --text two --no-wait
        echo 'command = ["sleep", "600"]' >web.toml; leaseward server apply -f web.toml --no-wait
        printf 'cron = "0 3 * * *"\ncommand = ["true"]' >report.toml; leaseward timer apply -f report.toml"#,
    );
}

/// Checks what [`populate`] made, and that a new token is higher than `token`.
async fn check(site: &Site, token: &mut u64) {
    site.until("leaseward server get web; leaseward timer get report").await;
    site.works("leaseward config get app noise --version 1 | cmp - app/noise");
    assert_eq!(site.works("leaseward config get app a"), "two");
    let next = site.works(&format!("leaseward lease acquire after-{token} --ttl 1s -o field=.token"));
    let next = next.parse().expect("a token");
    assert!(next > std::mem::replace(token, next));
}

/// Lets a conversion fail after it has changed the database, when it moves the old files aside.
fn interrupt(site: &Site, name: &str, command: &str) {
    site.works(&format!("touch {name}/generation-partial"));
    site.fails(&on(name, command), "LW0600");
    site.fails(&on(name, "timeout 30 leaseward agent"), "was interrupted");
    site.works(&format!("rm {name}/generation-partial"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_round_trip_keeps_state_certificates_and_token_order() {
    let Some(postgres) = Postgres::new().await else { return };
    let (mut site, mut token) = (Site::new(), 0);
    site.init("").await;
    site.join("n2", "voter").await;
    site.join("n3", "voter").await;
    site.until_three_vote("n1").await;
    populate(&site);
    check(&site, &mut token).await;
    site.kill("n3");
    site.fails(&on("n3", TO_POSTGRES), "leasing.url");
    set_database(&site, "n3", Some(&postgres));
    site.fails(&on("n3", TO_POSTGRES), "not the only voter");
    set_database(&site, "n3", None);
    site.start("n3");

    for generation in [1, 3] {
        site.until("leaseward node demote n3; leaseward node demote n2").await;
        NODES.iter().for_each(|name| set_database(&site, name, Some(&postgres)));
        site.kill("n1");
        site.kill("n2");
        site.fails(&on("n1", TO_POSTGRES), "n3 is still running");
        site.kill("n3");
        site.fails(&on("n2", TO_POSTGRES), "not the only voter");
        if generation == 3 {
            interrupt(&site, "n1", TO_POSTGRES);
        }
        for name in NODES {
            println!("{}", site.works(&on(name, TO_POSTGRES)));
            assert!(site.works(&on(name, TO_POSTGRES)).contains(&format!("generation     {generation}")));
            site.start(name);
        }
        site.until("leaseward node promote n2; leaseward node promote n3").await;
        site.until("test $(leaseward node ls | grep -cE '(leader|voter|follower) .* up') = 3").await;
        check(&site, &mut token).await;
        if generation == 3 {
            break;
        }

        NODES.iter().for_each(|name| site.kill(name));
        site.fails("leaseward node recover n1 --to elsewhere", "LW0643");
        // Only the database has the state and the content now.
        site.works("test -d n1/generation-0/wal; rm -r n?/blobs n?/state");
        interrupt(&site, "n2", TO_RAFT);
        site.fails(&on("n1", "leaseward leasing recover"), "converted to Raft");
        for name in ["n3", "n2", "n1"] {
            println!("{}", site.works(&on(name, TO_RAFT)));
            set_database(&site, name, None);
            site.start(name);
        }
        site.until_three_vote("n1").await;
        check(&site, &mut token).await;
    }

    // A recovery queries the other nodes over TLS, and keeps every certificate.
    site.kill("n1");
    postgres.sql("UPDATE leaseward.head SET beat = 0").await;
    println!("{}", site.works(&on("n1", "leaseward leasing recover")));
    site.kill("n2");
    site.kill("n3");
    NODES.iter().for_each(|name| site.start(name));
    site.until("test $(leaseward node ls | grep -c ' up') = 3").await;
    check(&site, &mut token).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_database_or_a_backup_outlives_all_nodes() {
    let Some(postgres) = Postgres::new().await else { return };
    let (mut site, mut token) = (Site::new(), 0);
    postgres.sql(&format!("SET ROLE app; {}", site.works("leaseward leasing ddl"))).await;
    site.init("").await;
    site.join("m1", "member").await;
    populate(&site);
    check(&site, &mut token).await;
    site.works("leaseward cert export-ca ca.pem --config n1.toml; leaseward backup create app.lwb");
    site.kill("n1");
    set_database(&site, "n1", Some(&postgres));
    site.works(&on("n1", TO_POSTGRES));

    site.works("mv n1 lost");
    site.fails(&on("n1", "leaseward leasing recover"), "--generation 2");
    println!("{}", site.works(&on("n1", "leaseward leasing recover --generation 5")));
    site.init("--ca-cert ca.pem").await;
    check(&site, &mut token).await;
    site.until("leaseward config monitor app | grep '^m1 .* 5000002 '").await;

    site.kill("n1");
    site.fails("leaseward backup restore app.lwb --to n1 --generation 5", "would repeat fencing tokens");
    site.works(
        "leaseward backup restore app.lwb --to early --generation 5 &
        leaseward backup restore app.lwb --to n1; wait $!; mv n1 restored; mv early n1",
    );
    site.fails(&on("n1", TO_POSTGRES), "--generation above 5");
    site.works("rm -r n1; mv restored n1");
    site.works(&on("n1", TO_POSTGRES));
    site.init("").await;
    site.until("leaseward status | grep 'lease resume'; leaseward lease resume --yes").await;
    check(&site, &mut token).await;

    // The cluster was created with scheduled backups, and keeps them through all of that.
    site.until(
        "leaseward backup verify $(ls n1/backups/*.lwb | tail -1) | grep -Ec '^(sets +1|generation +7)$' | grep -x 2",
    )
    .await;
}
