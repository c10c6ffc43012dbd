//! Rolling upgrades from the previous release, and the refusal of the one before it.
//!
//! `cargo xtask test` builds the previous release, and `cargo xtask upgrade` both.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use leaseward::Cluster;
use leaseward_state::feature::PREVIOUS_LEVEL;
use leaseward_test_support::left_out;
use leaseward_tests::postgres::Postgres;
use leaseward_tests::site::Site;
use leaseward_tests::{Lab, Plan, SHORT_LOG, WAIT_MAX, binary, local, snapshots_installed};
use serde_json::Value;

use super::{etcd_call, field, output};
use crate::etcd_faults::put;

/// Returns the binary that `cargo xtask` has built for a release, in the directory `LEASEWARD_RELEASES`. The previous
/// release has the age 0.
fn released(age: usize) -> Option<PathBuf> {
    let release = include_str!("../../compat/BASELINES").lines().nth_back(age).expect("a baseline");
    let name = format!("leaseward-debug-{release}");
    let binary = std::env::var_os("LEASEWARD_RELEASES").map(|dir| PathBuf::from(dir).join(name));
    let binary = binary.filter(|binary| binary.is_file());
    if binary.is_none() {
        left_out!("it needs the binary of {release}: cargo xtask upgrade");
    }
    binary
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_plaintext_no_server_restarts() {
    let Some(released) = released(0) else { return };
    let mut lab = Lab::start(Plan { machines: 2, binary: Some(released.clone()), ..Plan::default() }).await;
    let tree = lab.dir().join("tree");
    fs::create_dir(&tree).expect("created");
    let spec = tree.join("web.toml");
    fs::write(&spec, "command = ['/bin/sleep', '600']\ncandidates = ['m1', 'm2']").expect("written");
    output(lab.command(&["server", "apply", "-f"]).arg(spec));
    let lease = Cluster::with_client(lab.client())
        .lease("job")
        .expect("a name")
        .ttl(WAIT_MAX / 6)
        .acquire()
        .await
        .expect("granted");
    let instance =
        |lab: &Lab| (lab.shims(0), field(lab, "server get web", ".pid"), field(lab, "server get web", ".token"));
    let before = instance(&lab);
    let check = |lab: &Lab, step: &str| {
        fs::write(tree.join("step"), step).expect("written");
        output(lab.command(&["config", "publish", "app", "--yes", "--timeout", "60s", "--from"]).arg(&tree));
        for member in 0..2 {
            assert_eq!(fs::read_to_string(lab.set_dir(member, "app").join("step")).expect("synced"), step);
        }
        assert_eq!((instance(lab), lease.check()), (before.clone(), Ok(())), "{step}");
    };
    check(&lab, "released");

    // One member goes first and the other last, so that each release works with voters of the other.
    lab.set_binary(binary());
    lab.stop_agent(0).await;
    lab.start_machine(0);
    check(&lab, "m1");
    for voter in 0..3 {
        lab.kill_voter(voter);
        lab.start_voter(voter);
        lab.until_some("the voter serves again", async |lab| lab.get_at(voter, "/v1/leases/job").await).await;
        check(&lab, &format!("voter {voter}"));
    }
    lab.works(&["node", "upgrade", "--finish"]);
    check(&lab, "finished");
    lab.stop_agent(1).await;
    lab.start_machine(1);
    check(&lab, "m2");

    // The released shim outlives the deadline that its own agent set.
    let mut session_status = lease.session_status();
    let renewals = session_status.borrow().renewals;
    tokio::time::timeout(WAIT_MAX, session_status.wait_for(|now| now.renewals > renewals + 4))
        .await
        .expect("in time")
        .expect("renewed");
    lab.set_binary(released);
    check(&lab, "released command line");
    let status: Value = lab.status().await.expect("a status");
    assert_eq!(status["health"], "ok", "{status}");
    assert_eq!(lab.works(&["policy", "get", "-o", "field=.voters_min"]).trim(), "3");

    lab.set_binary(binary());
    let backups: Value = lab.works(&["backup", "ls", "-o", "json"]).parse().expect("JSON");
    assert!(!backups["nodes"][0]["every"].is_null(), "an upgraded node has a schedule: {backups}");
    crate::tls::migration::migrate(&lab, lease).await;
    lab.works(&["server", "move", "web", "--to", "m2"]);
}

async fn voters_up(lab: &Lab) -> Option<usize> {
    Some(lab.status().await?["voters"].as_array()?.iter().filter(|voter| voter["up"] == true).count())
}

/// The two releases use different versions of openraft.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_of_either_release_sends_a_snapshot_to_the_other_and_changes_the_voters() {
    let Some(released) = released(0) else { return };
    let plan = Plan { binary: Some(released.clone()), etcd: true, voter_settings: SHORT_LOG, ..Plan::default() };
    let mut lab = Lab::start(plan).await;
    let (binaries, logs) = ([released, binary(), binary()], lab.dir().join("log"));
    let restart = async |lab: &mut Lab, voter: usize| {
        lab.kill_voter(voter);
        lab.set_binary(binaries[voter].clone());
        lab.start_voter(voter);
        put(lab, voter, "key", 1).await;
        lab.until("all three vote", voters_up, 3).await;
    };
    for voter in [1, 2] {
        restart(&mut lab, voter).await;
    }

    for (leader, follower) in [(0, 1), (1, 0)] {
        let [to, other] = [leader, follower].map(|voter| format!("n{}", voter + 1));
        lab.works(&["node", "transfer-leader", "--to", &to]);
        lab.until("the leadership moves", async |lab| Some(lab.leader().await), leader).await;

        // The leader purges its log in the background, so a short absence may not need a snapshot.
        let (before, mut rounds) = (snapshots_installed(&logs), [30, 90, 270].into_iter());
        while snapshots_installed(&logs) == before {
            lab.kill_voter(follower);
            for _ in 0..rounds.next().expect("the follower needs a snapshot") {
                put(&lab, leader, "key", 128 << 10).await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            restart(&mut lab, follower).await;
        }

        for (change, all_vote) in [("demote", false), ("promote", true)] {
            lab.until(change, async |lab| lab.run(&["node", change, &other]).0, 0).await;
            lab.until("the voters change", async |lab| Some(voters_up(lab).await? == 3), all_vote).await;
            put(&lab, follower, "key", 1).await;
        }
        assert_eq!(lab.leader().await, leader);
    }
}

/// A server with a service, a timer, and a template that uses a label override.
const WORKLOAD: &str = r#"
    echo 'command = ["/bin/sleep", "600"]
        candidates = ["m1", "m2"]
        reload_signal = "SIGWINCH"
        check = { type = "command", command = ["/bin/true"], context = "host" }
        hooks.pre_start = { command = ["/bin/sh", "-c", "exit 7"], success_codes = [7] }' >web.toml
    echo 'candidates = ["web"]
        activate = ["/bin/true"]
        deactivate = ["/bin/true"]' >queue.toml
    leaseward server apply -f web.toml
    leaseward service apply -f queue.toml
    for machine in m1 m2; do
        printf 'cron = "@yearly"\ncommand = ["/bin/true"]\ncandidates = ["%s"]\n' $machine >on-$machine.toml
        leaseward timer apply -f on-$machine.toml
    done
    leaseward config policy app members.zone=east templates=true links=any reload.server=web
    mkdir tree; ln -s /etc/hostname tree/outside
    leaseward token create curl --role holder:job --to curl.token
    leaseward lease acquire job-http --ttl 1m --token-file curl.token -o field=.session >session
"#;

/// Replicas, a receiver that keeps a backlog, and a template that reads a key.
const DATA_WORKLOAD: &str = r#"
    echo 'command = ["/bin/sleep", "600"]
        per_machine = true
        candidates = ["m1", "m2"]' >db.toml
    echo 'candidates = ["db"]
        activate = ["/bin/true"]
        deactivate = ["/bin/true"]
        position = ["/bin/echo", "7"]
        follow = ["/bin/true"]' >primary.toml
    echo "command = ['/bin/sh', '-c', 'cd $PWD; test -e open && echo \$LEASEWARD_EVENT_SEQUENCE >>delivered']
        events = ['timer_failed']" >ops.toml
    printf 'cron = "@yearly"\ncommand = ["/bin/false"]\n' >fails.toml
    leaseward server apply -f db.toml
    leaseward service apply -f primary.toml
    leaseward notify apply -f ops.toml
    leaseward timer apply -f fails.toml
    leaseward token create etcd --role operator --to etcd.token
    leaseward kv put app/step none
    leaseward config policy inputs members.zone=east templates=true keys=app/
    leaseward config put inputs step.tmpl --text '{{ keys["app/step"] }} {{ services.primary.server }}'
"#;

/// Runs [`DATA_WORKLOAD`] and an etcd lease through an upgrade.
struct DataWorkload {
    etcd: SocketAddr,
    /// The primary's server and token.
    primary: (String, String),
}

impl DataWorkload {
    async fn start(site: &mut Site) -> Self {
        let etcd = local();
        site.works(&format!("printf '[etcd]\\nlisten = \"{etcd}\"\\n' >>n1.toml"));
        site.stop("n1");
        site.start("n1");
        site.until("leaseward wait cluster=healthy").await;
        site.works(DATA_WORKLOAD);
        site.works(&etcd_call(etcd, "etcd.token", "lease/grant", r#"{"ID": 7, "TTL": 60}"#));
        site.works(&etcd_call(etcd, "etcd.token", "kv/put", r#"{"key": "aGVsZA==", "value": "eWVz", "lease": 7}"#));
        Self { etcd, primary: Self::primary(site) }
    }

    fn primary(site: &Site) -> (String, String) {
        ["server", "token"].map(|key| site.works(&format!("leaseward service get primary -o field=.{key}"))).into()
    }

    async fn check(&self, site: &Site, step: &str) {
        let renew = etcd_call(self.etcd, "etcd.token", "lease/keepalive", r#"{"ID": 7}"#);
        site.until(&format!("{renew} | grep '\"TTL\":\"60\"'")).await;
        assert_eq!(site.works("leaseward kv get held"), "yes", "{step}");

        site.works(&format!("leaseward kv put app/step '{step}'"));
        for member in ["m1", "m2"] {
            site.until(&format!("grep -x '{step} {}' {member}/agent/config/inputs/step", self.primary.0)).await;
        }
        assert_eq!(Self::primary(site), self.primary, "{step}");

        site.fails("leaseward timer run fails", "LW0390");
    }

    /// Checks that the backlog has kept its notification. All failed runs belong to one problem, which is announced once.
    async fn finish(self, site: &Site) {
        site.works("touch open");
        site.until("uniq delivered >&2; test \"$(uniq delivered)\" = 1").await;
    }
}

/// Checks that the cluster shows the new version for a machine that was just upgraded, and for no later node.
async fn check_version(site: &Site, upgraded: &str, nodes: &[&str]) {
    let version = env!("CARGO_PKG_VERSION");
    site.until(&format!("leaseward machine get {upgraded} -o field=.agent_version | grep -Fx {version}")).await;
    if let Some(index) = nodes.iter().position(|node| *node == upgraded) {
        site.until(&format!("leaseward node ls | grep -cFw {version} | grep -x {}", index + 1)).await;
        let is_uniform = site.run("leaseward version --check-cluster").is_ok();
        assert_eq!(is_uniform, index + 1 == nodes.len(), "{upgraded}");
    }
}

/// Upgrades a TLS cluster. `database` holds the flags for PostgreSQL, if any.
async fn upgrade_site(database: &str, nodes: &[&str]) {
    let Some(released) = released(0) else { return };
    let mut site = Site::new();
    site.set_binary(&released);
    site.lease_ttl = "15s";
    site.init(database).await;
    for node in &nodes[1..] {
        site.join_with(node, "voter", database).await;
    }
    for member in ["m1", "m2"] {
        site.join(member, "member").await;
    }
    // The headline of `status` may be the warning about a receiver's backlog.
    let all_vote = format!("leaseward status | grep -cE '(leader|voter) +● up' | grep -x {}", nodes.len());
    site.until(&all_vote).await;
    site.works("for machine in m1 m2; do leaseward machine label $machine zone=east; done");
    let data = DataWorkload::start(&mut site).await;
    site.works(WORKLOAD);
    let program = site.program("program", "holder:job").await;
    let lease = program.lease("job").expect("a name").ttl(WAIT_MAX / 4).acquire().await.expect("granted");
    let instances = "leaseward server get web -o field=.pid; leaseward service get queue -o field=.token";
    let before = site.works(instances);
    let check = async |site: &Site, step: &str| {
        let rendered = site.works(&format!(
            "echo '{step} {{{{ labels.zone }}}}' >tree/step.tmpl
            (leaseward config publish app --from tree; leaseward timer run on-m1; leaseward timer run on-m2
            leaseward lease renew $(cat session) --token-file curl.token) >&2
            cat m?/agent/config/app/step"
        ));
        assert_eq!(rendered, format!("{step} east\n{step} east"));
        assert_eq!((site.works(instances), lease.check()), (before.clone(), Ok(())), "{step}");
        data.check(site, step).await;
    };
    check(&site, "released").await;

    // One member goes first and the other last, so that each release works with voters of the other.
    site.set_binary(&binary());
    for name in [&["m1"], nodes, &["finish", "m2"]].concat() {
        if name == "finish" {
            site.works("leaseward status -o json | grep upgrade_unfinished; leaseward node upgrade --finish");
            site.works("leaseward status | grep 'upgrade m2 (.*) to release'");
        } else {
            site.stop(name);
            site.start(name);
            site.until(&all_vote).await;
            check_version(&site, name, nodes).await;
        }
        check(&site, name).await;
    }
    site.set_binary(&released);
    check(&site, "released command line").await;
    site.works("leaseward policy set concurrent_starts=5; leaseward server move web --to m2");
    site.until("leaseward service ls | grep '^queue .* active .* m2'").await;
    data.finish(&site).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_raft_nothing_restarts() {
    upgrade_site("", &["n1", "n2", "n3"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_postgres_nothing_restarts() {
    let Some(postgres) = Postgres::new().await else { return };
    upgrade_site(&format!("--pg {}", postgres.url()), &["n1", "n2"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_peer_is_refused_until_the_cluster_has_gone_through_the_previous_release() {
    let Some((older, previous)) = released(1).zip(released(0)) else { return };
    let mut site = Site::new();
    site.set_binary(&older);
    site.init("").await;
    for node in ["n2", "n3"] {
        site.join(node, "voter").await;
    }
    site.until_three_vote("n1").await;
    let log = "cat n3/VERSION n3/identity n3/wal/*.log | cksum";
    site.stop("n3");
    let before = site.works(log);

    site.set_binary(&binary());
    site.fails("timeout 60 leaseward agent --config n3.toml", "LW0618");
    assert_eq!(site.works(log), before);
    site.set_binary(&older);
    site.start("n3");
    site.until_three_vote("n1").await;

    // The operator does not finish the first upgrade, so the first node of this release does.
    let restart = async |site: &mut Site, node: &str| {
        site.stop(node);
        site.start(node);
        site.until("leaseward wait cluster=healthy").await;
    };
    site.set_binary(&previous);
    for node in ["n1", "n2", "n3"] {
        restart(&mut site, node).await;
    }
    site.set_binary(&binary());
    for node in ["n1", "n2", "n3"] {
        restart(&mut site, node).await;
        site.until(&format!("leaseward status -o json | grep 'feature level {PREVIOUS_LEVEL} of'")).await;
    }
    site.works("leaseward node upgrade --finish");
}
