//! The examples and samples of a release, as tests/compat/record-samples copied them. Do not edit them.

mod agent;
mod config;
mod config_watch;
mod lease;
mod service;
mod singleton;
mod timer;

// README.md, line 52
fn sample_1() {
/// Run this in three instances, with the indexes 0, 1 and 2.
async fn run(index: usize) -> Result<(), leaseward::BoxError> {
    let peers = ["127.0.0.1:7501", "127.0.0.1:7502", "127.0.0.1:7503"];
    let node = leaseward::Cluster::builder().data_dir(format!("data/{index}")).listen(peers[index].parse()?);
    let cluster = node.bootstrap(peers).start().await?;
    let lease = cluster.lease("scheduler")?.acquire().await?;
    lease.hold(schedule_jobs(lease.token())).await?; // Cancelled if the lease is lost.
    cluster.shutdown().await;
    Ok(())
}

async fn schedule_jobs(token: leaseward::FencingToken) {
    println!("this instance schedules the jobs, with the fencing token {token}");
}
}

// crates/leaseward-core/src/cluster.rs, line 75
fn sample_2() {
async fn program() -> Result<(), Box<dyn std::error::Error>> {
let token = std::fs::read_to_string("/etc/myapp/leaseward.token")?;
let cluster = leaseward::Cluster::connect_tls("10.0.0.11:7421", "/etc/myapp/ca.pem", &token).await?;
Ok(()) }
}

// crates/leaseward-core/src/cluster.rs, line 146
fn sample_3() {
async fn program(cluster: leaseward::Cluster) -> leaseward::Result<()> {
let nightly = cluster.timer("invoices/nightly").cron("0 3 * * *").time_zone("Asia/Tokyo");
nightly.run(|run| async move {
    println!("{} attempt {} token {}", run.id, run.attempt, run.token);
    Ok(())
})
.await
}
}

// crates/leaseward-core/src/cluster/backups.rs, line 14
fn sample_4() {
let hourly = leaseward::Backups::default().dir("/mnt/backups").every(std::time::Duration::from_secs(3_600));
let node = leaseward::Cluster::builder().backups(hourly);
}

// crates/leaseward-core/src/cluster/builder.rs, line 134
fn sample_5() {
#[tokio::main] async fn main() -> Result<(), leaseward::BoxError> {
use leaseward::{Cluster, Database};

let database = Database::new("postgres://app@db.example.com/app")?.password_file("/etc/app/password");
let node = Cluster::builder().data_dir("/var/lib/app").listen("10.0.0.11:7421".parse()?).plain();
let cluster = node.database(database).bootstrap(["10.0.0.11:7421", "10.0.0.12:7421"]).start().await?;
Ok(()) }
}

// crates/leaseward-core/src/cluster/builder.rs, line 193
fn sample_6() {
#[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
let temporary = tempfile::tempdir()?;
let (dir, address) = (temporary.path(), "127.0.0.1:0".parse()?);
use leaseward::{Cluster, Role};

let node = |name| Cluster::builder().node(name).data_dir(dir.join(name)).listen(address);
let first = node("n1").init_tls().start().await?;
let peer = first.nodes().await?.remove(0).address;

let invitation = first.create_join_token("n2").await?;
let second = node("n2").peers([&peer]).join_token(invitation).start().await?;

let token = first.create_access_token("worker", [Role::Holder("jobs/".into())]).await?;
let remote = Cluster::connect_tls(&peer, dir.join("n1/tls/ca.pem"), &token).await?;
for cluster in [remote, second, first] { cluster.shutdown().await; }
Ok(()) }
}

// crates/leaseward-core/src/cluster/config.rs, line 35
fn sample_7() {
#[derive(Debug, serde::Deserialize)] struct Limits { max: u32 }
fn apply(_: &Limits) -> Result<(), String> { Ok(()) }
async fn program() -> leaseward::Result<()> {
let cluster = leaseward::Cluster::connect("127.0.0.1:7421,127.0.0.1:7423,127.0.0.1:7425").await?;
let mut limits = cluster.config::<Limits>("app", "limits.toml").await?;
let mut new = limits.current().clone();
loop {
    let reported = match apply(&new.value) {
        Ok(()) => limits.applied(new.version).await,         // green in the sync monitor
        Err(why) => limits.rejected(new.version, why).await, // red, with this text
    };
    reported.ok(); // during an outage, the report is retried in the background
    new = limits.changed().await?; // only versions that parse arrive here
}
}
}

