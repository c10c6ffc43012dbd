//! Injects only the faults of `docs/reference/tolerated-faults.md`, and fails at the first stop or lost lease.
//!
//! Three hosts reach each other and the database by name. Two of them run a server, which any signal ends, so an
//! agent's early stop counts too. The third leads whenever the leader is to be lost. A client holds a lease through
//! each host.

mod inject;
mod logs;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use leaseward::client::Client;
use leaseward::{Cluster, LeaseName};
use leaseward_raft::net::transport::Transport;
use leaseward_state::Command;
use leaseward_test_support::tolerated::{Action, BURST, Kind, beyond_bounds, schedule};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use self::inject::Injector;
use self::logs::Logs;
use crate::aged::Age;
use crate::hosts::outage::Timing;
use crate::hosts::{CLIENT, HOSTS, Hosts, Setup};
use crate::{WAIT_MAX, owns_machine};

/// The host without a server.
const SPARE: usize = 2;

/// Space for an aged cluster's store, its copy, three snapshots and the log.
const DISK_BYTES_PER_KEY: u64 = 8 << 10;

/// The client writes this often, so that a stalled disk has an effect.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);

/// The options of a run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Whether the backend is PostgreSQL instead of Raft.
    pub with_database: bool,
    /// Decides the schedule.
    pub seed: u64,
    /// How long faults are injected.
    pub duration: Duration,
    /// The TTL of the machines and the leases.
    pub ttl: Duration,
    /// The data that the cluster gets before the first fault.
    pub age: Option<Age>,
    /// Injects each of these faults once, instead of all kinds for `duration`.
    pub only: Option<Vec<Kind>>,
    /// Whether to inject a fault beyond the bounds instead, so that the run must fail.
    pub exceeds: bool,
    /// Whether the start, each fault and a final failover must log no error, and no warning twice.
    pub checks_logs: bool,
    /// Where the logs of a failed run are kept.
    pub out: PathBuf,
}

/// The result of a run.
#[derive(Debug, Serialize)]
pub struct Report {
    seed: u64,
    seconds: u64,
    faults: usize,
    /// How often each kind was injected.
    pub by_kind: BTreeMap<&'static str, usize>,
    /// The successful requests of `key-load`.
    key_requests: usize,
    /// The first stop or lost lease.
    pub failure: Option<String>,
    logs: Option<PathBuf>,
}

/// Runs a plan. Reports a skip and returns `None` if it cannot run here.
///
/// # Panics
/// If the cluster cannot be started.
pub async fn run(plan: &Plan) -> Option<Report> {
    if let Some(missing) = super::missing().or((!owns_machine()).then_some("root of the machine")) {
        println!("left out: needs {missing}");
        return None;
    }
    let setup = Setup {
        timing: Timing { profile: "default", ttl: format!("{}ms", plan.ttl.as_millis()) },
        disk_bytes: Some(super::DISK_BYTES + plan.age.map_or(0, |age| age.keys as u64 * DISK_BYTES_PER_KEY)),
        wall_clocks: true,
        with_names: true,
        with_etcd: true,
        with_log_pipes: true,
        with_database: plan.with_database,
        ..Setup::default()
    };
    let mut hosts = Hosts::set_up(setup).await?;
    if let Some(age) = plan.age {
        let (api, peer, etcd) = (hosts.all_apis()[0], hosts.all_peers().swap_remove(0), hosts.all_etcd()[0]);
        let ((done, aged), began) = (oneshot::channel(), Instant::now());
        hosts.network().spawn(CLIENT, move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(age.apply(api, &peer, etcd));
            done.send(()).ok();
        });
        aged.await.expect("the cluster takes the data");
        println!("aged in {:.0?}: {age:?}", began.elapsed());
    }
    let servers = join_all((0..SPARE).map(|host| start_server(&hosts, host))).await;
    let (bursts, mut losses) = start_client(&hosts, plan.ttl).await;
    let mut checked_logs = plan.checks_logs.then(|| Logs::in_dir(&hosts.dir().join("log")));
    let mut injector = Injector::new(&mut hosts, plan.ttl, bursts).await;
    println!("the cluster is up: seed {}, TTL {:?}", plan.seed, plan.ttl);
    let (began, mut by_kind) = (Instant::now(), BTreeMap::new());
    let mut failure = tokio::select! {
        biased;
        host = first_stop(&servers) => Some(format!("the server on {host} stopped")),
        lost = losses.recv() => Some(lost.unwrap_or_else(|| "the client ended".to_owned())),
        () = sleep(plan.duration), if plan.only.is_none() => None,
        played = run_schedule(plan, &mut injector, &mut by_kind, &mut checked_logs) => played.err(),
    };
    let seconds = began.elapsed().as_secs();
    let key_requests = injector.key_requests;
    drop(injector);
    hosts.stall_logs(false);
    if let (None, Some(logs)) = (&failure, &mut checked_logs) {
        failure = fail_over(&mut hosts, logs).await.err();
    }
    let logs = failure.is_some().then(|| plan.out.join(format!("tolerated-{}.logs", plan.seed)));
    if let Some(to) = &logs {
        super::report::copy_logs(&hosts.dir().join("log"), to);
    }
    Some(Report { seed: plan.seed, seconds, faults: by_kind.values().sum(), by_kind, key_requests, failure, logs })
}

