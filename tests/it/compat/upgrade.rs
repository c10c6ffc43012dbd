//! Rolling upgrades from the baseline releases. `cargo xtask upgrade` builds those, and runs each test with its binary.

use std::fs;
use std::path::PathBuf;

use leaseward::Cluster;
use leaseward_test_support::left_out;
use leaseward_tests::postgres::Postgres;
use leaseward_tests::site::Site;
use leaseward_tests::{Lab, PATIENCE, Plan, binary};
use serde_json::Value;

use super::{field, output};

fn released() -> Option<PathBuf> {
    let binary = std::env::var_os("LEASEWARD_BASELINE_BIN").map(PathBuf::from);
    if binary.is_none() {
        left_out!("it needs the baseline's binary: cargo xtask upgrade");
    }
    binary
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_6acb461_no_server_restarts() {
    let Some(released) = released() else { return };
    let mut lab = Lab::start(Plan { machines: 2, binary: Some(released.clone()), ..Plan::default() }).await;
    let tree = lab.dir().join("tree");
    fs::create_dir(&tree).expect("created");
    let spec = tree.join("web.toml");
    fs::write(&spec, "command = ['/bin/sleep', '600']\ncandidates = ['m1', 'm2']").expect("written");
    output(lab.command(&["server", "apply", "-f"]).arg(spec));
    let lease = Cluster::with_client(lab.client())
        .lease("job")
        .expect("a name")
        .ttl(PATIENCE / 6)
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
    let mut standing = lease.standing();
    let renewals = standing.borrow().renewals;
    tokio::time::timeout(PATIENCE, standing.wait_for(|now| now.renewals > renewals + 4))
        .await
        .expect("in time")
        .expect("renewed");
    lab.set_binary(released);
    check(&lab, "released command line");
    let status: Value = lab.status().await.expect("a status");
    assert!(status["health"] == "ok" && status["warnings"].to_string().contains("voters_min=3"), "{status}");

    lab.set_binary(binary());
    crate::tls::migration::migrate(&lab, lease).await;
    lab.works(&["server", "move", "web", "--to", "m2"]);
}

/// A server with a service, a timer, and a template that uses a label override.
const WORKLOAD: &str = r#"
    for machine in m1 m2; do leaseward machine label $machine zone=east; done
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

async fn from_c21254e2(released: PathBuf, database: &str, nodes: &[&str]) {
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
    let all_vote = format!("leaseward status | grep 'all {} voters up'", nodes.len());
    site.until(&all_vote).await;
    site.works(WORKLOAD);
    let program = site.program("program", "holder:job").await;
    let lease = program.lease("job").expect("a name").ttl(PATIENCE / 4).acquire().await.expect("granted");
    let instances = "leaseward server get web -o field=.pid; leaseward service get queue -o field=.token";
    let before = site.works(instances);
    let check = |site: &Site, step: &str| {
        let rendered = site.works(&format!(
            "echo '{step} {{{{ labels.zone }}}}' >tree/step.tmpl
            (leaseward config publish app --from tree; leaseward timer run on-m1; leaseward timer run on-m2
            leaseward lease renew $(cat session) --token-file curl.token) >&2
            cat m?/agent/config/app/step"
        ));
        assert_eq!(rendered, format!("{step} east\n{step} east"));
        assert_eq!((site.works(instances), lease.check()), (before.clone(), Ok(())), "{step}");
    };
    check(&site, "released");

    // One member goes first and the other last, so that each release works with voters of the other.
    site.set_binary(&binary());
    for name in [&["m1"], nodes, &["finish", "m2"]].concat() {
        if name == "finish" {
            site.works("leaseward node upgrade --finish");
        } else {
            site.stop(name);
            site.start(name);
            site.until(&all_vote).await;
        }
        check(&site, name);
    }
    site.set_binary(&released);
    check(&site, "released command line");
    site.works("leaseward policy set concurrent_starts=5; leaseward server move web --to m2");
    site.until("leaseward service ls | grep '^queue .* active .* m2'").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_c21254e2_on_raft_nothing_restarts() {
    let Some(released) = released() else { return };
    from_c21254e2(released, "", &["n1", "n2", "n3"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_c21254e2_on_postgres_nothing_restarts() {
    let Some(released) = released() else { return };
    let Some(postgres) = Postgres::new().await else { return };
    from_c21254e2(released, &format!("--pg {}", postgres.url()), &["n1", "n2"]).await;
}
