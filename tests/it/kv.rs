//! The key-value store through the library and the CLI.

mod import;

use futures_util::future::join_all;
use leaseward::{Cluster, KeyChange, KeyWatch};
use leaseward_state::kv::KvCommand;
use leaseward_test_support::left_out;
use leaseward_tests::site::Site;
use leaseward_tests::{Lab, Plan, WAIT_MAX};
use tokio::time::timeout;

use crate::backends::on_both_backends;

async fn next(watch: &mut KeyWatch) -> leaseward::Result<KeyChange> {
    timeout(WAIT_MAX, watch.changed()).await.expect("the watch reports in time")
}

on_both_backends!(swaps_apply_once_and_a_watch_sees_each_across_a_leader_kill);
async fn swaps_apply_once_and_a_watch_sees_each_across_a_leader_kill(plan: Plan) {
    let mut lab = Lab::start(plan).await;
    let leader = lab.leader().await;
    let cluster = Cluster::connect(&lab.peer(leader).to_string()).await.expect("it connects");
    let kv = cluster.kv();
    let (absent, mut watch) = kv.watch("n").await.expect("a watch");
    assert_eq!(absent, None);
    let increment = async || loop {
        let (revision, count) = kv.get("n").await.expect("a read").map_or((0, 0), |it| (it.mod_revision, it.value[0]));
        if kv.compare_and_swap("n", revision, [count + 1]).await.expect("a write").is_some() {
            break;
        }
    };
    join_all((0..5).map(|_| increment())).await;
    kv.put("n2", "another key").await.expect("a write");
    lab.kill_voter(leader);
    join_all((0..5).map(|_| increment())).await;
    for existed in [true, false] {
        assert_eq!(kv.delete("n").await.expect("a write"), existed);
    }
    for value in (1..=10).map(|count| Some(vec![count])).chain([None]) {
        assert_eq!(next(&mut watch).await.expect("a change").value, value);
    }
    cluster.shutdown().await;
    assert_eq!(next(&mut watch).await.expect_err("it has ended").code(), "LW0630");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_and_revisions_may_exceed_one_response() {
    let lab = Lab::start(Plan { voters: 1, ..Plan::default() }).await;
    let kv = Cluster::with_client(lab.client()).kv();
    let keys: Vec<_> = (0..7).map(|number| [vec![b'k', number], vec![0xff; 100_000]].concat()).collect();
    for key in &keys {
        kv.put(key, "").await.unwrap();
    }
    let (listed, mut watch) = kv.watch_prefix("k").await.unwrap();
    assert!(listed.iter().map(|found| &found.key).eq(&keys));
    lab.works(&["kv", "rm", "k", "--prefix"]);
    for key in keys {
        let change = next(&mut watch).await.unwrap();
        assert!(change.key == key && change.value.is_none() && change.revision == 9);
    }
    assert_eq!(kv.list("").await.unwrap(), []);

    assert_eq!(kv.get("").await.unwrap_err().code(), "LW0101");
    kv.put("large", vec![0; 1 << 20]).await.unwrap();
    for bytes in [2 << 20, 9 << 20] {
        assert_eq!(kv.put("large", vec![0; bytes]).await.unwrap_err().code(), "LW0105");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_watch_survives_compaction_and_plaintext_ends_with_the_first_token() {
    let lab = Lab::start(Plan { voters: 1, ..Plan::default() }).await;
    let kv = Cluster::with_client(lab.client()).kv();
    let (_, mut watch) = kv.watch("a").await.unwrap();
    kv.put("b", "1").await.unwrap();
    let revision = kv.put("b", "2").await.unwrap();
    lab.client().write(KvCommand::Compact { revision }.into()).await.unwrap();
    let revision = kv.put("a", "1").await.unwrap();
    assert_eq!(next(&mut watch).await.unwrap().revision, revision);

    let file = lab.dir().join("token").display().to_string();
    lab.works(&["token", "create", "root", "--role", "admin", "--to", &file]);
    lab.works(&["--token-file", &file, "kv", "put", "a", "secret"]);
    for refusal in [next(&mut watch).await.err(), kv.get("a").await.err(), kv.put("a", "2").await.err()] {
        assert_eq!(refusal.unwrap().code(), "LW0403");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_reaches_only_the_keys_of_its_role() {
    let mut site = Site::new();
    site.init("").await;
    site.works("leaseward kv put /other secret");
    let (app, viewer) = (site.program("app", "keys:/app/").await.kv(), site.program("eye", "viewer").await.kv());
    // Other responses to a restricted reader are cut at this marker.
    let value = leaseward_state::Failure::from("a").with_output("b").to_string();
    app.put("/app/a", &value).await.unwrap();
    let (listed, mut watch) = app.watch_prefix("/app/").await.unwrap();
    assert_eq!(listed.len(), 1);
    for refusal in [app.list("/app").await.err(), app.put("/other", "").await.err(), viewer.get("/app/a").await.err()] {
        assert_eq!(refusal.unwrap().code(), "LW0403");
    }

    let cli = "leaseward --token-file app.token";
    assert_eq!(site.works(&format!("{cli} kv get /app/a")), value);
    assert_eq!(site.works(&format!("{cli} kv put /app/b 1; {cli} kv ls /app/ -o name")), "/app/a\n/app/b");
    for command in ["get /other", "get /missing", "ls", "put /other 1", "rm / --prefix", "quota 1MiB"] {
        site.fails(&format!("{cli} kv {command}"), "LW0403");
    }
    // This page would start at `/`.
    site.fails(&format!("{cli} api GET '/v1/kv/keys?prefix=/app/&page=2.Lw'"), "LW0101");
    site.works("leaseward --token-file eye.token kv status");
    site.fails("leaseward --token-file eye.token kv get /app/a", "LW0403");

    assert_eq!(next(&mut watch).await.unwrap().key, b"/app/b");
    site.works("leaseward token revoke app");
    assert_eq!(next(&mut watch).await.unwrap_err().code(), "LW0401");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cli_keeps_bytes_exact_in_pipes_and_escapes_them_for_people() {
    let mut site = Site::new();
    site.init("").await;
    let key = r#""$(printf '../a +&%%\377\033[2J\nb')""#;
    site.works(&format!(r"printf '\0\377\033[2J' >value; leaseward kv put {key} -f - --if-revision 0 <value"));
    site.works(&format!("leaseward kv get {key} | cmp - value"));
    assert!(site.works("leaseward kv ls").contains(r"../a +&%\xff\u{1b}[2J\nb "));
    site.fails(&format!("leaseward kv put {key} x --if-revision 0"), "LW0409");
    site.fails(&format!("leaseward kv rm {key} --if-revision 1"), r"\u{1b}[2J\nb` has mod_revision 2, not 1");
    assert_eq!(site.works(&format!("leaseward kv rm {key} --if-revision 2 -o field=.revision")), "3");
    site.fails(&format!("leaseward kv rm {key}"), "LW0404");
    site.fails("leaseward kv get ''", "LW0101");
    assert_eq!(site.works("leaseward kv set a 1; leaseward kv list -o name; leaseward kv del a"), "a");
    site.fails("leaseward lock a", "leaseward run --lease");
    site.fails("leaseward kv put a -f /dev/zero", "LW0110");

    site.works("leaseward kv quota 1MiB; head -c 900000 /dev/zero >large; leaseward kv put a -f large");
    assert!(site.works("leaseward status || true").contains("85% of its quota"));
    site.fails("leaseward kv put b -f large", "leaseward kv quota");

    if site.run("script -qc true /dev/null").is_err() {
        return left_out!("a terminal needs `script`");
    }
    let output = site.works("leaseward kv put a -f value; script -qc 'leaseward kv get a' /dev/null");
    assert!(output.contains(r"\u{1b}[2J") && !output.contains('\x1b'), "{output:?}");
}
