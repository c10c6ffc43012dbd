//! Setting up a cluster on PostgreSQL with `init` and `join`, settings files or the library, and reading its status.

use std::fs;
use std::net::SocketAddr;

use leaseward::{Cluster, Database};
use leaseward_tests::postgres::{PASSWORD, Postgres};
use leaseward_tests::site::Site;
use leaseward_tests::{Lab, Plan, eventually, free_port};

/// Returns a machine's flags, with the default TTL.
fn flags(site: &mut Site, name: &str) -> String {
    site.flags(name).replace(&format!("--lease-ttl {}", site.lease_ttl), "")
}

#[track_caller]
fn refused(site: &Site, line: &str, text: &str) {
    let output = site.run(line).expect_err(line).split_off(line.len());
    assert!(output.contains(text) && !output.contains(PASSWORD), "expected {text}: {line}{output}");
}

async fn until_status(site: &Site, node: &str, pattern: &str) {
    let status = format!("leaseward status --addr unix:{node}/agent.sock 2>&1 | tee log/status");
    site.until(&format!("{status} | grep '{pattern}'")).await;
}

#[tokio::test]
async fn init_and_join_build_a_pair_whose_lost_node_is_replaced() {
    let Some(postgres) = Postgres::new().await else { return };
    let (mut site, url) = (Site::new(), postgres.url());
    let [n1, n2, m1, other] = ["n1", "n2", "m1", "other"].map(|name| flags(&mut site, name));
    let line = site.works(&format!("LEASEWARD_PG={url} leaseward init {n1} 2>log/init >log/line; cat log/line"));
    site.start("n1");
    site.until("leaseward machine get n1").await;

    let (bare, join) = (line.split(" --pg").next().unwrap(), format!("PGPASSWORD={PASSWORD} {line} {n2}"));
    refused(&site, &format!("{bare} {n2}"), "LW0643");
    refused(&site, &format!("{line} {n2}"), "--pg-password-file");
    refused(&site, &format!("{join} --pg-schema other"), "holds no cluster");
    refused(&site, &format!("leaseward init {other} --pg {url}"), "already holds a cluster");
    site.works(&format!(
        "PGAPPNAME=x HOME=$PWD/elsewhere leaseward init {other} --pg {url} --pg-schema other | grep 'schema other'"
    ));
    site.works("grep application_name=x other.pg-url");
    refused(&site, &format!("{join} --pg-schema other"), "holds another cluster");
    assert_eq!(site.works("find . -name 'n2*'"), "");
    site.works(&format!("{join} 2>log/join; {join}; leaseward init {n1} --pg {url}; ! grep three log/join"));
    site.start("n2");
    let token = "$(leaseward token create m1 --join --role member)";
    site.works(&format!("leaseward join {} {m1} --token {token}", site.peer("n1")));
    site.start("m1");
    site.until("leaseward machine get m1; leaseward cert ls | grep '^n2 .* valid'").await;
    until_status(&site, "n2", "all 2 voters up, n. leads, 1 may fail").await;
    let survived: u64 = site.works("leaseward status -o field=.leasing.survived_outage_ms").parse().unwrap();
    assert!((15_000..21_500).contains(&survived), "{survived}");
    // On a loaded machine, the leader can stall, or miss a node that has joined and is still starting.
    site.works("! grep -E 'WARN|ERROR' log/n1 log/n2 log/m1 | grep -vE 'node is unreachable|leader stalled'");
    site.works("leaseward doctor --config n1.toml | tee log/doctor | grep 'servers here survive'");

    site.works("PGOPTIONS=x leaseward doctor --config n1.toml | grep 'ignores PGOPTIONS'");
    refused(&site, "PGSSLMODE=require leaseward doctor --config n1.toml", "LW0641");

    site.kill("n1");
    site.until("leaseward token create n1 --join --replace >swap 2>log/token").await;
    // Until now, the context needed the CA certificate in that directory.
    site.works("grep -e --pg log/token; rm -r n1");
    site.works(&format!("leaseward join {} {n1} --token-file swap", site.peer("n2")));
    site.start("n1");
    site.until("leaseward node ls >nodes; ! grep '^n1  *1 ' nodes").await;
    until_status(&site, "n1", "all 2 voters up").await;
    assert_eq!(
        site.works(&format!("grep -rlsD skip {PASSWORD} . | sort | xargs stat -c '%n %a' | xargs")),
        "./n1.pg-url 600 ./n2.pg-password 600 ./other.pg-url 600"
    );
}

