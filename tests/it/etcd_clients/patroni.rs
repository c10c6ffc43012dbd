//! Moves a running Patroni cluster from etcd to three voters, then kills Raft leaders and the primary's machine.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use leaseward_tests::etcd::Etcd;
use leaseward_tests::site::Site;
use leaseward_tests::{WAIT_MAX, eventually, free_port, is_root, is_slow_run, signal};
use rustix::process::Signal;
use tokio::time::{Instant, sleep};
use tokio_postgres::{NoTls, SimpleQueryMessage};

use super::guide::{Guide, VOTERS};
use super::{has_etcdctl, installed, shell};

/// The shortest that Patroni accepts.
const TTL: Duration = Duration::from_secs(20);

const NOBODY: u32 = 65_534;

/// Patroni and its PostgreSQL. Under root they run as `nobody`.
struct Database {
    name: &'static str,
    dir: tempfile::TempDir,
    log: PathBuf,
    port: u16,
    api_port: u16,
    patroni: Option<Child>,
}

impl Database {
    fn new(site: &Site, name: &'static str) -> Self {
        let dir = tempfile::Builder::new().prefix("lwpg").tempdir().expect("a directory");
        fs::copy(site.path("ca.pem"), dir.path().join("ca.pem")).expect("copied");
        let log = site.path(&format!("log/{name}"));
        Self { name, dir, log, port: free_port(), api_port: free_port(), patroni: None }
    }

    fn start(&mut self, etcd_section: &str) {
        let Self { name, port, api_port, .. } = *self;
        let (dir, ttl) = (self.dir.path().display(), TTL.as_secs());
        let settings = format!(
            "{etcd_section}
scope: shop
name: {name}
restapi: {{listen: '127.0.0.1:{api_port}', connect_address: '127.0.0.1:{api_port}'}}
watchdog: {{mode: 'off'}}
bootstrap:
  dcs: {{ttl: {ttl}, loop_wait: 1, retry_timeout: 9}}
  initdb: [no-sync, no-locale]
postgresql:
  listen: 127.0.0.1:{port}
  connect_address: 127.0.0.1:{port}
  data_dir: {dir}/data
  use_unix_socket: true
  basebackup: [no-sync, checkpoint: fast]
  authentication: {{superuser: {{username: postgres}}, replication: {{username: copier, password: example}}}}
  pg_hba: [local all all trust, host replication copier 127.0.0.1/32 md5]
  parameters: {{unix_socket_directories: {dir}, shared_buffers: 16MB, dynamic_shared_memory_type: mmap, fsync: 'off'}}
"
        );
        fs::write(self.dir.path().join("config.yml"), settings).expect("written");
        let mut command = shell("PATH=$(ls -dv /usr/lib/postgresql/*/bin | tail -1):$PATH exec patroni config.yml");
        if is_root() {
            for file in ["", "ca.pem", "config.yml"] {
                std::os::unix::fs::chown(self.dir.path().join(file), Some(NOBODY), Some(NOBODY)).expect("root may");
            }
            command.uid(NOBODY).gid(NOBODY);
        }
        let log = File::options().create(true).append(true).open(&self.log).expect("a log");
        command.current_dir(&self.dir).env("HOME", self.dir.path());
        self.patroni = Some(command.stdout(log.try_clone().expect("a log")).stderr(log).spawn().expect("it starts"));
    }

    fn end_patroni(&mut self, stop_signal: Signal) {
        if let Some(mut patroni) = self.patroni.take() {
            signal(patroni.id(), stop_signal);
            patroni.wait().ok();
        }
    }

    /// Ends both programs without a checkpoint or a message to the cluster.
    fn crash(&mut self) {
        self.end_patroni(Signal::KILL);
        let file = fs::read_to_string(self.dir.path().join("data/postmaster.pid")).unwrap_or_default();
        if let Some(pid) = file.lines().next().and_then(|pid| pid.parse().ok()) {
            signal(pid, Signal::QUIT);
        }
    }

    /// Returns the first value that the statements produce, or `None` if they fail.
    async fn sql(&self, sql: &str) -> Option<String> {
        let mut config = tokio_postgres::Config::new();
        let (client, connection) =
            config.host_path(&self.dir).port(self.port).user("postgres").connect(NoTls).await.ok()?;
        tokio::spawn(connection);
        client.simple_query(sql).await.ok()?.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        })
    }

    async fn until(&self, sql: &str, expected: &str) {
        let deadline = Instant::now() + WAIT_MAX + TTL;
        while self.sql(sql).await.as_deref() != Some(expected) {
            assert!(Instant::now() < deadline, "{}: {sql} never returned {expected}", self.name);
            sleep(Duration::from_millis(200)).await;
        }
    }

    fn logged(&self, text: &str) -> usize {
        fs::read_to_string(&self.log).expect("the log").matches(text).count()
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        self.crash();
    }
}