// crates/leaseward-core/src/host.rs, line 6
fn sample_8() {
use std::process::ExitCode;

fn main() -> Result<ExitCode, leaseward::BoxError> {
    if let Some(code) = leaseward::host::run_helper() {
        return Ok(code);
    }
    tokio::runtime::Runtime::new()?.block_on(async {
        let cluster = leaseward::Cluster::connect_member("10.0.0.11:7421", "/var/lib/myapp/tls").await?;
        let agent = cluster.agent(leaseward::host::agent_config("m1", "/var/lib/myapp/agent")?).await?;
        tokio::signal::ctrl_c().await?;
        agent.stop().await?;
        Ok(ExitCode::SUCCESS)
    })
}
}

// crates/leaseward-core/src/host.rs, line 144
fn sample_9() {
async fn program(node: leaseward::Builder) -> leaseward::Result<()> {
let agent = node.agent(leaseward::host::agent_config("m1", "/var/lib/myapp/agent")?).await?;
let cluster = node.start().await?;
Ok(()) }
}

// crates/leaseward-core/src/kv.rs, line 58
fn sample_10() {
async fn program(cluster: leaseward::Cluster) -> leaseward::Result<()> {
let kv = cluster.kv();
let revision = kv.put("/app/mode", "blue").await?;
if kv.compare_and_swap("/app/mode", revision, "green").await?.is_none() {
    println!("another client wrote first");
}
let (keys, mut watch) = kv.watch_prefix("/app/").await?;
println!("{} keys", keys.len());
loop {
    println!("{:?}", watch.changed().await?);
}
}
}

// crates/leaseward-core/src/singleton.rs, line 36
fn sample_11() {
use leaseward::{BoxError, Lease, Singleton};
async fn dispatch(_: leaseward::FencingToken) -> Result<(), BoxError> { Ok(()) }

struct Dispatcher;

impl Singleton for Dispatcher {
    async fn run(&self, term: Lease) -> Result<(), BoxError> {
        loop {
            tokio::select! {
                _ = term.lost() => return Ok(()),
                done = dispatch(term.token()) => done?,
            }
        }
    }
}
}

// crates/leaseward-core/src/testing.rs, line 5
fn sample_12() {
use std::time::Duration;

use leaseward::testing::TestCluster;

#[tokio::main] async fn main() -> leaseward::Result<()> {
let cluster = TestCluster::start(3).await?;
let first = cluster.node(0).lease("job")?.ttl(Duration::from_secs(2)).acquire().await?;

cluster.isolate(0);
let second = cluster.node(1).lease("job")?.acquire().await?;
assert!(first.check().is_err(), "the old holder knows before the new one starts");
assert!(second.token() > first.token());
Ok(()) }
}

// crates/leaseward/src/lib.rs, line 15
fn sample_13() {
use leaseward::{Cluster, FencingToken};

async fn run_batch(token: FencingToken) {
    // Send the token with every write.
    println!("running under token {token}");
}

#[tokio::main]
async fn main() -> leaseward::Result<()> {
    // Peer addresses, not those of the HTTP API.
    let cluster = Cluster::connect("127.0.0.1:7421,127.0.0.1:7423,127.0.0.1:7425").await?;
    let lease = cluster.lease("batch/nightly")?.acquire().await?;
    // Cancels the work and returns an error if the lease is lost.
    lease.hold(run_batch(lease.token())).await?;
    lease.release().await
}
}

// crates/leaseward/src/lib.rs, line 44
fn sample_14() {
#[derive(serde::Deserialize)]
struct Limits {
    max: u32,
}

async fn example(cluster: leaseward::Cluster) -> leaseward::Result<()> {
let mut limits = cluster.config::<Limits>("app", "limits.toml").await?;
println!("max = {}", limits.current().value.max);
loop {
    let new = limits.changed().await?;
    println!("max = {}", new.value.max);
    // Shown by `leaseward config monitor`. Retried in the background during an outage.
    limits.applied(new.version).await.ok();
}
}
}