#[tokio::test]
async fn a_raft_cluster_refuses_a_database() {
    let mut site = Site::new();
    let (line, n2) = (site.init("").await, site.flags("n2"));
    let url = format!("host={} user=app", site.path("none").display());
    refused(&site, &format!("{line} {n2} --pg '{url}'"), "LW0643");
    site.works(&format!("{line} {n2}"));
    refused(&site, &format!("leaseward init --config n1.toml --pg '{url}'"), "LW0643");
    site.kill("n1");
    site.works(&format!("echo '[leasing]\nbackend = \"postgres\"\nurl = {url:?}' >>n1.toml"));
    refused(&site, "leaseward agent --config n1.toml", "LW0643");
}

#[tokio::test]
async fn a_pair_from_one_template_reports_a_node_without_the_database() {
    let Some(postgres) = Postgres::new().await else { return };
    let mut site = Site::new();
    let [api, _] = ["n1", "n2"].map(|name| site.renumber(name));
    for name in ["n1", "n2"] {
        site.configure(name, &["n1", "n2"], &format!("bootstrap_expect = 2\n{}", postgres.leasing()));
        site.start(name);
    }
    site.until(&format!("leaseward status --addr {api} | grep 'all 2 voters up'")).await;
    site.kill("n2");
    site.works("sed -i s/@/x@/ n2.toml");
    site.start("n2");
    site.until(&format!("leaseward status --addr {api} | grep '◐.*node n2 cannot use the database.*LW0641'")).await;
    refused(&site, "leaseward doctor --config n2.toml", "LW0641");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_errors_and_metrics_name_the_database_problem() {
    let Some(mut postgres) = Postgres::new().await else { return };
    let lab = Lab::start(Plan { voters: 1, leasing: Some(postgres.leasing()), ..Plan::default() }).await;
    let reports = async |code: &str, metric: &str| {
        eventually(code, async || lab.status().await.is_some_and(|it| it["leasing"]["problem"]["code"] == code)).await;
        let (exit, status, _) = lab.run(&["status"]);
        assert!(exit == Some(6) && status.lines().next().unwrap().contains(code), "{status}");
        let (_, _, error) = lab.run(&["api", "GET", "/readyz"]);
        assert!(error.contains(&format!("explain {code}")) && !error.contains("voters"), "{error}");
        let http = reqwest::Client::builder().no_proxy().build().unwrap();
        let metrics = http.get(format!("http://{}/metrics", lab.api(0))).send().await.unwrap().text().await.unwrap();
        assert!(metrics.contains(metric), "{metrics}");
        let (_, doctor, _) = lab.run(&["doctor", "--config", lab.voter_settings(0).to_str().unwrap()]);
        assert!(doctor.contains(code), "{doctor}");
        let all = [status, error, doctor].concat();
        assert!(!all.contains(PASSWORD), "{all}");
    };
    postgres.stop();
    reports("LW0640", "leaseward_database_up 0").await;
    postgres.start().await;
    postgres.sql("DELETE FROM leaseward.head").await;
    reports("LW0642", "leaseward_database_needs_recovery 1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_node_of_an_embedded_pair_runs_alone() {
    let Some(postgres) = Postgres::new().await else { return };
    let (dir, database) = (tempfile::tempdir().unwrap(), Database::new(&postgres.url()).unwrap());
    let addresses = [(); 2].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port())));
    let raft = |i: usize| Cluster::builder().data_dir(dir.path().join(i.to_string())).listen(addresses[i]);
    let node = |i| raft(i).bootstrap(addresses.map(|address| address.to_string())).database(database.clone());
    let last_token = async |cluster: Cluster| {
        let token = cluster.lease("job").unwrap().acquire().await.unwrap().token();
        cluster.shutdown().await;
        token
    };
    assert!(!format!("{:?}", node(0)).contains(PASSWORD));
    let (first, second) = tokio::try_join!(node(0).start(), node(1).start()).unwrap();
    let mut tokens = vec![last_token(first).await, last_token(second).await];
    for i in [0, 1] {
        tokens.push(last_token(node(i).start().await.unwrap()).await);
    }
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    assert_eq!(raft(0).start().await.err().unwrap().code(), "LW0643");

    let secure = raft(0).data_dir(dir.path().join("secure")).node("n1").init_tls();
    last_token(secure.database(database.clone().schema("secure").unwrap()).start().await.unwrap()).await;
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn a_failed_init_leaves_nothing_and_an_interrupted_one_is_repeated() {
        let Some(postgres) = Postgres::new().await else { return };
        let (mut site, url) = (Site::new(), postgres.url());
        let (init, public) = (format!("leaseward init {}", site.flags("n1")), Database::new(&url).unwrap());
        postgres.sql("ALTER DATABASE postgres OWNER TO postgres").await;
        for (more, text) in [
            (url.clone(), "goes after --pg"),
            (format!("--pg {url} --dry-run"), "--dry-run"),
            (format!("--pg x{url}"), "invalid database URL"),
            (format!("--pg {url}x"), "does not exist"),
            (format!("--pg {}", url.replace('@', "x@")), "LW0641"),
            (format!("--pg '{url}?sslrootcert=ca.pem'"), "absolute path"),
            (format!("--pg {public} --pg-password-file {PASSWORD}"), "regular file"),
            (format!("--pg {url}"), "leasing ddl"),
        ] {
            refused(&site, &format!("{init} {more}"), text);
            assert_eq!(site.works("ls -A"), "log", "{more}");
        }
        refused(&site, &format!("PGPASSFILE=$PWD/pgpass {init} --pg {public}"), "passfile=");
        refused(&site, &format!("PGSSLMODE=require {init} --pg {url}"), "does not support TLS");
        refused(&site, &format!("PGSSLCRL=/crl {init} --pg {url}"), "PGSSLCRL");
        assert!(!site.works(&format!("LEASEWARD_PG={url} leaseward init --help")).contains(PASSWORD));

        let grant = |rights| format!("GRANT {rights} ON ALL TABLES IN SCHEMA leaseward TO app");
        postgres
            .sql(&format!("{} GRANT USAGE ON SCHEMA leaseward TO app; {}", public.ddl(), grant("SELECT, UPDATE")))
            .await;
        fs::write(site.path("password"), PASSWORD).unwrap();
        let pg = format!("--pg {public} --pg-password-file password");
        refused(&site, &format!("{init} {pg}"), "permission denied");
        postgres.sql(&grant("INSERT, DELETE")).await;
        // This run fills the tables, and then cannot save the admin token.
        refused(&site, &format!("ln -s missing .config; {init} {pg}"), "admin.token");
        refused(&site, &format!("rm .config; {init}"), "LW0643");
        site.lease_ttl = "5s";
        site.init(&pg).await;
        until_status(&site, "n1", "any database outage can stop the servers of machine n1").await;
        site.works("chmod 644 password; leaseward agent --check --config n1.toml 2>&1 | grep 'every user can read'");
        refused(&site, "rm password; leaseward agent --check --config n1.toml", "leasing.password_file");
        site.kill("n1");
        refused(
            &site,
            "sed -i -E '/^(backend|url_file|password_file)/d' n1.toml; leaseward agent --config n1.toml",
            "LW0643",
        );
    }
}