/// Waits until each Patroni has begun and completed a cycle in which it found nothing to change.
async fn settle(databases: &[&Database]) {
    let cycles = |database: &Database| database.logged("no action. I am");
    let before: Vec<_> = databases.iter().map(|database| cycles(database)).collect();
    for (database, before) in databases.iter().zip(before) {
        eventually(&format!("{} settles", database.name), async || cycles(database) >= before + 2).await;
    }
}

async fn make_leader(site: &Site, voter: &str) {
    let is_leader = format!("leaseward node ls | grep '^{voter} .* leader '");
    site.until(&format!("{is_leader} || leaseward node transfer-leader --to {voter}; {is_leader}")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patroni_moves_from_etcd_and_fails_over_only_when_the_primary_is_lost() {
    leaseward_test_support::only_in_slow_suite!();
    let probe = "command -v patroni; python3 -c 'import etcd'; command -v etcd; ls /usr/lib/postgresql/*/bin/initdb";
    if !has_etcdctl() || !installed("patroni, python3-etcd, etcd-server and postgresql", probe) {
        return;
    }
    let mut guide = Guide::turn_on_the_api().await;
    let etcd = Etcd::start(1).await;
    let [mut primary, mut replica] = ["db1", "db2"].map(|name| Database::new(&guide.site, name));
    let on_etcd = format!("etcd3: {{host: '{}'}}", etcd.address(0));
    primary.start(&on_etcd);
    settle(&[&primary]).await;
    replica.start(&on_etcd);
    settle(&[&replica]).await;
    let started = primary.sql("CREATE TABLE orders (item text); SELECT pg_postmaster_start_time()").await;

    guide.substitute("10.0.0.21:2379", &etcd.address(0).to_string());
    guide.substitute("/etc/patroni", &primary.dir.path().display().to_string());
    guide.follow("token create patroni");
    guide.follow("pause --wait");
    primary.end_patroni(Signal::TERM);
    replica.end_patroni(Signal::TERM);
    guide.site.until(&guide.script("kv import")).await;
    drop(etcd);
    let on_leaseward = guide.block("etcd3:").replace("SECRET", &guide.site.works("cat patroni.token"));
    for database in [&mut primary, &mut replica] {
        fs::write(&database.log, "").expect("emptied");
        database.start(&on_leaseward);
    }
    settle(&[&primary, &replica]).await;
    guide.follow("resume --wait");
    // Patroni hides a broken watch by reading all keys again.
    for text in ["watchprefix failed", "Watch request canceled"] {
        assert_eq!(primary.logged(text) + replica.logged(text), 0, "{text}");
    }

    // Each voter dies as the leader, so Patroni also loses the one that it uses.
    let read_lock = format!("{}; etcdctl get /service/shop/leader -w json | jq -e .kvs", guide.login("patroni"));
    let site = &mut guide.site;
    let lock = site.works(&read_lock);
    for voter in VOTERS {
        make_leader(site, voter).await;
        site.kill(voter);
        let killed = Instant::now();
        settle(&[&primary, &replica]).await;
        while is_slow_run() && killed.elapsed() < TTL {
            settle(&[&primary, &replica]).await;
        }
        primary.sql("INSERT INTO orders VALUES ('kettle') RETURNING item").await.expect("the primary takes writes");
        site.start(voter);
        site.until_three_vote(voter).await;
    }
    assert_eq!(site.works(&read_lock), lock, "the leader key changed");
    assert_eq!(primary.sql("SELECT pg_postmaster_start_time()").await, started, "the primary restarted");
    replica.until("SELECT count(*) FROM orders WHERE pg_is_in_recovery()", "3").await;

    // The primary's machine also has the Raft leader.
    make_leader(site, "n1").await;
    let before_last_renewal = Instant::now();
    settle(&[&primary]).await;
    primary.crash();
    site.kill("n1");
    let killed = Instant::now();
    replica.until("SELECT pg_is_in_recovery()", "f").await;
    println!("Patroni promoted the replica after {:.1?}, with a TTL of {TTL:?}", killed.elapsed());
    assert!(before_last_renewal.elapsed() >= TTL, "the primary's lease ended early");
    replica.until("INSERT INTO orders VALUES ('lamp'); SELECT count(*) FROM orders", "4").await;
}