// crates/leaseward/src/lib.rs, line 67
fn sample_15() {
async fn example() -> leaseward::Result<()> {
let cluster = leaseward::Cluster::builder()
    .node("n1")
    .data_dir("/var/lib/myapp/leaseward")
    .listen(std::net::SocketAddr::from(([127, 0, 0, 1], 7421)))
    .start()
    .await?;
let lease = cluster.lease("scheduler")?.acquire().await?;
lease.release().await?;
cluster.shutdown().await;
Ok(())
}
}

// crates/leaseward/src/lib.rs, line 181
fn sample_16() {
#[tokio::main] async fn main() -> Result<(), leaseward::BoxError> {
let (dir, address) = (tempfile::tempdir()?, "127.0.0.1:0".parse()?);
let cluster = leaseward::Cluster::builder().data_dir(dir.path().join("node")).listen(address).start().await?;
let server = leaseward::http::serve(&cluster, "127.0.0.1:0".parse()?).await?;
println!("the API is at http://{}", server.address());
cluster.shutdown().await;
Ok(()) }
}

// docs/how-to/embed.md, line 29
fn sample_17() {
use leaseward::{BoxError, Cluster, Lease, Singleton};
use tokio::signal::unix::{SignalKind, signal};

const PEERS: [&str; 3] = ["127.0.0.1:7501", "127.0.0.1:7502", "127.0.0.1:7503"];

struct Dispatcher;

impl Singleton for Dispatcher {
    async fn run(&self, term: Lease) -> Result<(), BoxError> {
        println!("active under token {}", term.token());
        term.lost().await; // Select on this beside your work.
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let index: usize = std::env::args().nth(1).ok_or("pass 0, 1 or 2")?.parse()?;
    let cluster = Cluster::builder()
        .node(format!("app-{index}"))
        .data_dir(format!("data/app-{index}"))
        .listen(PEERS[index].parse()?)
        .bootstrap(PEERS)
        .start()
        .await?;
    let _api = leaseward::http::serve(&cluster, format!("127.0.0.1:751{index}").parse()?).await?;
    let dispatcher = cluster.singleton("dispatcher", Dispatcher);

    let mut terminate = signal(SignalKind::terminate())?;
    let result = tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = tokio::signal::ctrl_c() => Ok(()),
        ended = dispatcher.ended() => ended,
        fatal = cluster.stopped() => Err(fatal),
    };
    cluster.shutdown().await;
    Ok(result?)
}
}

// docs/how-to/embed.md, line 107
fn sample_18() {
async fn is_ready(cluster: &leaseward::Cluster) -> bool {
    matches!(tokio::time::timeout(std::time::Duration::from_millis(500), cluster.ready()).await, Ok(Ok(())))
}
}

// docs/how-to/embed.md, line 121
fn sample_19() {
use leaseward::{Builder, Cluster, Result, Role};

async fn first_node(builder: Builder) -> Result<Cluster> {
    builder.init_tls().start().await // Writes tls/ca.pem and tls/admin.token in the data directory.
}

// Call this once, not at every start.
async fn create_tokens(first: &Cluster) -> Result<(String, String)> {
    let join = first.create_join_token("app-1").await?;
    let access = first.create_access_token("worker", [Role::Holder("batch/".into())]).await?;
    Ok((join, access))
}

async fn other_node(builder: Builder, join: &str) -> Result<Cluster> {
    builder.peers(["127.0.0.1:7501"]).join_token(join).start().await
}

async fn remote_client(access: &str) -> Result<Cluster> {
    Cluster::connect_tls("127.0.0.1:7501", "data/app-0/tls/ca.pem", access).await
}
}

// docs/how-to/embed.md, line 149
fn sample_20() {
async fn close_day(cluster: &leaseward::Cluster) -> leaseward::Result<()> {
    let lease = cluster.lease("batch/close-day")?.acquire().await?;
    // Drops the work if the lease is lost. Send the fencing token with every write.
    lease.hold(async { println!("closing under token {}", lease.token()) }).await?;
    lease.release().await
}
}