/// Cuts the power of a leader that runs a server, and checks the logs once that server runs again.
async fn fail_over(hosts: &mut Hosts, logs: &mut Logs) -> Result<(), String> {
    hosts.lead(0).await;
    logs.check("the last fault")?;
    hosts.power_off(0);
    let has_moved = async |hosts: &Hosts| hosts.network().processes(HOSTS[SPARE]).into_iter().any(is_server);
    hosts.until("the server fails over", has_moved).await;
    logs.check("a failover")
}

/// Runs one schedule after another. Fails if a fault cannot be injected, or a voter does not recover from it.
async fn run_schedule(
    plan: &Plan,
    injector: &mut Injector<'_>,
    counts: &mut BTreeMap<&'static str, usize>,
    logs: &mut Option<Logs>,
) -> Result<(), String> {
    let mut last_event = "the start";
    let (began, mut random) = (Instant::now(), SmallRng::seed_from_u64(plan.seed));
    let mut kinds = plan.only.clone().unwrap_or_else(|| Kind::ALL.to_vec());
    kinds.retain(|kind| kind.applies(plan.with_database));
    loop {
        let actions = match plan.exceeds {
            true => beyond_bounds(plan.ttl),
            false => schedule(plan.ttl, &kinds, &mut |below| random.random_range(0..below)),
        };
        let mut unplanned = Duration::ZERO;
        for action in actions {
            match action {
                Action::Begin(fault) => {
                    logs.as_mut().map_or(Ok(()), |logs| logs.check(last_event))?;
                    last_event = fault.kind.name();
                    let host = injector.choose_target(fault).await?;
                    let (at, name) = (began.elapsed().as_secs_f64(), fault.kind.name());
                    println!("{at:>7.1} s  {name} {}, {:.2?}", HOSTS[host], fault.size);
                    *counts.entry(name).or_default() += 1;
                    unplanned = injector.begin(fault, host).await;
                }
                Action::End(fault) => {
                    injector.end(fault).await?;
                    println!("{:>7.1} s  {} ends", began.elapsed().as_secs_f64(), fault.kind.name());
                }
                Action::Wait(time) => sleep(time.saturating_sub(std::mem::take(&mut unplanned))).await,
            }
        }
        if plan.only.is_some() {
            return Ok(());
        }
    }
}

fn is_server(pid: u32) -> bool {
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line == b"/bin/sleep\0inf\0")
}

/// Starts a server on a host, and returns its process ID.
async fn start_server(hosts: &Hosts, host: usize) -> u32 {
    let (name, file) = (HOSTS[host], hosts.dir().join(format!("idle-{host}.toml")));
    // With a second candidate, a needless move also stops the server.
    let spec = format!("command = [\"/bin/sleep\", \"inf\"]\ncandidates = {}\n", json!([name, HOSTS[SPARE]]));
    fs::write(&file, spec).expect("the file is written");
    hosts.must(&["server", "apply", "-f", file.to_str().expect("text")]);
    let find = async |hosts: &Hosts| hosts.network().processes(name).into_iter().find(|pid| is_server(*pid));
    hosts.until_some("the server runs", find).await
}

async fn first_stop(servers: &[u32]) -> &'static str {
    loop {
        if let Some(host) = servers.iter().position(|pid| !is_server(*pid)) {
            return HOSTS[host];
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Acquires the leases. Returns a sender that orders a burst of writes through a host, and a receiver of lost leases.
/// The client ends when the sender is dropped.
async fn start_client(hosts: &Hosts, ttl: Duration) -> (mpsc::UnboundedSender<usize>, mpsc::UnboundedReceiver<String>) {
    let ((bursts, mut ordered), (lost, losses)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
    let ((acquired, ready), peers) = (oneshot::channel(), hosts.all_peers());
    let client = move |first: usize| Client::new([&peers[first..], &peers[..first]].concat(), Transport::PlainAnywhere);
    let work = async move {
        for (host, name) in HOSTS.into_iter().enumerate() {
            let (cluster, lost) = (Cluster::with_client(client(host)), lost.clone());
            let lease = cluster.lease(name).expect("a name").ttl(ttl).acquire_timeout(WAIT_MAX).await.expect("a lease");
            tokio::spawn(async move {
                lost.send(lease.lost().await.to_string()).ok();
                drop(cluster);
            });
        }
        acquired.send(()).ok();
        let (steady, lease) = (client(0), LeaseName::new("unused").expect("a name"));
        loop {
            let (writer, count) = match timeout(WRITE_INTERVAL, ordered.recv()).await {
                Ok(Some(host)) => (client(host), BURST),
                Ok(None) => return,
                Err(_) => (steady.clone(), 1),
            };
            for _ in 0..count {
                // It is refused only when it is applied, so it takes a commit but leaves nothing behind.
                let (writer, command) = (writer.clone(), Command::Revoke { lease: lease.clone(), token: None });
                tokio::spawn(async move { writer.write(command).await.ok() });
            }
        }
    };
    hosts.network().spawn(CLIENT, move || {
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(work);
    });
    ready.await.expect("the client acquires its leases");
    (bursts, losses)
}
