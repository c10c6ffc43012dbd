//! Publishing config sets, and syncing them to disk.

use std::fs;

use futures_util::future::join_all;
use leaseward::Cluster;
use leaseward::types::Key;
use leaseward_tests::site::Site;
use leaseward_tests::{Lab, Plan};

use super::with_timeout;
use crate::backends::on_both_backends;

fn code<T: std::fmt::Debug>(result: leaseward::Result<T>) -> String {
    result.expect_err("it is refused").code().to_owned()
}

on_both_backends!(publishes_through_a_follower_survive_it_and_lose_no_concurrent_change);
async fn publishes_through_a_follower_survive_it_and_lose_no_concurrent_change(base: Plan) {
    let mut lab = Lab::start(base).await;
    let follower = (lab.leader().await + 1) % lab.voter_count();
    let (cluster, from) = (Cluster::with_client(lab.client_of(follower)), lab.dir().join("from"));
    let publish = || cluster.publish("app").expect("a name");
    // More than one batch.
    let large: Vec<u8> = (0..700_000_u64).flat_map(u64::to_le_bytes).collect();
    fs::create_dir(&from).expect("created");
    fs::write(from.join("large"), &large).expect("written");
    assert_eq!(publish().if_version(0).directory(&from).await.expect("published"), 1);
    let names = ["a", "b", "c/d"];
    assert!(join_all(names.map(|name| publish().file(name, name))).await.iter().all(Result::is_ok));
    lab.kill_voter(follower);

    let (cluster, target) = (Cluster::with_client(lab.client()), lab.dir().join("target"));
    // The second sync finds the version in place.
    for _ in 0..2 {
        let sync = with_timeout(cluster.sync("app", &target, lab.dir().join("state")).expect("a name").start())
            .await
            .expect("synced");
        assert_eq!(sync.version(), 4);
        sync.stop().await.expect("stopped");
    }
    assert_eq!(names.map(|name| fs::read_to_string(target.join(name)).expect("readable")), names);
    assert!(fs::read(target.join("large")).expect("readable") == large);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publish_and_sync_follow_the_rules_of_the_command_line_over_tls() {
    let mut site = Site::new();
    site.init("").await;
    let (cluster, viewer) = (site.program("p", "publisher:app").await, site.program("v", "viewer").await);
    let publish = || cluster.publish("app").unwrap();
    let sync =
        |client: &Cluster, dir: &str| client.sync("app", site.path(dir), site.path(&format!("{dir}.state"))).unwrap();
    assert_eq!(code(sync(&cluster, "out").start().await), "LW0404");
    site.works("mkdir -p t/d empty; echo 1 >t/d/a; echo 2 >t/b; chmod 700 t/b; ln -s b t/link");
    site.works("leaseward config publish cli --from t; leaseward config put cli b --text new");
    publish().directory(site.path("t")).await.unwrap();
    publish().file("b", "new").await.unwrap();
    for field in ["manifest", "files", "bytes"] {
        let history = |set| site.works(&format!("leaseward config history {set} -o field=.{field}"));
        assert_eq!(history("app"), history("cli"));
    }

    assert_eq!(code(cluster.publish("cli").unwrap().file("a", "").await), "LW0403");
    assert_eq!(code(viewer.publish("app").unwrap().file("a", "").await), "LW0403");
    assert_eq!(code(sync(&viewer, "out").start().await), "LW0403", "the set has a private file");
    assert_eq!(code(publish().file("../a", "").await), "LW0106");
    assert_eq!(code(publish().file("d", "").await), "LW0101");
    assert_eq!(code(publish().mode(0o4755).file("a", "").await), "LW0101");
    assert_eq!(code(publish().remove("absent").await), "LW0404");
    assert_eq!(code(publish().if_version(1).file("a", "").await), leaseward::Code::VersionConflict.as_str());
    assert_eq!(code(publish().directory(site.path("empty")).await), "LW0104");
    assert_eq!(code(with_timeout(sync(&cluster, "t/b").start()).await), "LW0805");

    site.works(r#"leaseward config policy app "members.role='none'" "check.command=['/bin/false']""#);
    let mut files = with_timeout(sync(&cluster, "out").name("mirror").start()).await.unwrap();
    assert_eq!(publish().remove("d").await.unwrap(), with_timeout(files.changed()).await.unwrap());
    assert_eq!(site.works("ls out/; cat out/link"), "b\nlink\nnew");
    site.until("leaseward config monitor app | grep 'mirror.*applied *3'").await;
    assert_eq!(publish().allow_empty().directory(site.path("empty")).await.unwrap(), 4);
    files.stop().await.unwrap();

    let [key, next] = ["key", "next"].map(|name| Key::create(&site.path(name)).unwrap());
    let require = |key: &Key| site.works(&format!(r#"leaseward config policy app "key='{}'""#, key.fingerprint()));
    assert_eq!(code(publish().key(key.clone()).file("a", "").await), "LW0101");
    require(&key);
    assert_eq!(code(publish().directory(site.path("t")).await), "LW0101");
    publish().key(key.clone()).directory(site.path("t")).await.unwrap();
    publish().key(key.clone()).file("b", "secret").await.unwrap();
    assert_eq!(site.works("leaseward config get app b --key key"), "secret");
    assert_eq!(code(with_timeout(sync(&cluster, "keyless").start()).await), "LW0804");
    with_timeout(sync(&cluster, "plain").keys([key]).start()).await.unwrap().stop().await.unwrap();
    assert_eq!(site.works("cat plain/d/a plain/b"), "1\nsecret");
    require(&next);
    assert!(publish().key(next).file("b", "").await.unwrap_err().to_string().contains("another key"));
    site.works("leaseward config policy app templates=true");
    assert_eq!(code(with_timeout(sync(&cluster, "rendered").start()).await), "LW0814");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_starts_from_the_newest_version_that_parses_and_that_it_may_read() {
    let mut site = Site::new();
    site.init("").await;
    let (cluster, viewer) = (site.program("p", "publisher:app").await, site.program("v", "viewer").await);
    let publish = async |mode, text| cluster.publish("app").unwrap().mode(mode).file("max.json", text).await.unwrap();
    for (mode, text) in [(0o644, "1"), (0o600, "2"), (0o644, "true"), (0o644, "{")] {
        publish(mode, text).await;
    }

    let mut max = cluster.config::<u32>("app", "max.json").await.unwrap();
    assert_eq!((max.current().version, *max.current().value), (2, 2));
    site.until("leaseward status 2>&1 | grep 'config app v4 was rejected by program'").await;
    assert_eq!(code(viewer.config::<u32>("app", "max.json").await), "LW0815", "version 2 is private");
    assert_eq!(code(cluster.config::<String>("app", "max.json").await), "LW0815");

    publish(0o644, "5").await;
    site.works("! leaseward status 2>&1 | grep rejected");
    assert_eq!(*with_timeout(max.changed()).await.unwrap().value, 5);
}