// docs/how-to/embed.md, line 167
fn sample_21() {
async fn schedule(cluster: &leaseward::Cluster) -> leaseward::Result<leaseward::TimerHandle> {
    let timer = cluster.timer("invoices").cron("0 3 * * *").time_zone("Asia/Tokyo").retries(2);
    timer.spawn(|run| async move {
        // A run can be repeated. Its ID stays the same, and its token grows.
        println!("{} under token {}", run.id, run.token);
        // A synchronous call would hold up the program's other tasks.
        tokio::task::spawn_blocking(|| std::fs::write("invoices.csv", "")).await??;
        Ok(())
    })
    .await
}
}

// docs/how-to/embed.md, line 185
fn sample_22() {
async fn follow_mode(cluster: &leaseward::Cluster) -> leaseward::Result<()> {
    let kv = cluster.kv();
    // Revision 0 creates the key only if it is missing.
    kv.compare_and_swap("/app/mode", 0, "blue").await?;
    let (current, mut watch) = kv.watch("/app/mode").await?;
    println!("{current:?}");
    loop {
        println!("{:?}", watch.changed().await?.value);
    }
}
}

// docs/how-to/embed.md, line 200
fn sample_23() {
async fn follow(cluster: &leaseward::Cluster) -> leaseward::Result<()> {
    cluster.publish("app")?.file("limits.toml", "max = 10").await?; // Or `.directory(path)`.
    let mut files = cluster.sync("app", "etc/app", "data/sync-app")?.start().await?;
    loop {
        println!("etc/app has version {}", files.version());
        files.changed().await?;
    }
}
}

// docs/how-to/embed.md, line 225
fn sample_24() {
async fn serve(cluster: &leaseward::Cluster) -> leaseward::Result<leaseward::http::HttpServer> {
    leaseward::http::serve(cluster, ([127, 0, 0, 1], 7500).into()).await
}
}

// docs/how-to/embed.md, line 238
fn sample_25() {
use std::process::ExitCode;

use leaseward::{BoxError, Cluster, host};

fn main() -> Result<ExitCode, BoxError> {
    if let Some(code) = host::run_helper() {
        return Ok(code);
    }
    tokio::runtime::Runtime::new()?.block_on(async {
        let cluster = Cluster::connect("127.0.0.1:7501").await?; // Or an embedded node; with TLS, `connect_member`.
        let agent = cluster.agent(host::agent_config("m1", "data/agent")?).await?;
        tokio::signal::ctrl_c().await?;
        agent.stop().await?;
        cluster.shutdown().await;
        Ok(ExitCode::SUCCESS)
    })
}
}

// docs/how-to/embed.md, line 261
fn sample_26() {
async fn start(node: leaseward::Builder) -> leaseward::Result<()> {
    let agent = node.agent(leaseward::host::agent_config("m1", "data/agent")?).await?;
    let cluster = node.start().await?;
    tokio::signal::ctrl_c().await.ok();
    agent.stop().await?;
    cluster.shutdown().await;
    Ok(())
}
}

// docs/how-to/embed.md, line 276
fn sample_27() {
async fn isolated_holder_loses_its_lease() -> leaseward::Result<()> {
    let cluster = leaseward::testing::TestCluster::start(3).await?;
    let first = cluster.node(0).lease("job")?.acquire().await?;
    cluster.isolate(0);
    let second = cluster.node(1).lease("job")?.acquire().await?;
    assert!(first.check().is_err() && second.token() > first.token());
    Ok(())
}
}

// docs/how-to/embed.md, line 304
fn sample_28() {
use leaseward::{Backups, Builder, Result};

fn with_backups(node: Builder) -> Builder {
    node.backups(Backups::default().dir("/mnt/backups")) // Every 12 hours.
}

// Offer this as a subcommand. It must not run at every start.
async fn repair(node: Builder, backup: Option<&str>) -> Result<()> {
    let generation = match backup {
        Some(file) => node.restore(file, None).await?,
        None => node.recover(None).await?,
    };
    println!("the cluster continues as generation {}", generation.0);
    Ok(())
}
}
