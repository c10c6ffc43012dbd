//! Rolling upgrades from the baseline releases. `cargo xtask test` builds the newest, and `cargo xtask upgrade` all.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use leaseward::Cluster;
use leaseward_test_support::left_out;
use leaseward_tests::postgres::Postgres;
use leaseward_tests::site::Site;
use leaseward_tests::{Lab, Plan, WAIT_MAX, binary, local};
use serde_json::Value;

use super::{etcd_call, field, output};

/// Returns the binary that `cargo xtask` has built for a release, in the directory `LEASEWARD_RELEASES`.
fn released(release: &str) -> Option<PathBuf> {
    let commit = include_str!("../../compat/BASELINES").lines().find(|commit| commit.starts_with(release));
    let name = format!("leaseward-debug-{}", commit.expect("a baseline"));
    let binary = std::env::var_os("LEASEWARD_RELEASES").map(|dir| PathBuf::from(dir).join(name));
    let binary = binary.filter(|binary| binary.is_file());
    if binary.is_none() {
        left_out!("it needs the binary of {release}: cargo xtask upgrade");
    }
    binary
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_6acb461_no_server_restarts() {
    let Some(released) = released("6acb461") else { return };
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

/// What 07c39ee1 added: replicas, a receiver that keeps a backlog, and a template that reads a key.
const LATER_WORKLOAD: &str = r#"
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

/// Runs [`LATER_WORKLOAD`] and an etcd lease through an upgrade.
struct LaterWorkload {
    etcd: SocketAddr,
    /// The primary's server and token.
    primary: (String, String),
    /// The number of notifications that the failed runs have caused.
    failed_runs: usize,
    /// Whether the cluster announces problems, as it does from feature level 28 on.
    has_problems: bool,
    is_announced: bool,
}

impl LaterWorkload {
    async fn start(site: &mut Site, release: &str) -> Self {
        let etcd = local();
        site.works(&format!("printf '[etcd]\\nlisten = \"{etcd}\"\\n' >>n1.toml"));
        site.stop("n1");
        site.start("n1");
        site.until("leaseward wait cluster=healthy").await;
        site.works(LATER_WORKLOAD);
        site.works(&etcd_call(etcd, "etcd.token", "lease/grant", r#"{"ID": 7, "TTL": 60}"#));
        site.works(&etcd_call(etcd, "etcd.token", "kv/put", r#"{"key": "aGVsZA==", "value": "eWVz", "lease": 7}"#));
        let has_problems = release != "07c39ee1";
        Self { etcd, primary: Self::primary(site), failed_runs: 0, has_problems, is_announced: false }
    }

    fn primary(site: &Site) -> (String, String) {
        ["server", "token"].map(|key| site.works(&format!("leaseward service get primary -o field=.{key}"))).into()
    }

    async fn check(&mut self, site: &Site, step: &str) {
        let renew = etcd_call(self.etcd, "etcd.token", "lease/keepalive", r#"{"ID": 7}"#);
        site.until(&format!("{renew} | grep '\"TTL\":\"60\"'")).await;
        assert_eq!(site.works("leaseward kv get held"), "yes", "{step}");

        site.works(&format!("leaseward kv put app/step '{step}'"));
        for member in ["m1", "m2"] {
            site.until(&format!("grep -x '{step} {}' {member}/agent/config/inputs/step", self.primary.0)).await;
        }
        assert_eq!(Self::primary(site), self.primary, "{step}");

        site.fails("leaseward timer run fails", "LW0390");
        // With problems, all further failures belong to one, which is announced once.
        self.failed_runs += usize::from(!self.is_announced);
        self.is_announced |= self.has_problems || step == "finish";
    }

    /// Checks that the backlog has kept the notifications of both releases, in order.
    async fn finish(self, site: &Site) {
        site.works("touch open");
        site.until(&format!("uniq delivered >&2; test \"$(uniq delivered)\" = \"$(seq {})\"", self.failed_runs)).await;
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

/// Upgrades a TLS cluster from c21254e2 or a later release. `database` holds the flags for PostgreSQL, if any.
async fn upgrade_site(release: &str, database: &str, nodes: &[&str]) {
    let Some(released) = released(release) else { return };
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
    let mut later = if release == "c21254e2" { None } else { Some(LaterWorkload::start(&mut site, release).await) };
    site.works(WORKLOAD);
    let program = site.program("program", "holder:job").await;
    let lease = program.lease("job").expect("a name").ttl(WAIT_MAX / 4).acquire().await.expect("granted");
    let instances = "leaseward server get web -o field=.pid; leaseward service get queue -o field=.token";
    let before = site.works(instances);
    let mut check = async |site: &Site, step: &str| {
        let rendered = site.works(&format!(
            "echo '{step} {{{{ labels.zone }}}}' >tree/step.tmpl
            (leaseward config publish app --from tree; leaseward timer run on-m1; leaseward timer run on-m2
            leaseward lease renew $(cat session) --token-file curl.token) >&2
            cat m?/agent/config/app/step"
        ));
        assert_eq!(rendered, format!("{step} east\n{step} east"));
        assert_eq!((site.works(instances), lease.check()), (before.clone(), Ok(())), "{step}");
        if let Some(later) = &mut later {
            later.check(site, step).await;
        }
    };
    check(&site, "released").await;

    // One member goes first and the other last, so that each release works with voters of the other.
    site.set_binary(&binary());
    for name in [&["m1"], nodes, &["finish", "m2"]].concat() {
        if name == "finish" {
            site.works("leaseward node upgrade --finish");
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
    if let Some(later) = later {
        later.finish(&site).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_c21254e2_on_raft_nothing_restarts() {
    upgrade_site("c21254e2", "", &["n1", "n2", "n3"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_c21254e2_on_postgres_nothing_restarts() {
    let Some(postgres) = Postgres::new().await else { return };
    upgrade_site("c21254e2", &format!("--pg {}", postgres.url()), &["n1", "n2"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_07c39ee1_on_raft_nothing_restarts() {
    upgrade_site("07c39ee1", "", &["n1", "n2", "n3"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_07c39ee1_on_postgres_nothing_restarts() {
    let Some(postgres) = Postgres::new().await else { return };
    upgrade_site("07c39ee1", &format!("--pg {}", postgres.url()), &["n1", "n2"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_9a650033_on_raft_nothing_restarts() {
    upgrade_site("9a650033", "", &["n1", "n2", "n3"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_9a650033_on_postgres_nothing_restarts() {
    let Some(postgres) = Postgres::new().await else { return };
    upgrade_site("9a650033", &format!("--pg {}", postgres.url()), &["n1", "n2"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_14e99d1f_on_raft_nothing_restarts() {
    upgrade_site("14e99d1f", "", &["n1", "n2", "n3"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_14e99d1f_on_postgres_nothing_restarts() {
    let Some(postgres) = Postgres::new().await else { return };
    upgrade_site("14e99d1f", &format!("--pg {}", postgres.url()), &["n1", "n2"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_3936adf4_on_raft_nothing_restarts() {
    upgrade_site("3936adf4", "", &["n1", "n2", "n3"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_3936adf4_on_postgres_nothing_restarts() {
    let Some(postgres) = Postgres::new().await else { return };
    upgrade_site("3936adf4", &format!("--pg {}", postgres.url()), &["n1", "n2"]).await;
}
