//! The measurements of the comparison, which are the same for every system.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::try_join_all;
use leaseward_tests::WAIT_MAX;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::distance::{self, Distance};
use super::keys::{self, Operation, SMALL};
use super::slow_disk;
use super::system::{CLIENTS, Client, NODES, OUTSTANDING, System, in_parallel};
use super::usage::Meter;
use crate::figures::{millis, per_second, throughput};
use crate::holder::{Holder, Result, new_name, timed_acquire};

/// The rows that every system has. The last one restarts nodes, which undoes the warm-up.
pub(super) const LEASE_ROWS: &[&str] = &["acquire-rate", "acquire-latency", "renewal-rate", "leader-kill"];

/// The rows in which each sync takes about 1 ms.
pub(super) const SLOW_ROWS: &[&str] = &["slow-acquire-rate", "slow-acquire-latency"];

/// The row with 1 ms of delay between the nodes.
pub(super) const DISTANT_ROWS: &[&str] = &["distant-acquire-rate"];

/// The rows that need the etcd API.
pub(super) const KEY_ROWS: &[&str] =
    &["put-rate", "get-rate", "put-latency", "watch-delay", "follower-watch-delay", "put-leader-kill"];

/// The row that needs the etcd API and an empty store.
pub(super) const SCALE_ROWS: &[&str] = &["put-scale"];

/// Leases that a client acquires before all are released. The total must stay below the sessions that clients may have.
const HELD_MAX: usize = 1_200;

/// The interval between attempts to write after the leader is killed.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Workload {
    pub(super) rows: Vec<&'static str>,
    /// The measured time of each row except the leader kills.
    pub(super) span: Duration,
    /// How long all clients acquire leases before the first lease row.
    pub(super) warm_up: Duration,
    /// The number of leader kills.
    pub(super) trials: u32,
}

/// Returns a system's figures by row. Each group of rows gets a new cluster.
pub(super) async fn measure<S: System>(name: &str, workload: &Workload) -> Result<Value> {
    if let Some(package) = S::missing() {
        let reason = format!("{name} needs the Debian package {package}");
        eprintln!("left out: {reason}");
        return Ok(json!({ "left_out": reason }));
    }
    let mut groups = vec![LEASE_ROWS, SLOW_ROWS, DISTANT_ROWS];
    groups.extend(S::Client::IS_GRPC.then_some([KEY_ROWS, SCALE_ROWS]).into_iter().flatten());
    let mut figures = json!({});
    for group in groups.iter().filter(|group| group.iter().any(|row| workload.rows.contains(row))) {
        if *group == DISTANT_ROWS && !Distance::is_available() {
            eprintln!(
                "left out: the delay between the nodes needs root, nftables and a network namespace without routes"
            );
            continue;
        }
        let (runtime, distance) = (Handle::current(), (*group == DISTANT_ROWS).then(Distance::start).transpose()?);
        let mut system = if let Some(distance) = &distance {
            distance.within(|| runtime.block_on(S::start()))??
        } else if *group == SLOW_ROWS {
            figures["slow_fdatasync_us"] = slow_disk::fdatasync()?;
            slow_disk::within(|| runtime.block_on(S::start()))??
        } else {
            S::start().await?
        };
        let limit = (workload.warm_up + workload.span) * 10 + WAIT_MAX * (2 + workload.trials);
        let ran = timeout(limit, run(&mut system, name, group, workload, &mut figures)).await;
        ran.unwrap_or_else(|_| Err(format!("timed out after {limit:?}").into()))
            .inspect_err(|_| system.print_logs())?;
    }
    Ok(figures)
}

/// Adds the selected rows of one group to `figures`.
async fn run<S: System>(
    system: &mut S,
    name: &str,
    group: &[&'static str],
    workload: &Workload,
    figures: &mut Value,
) -> Result<()> {
    let node = ready(system).await?;
    let leader = system.address(node);
    figures["version"] = json!(system.version().await?);
    if [LEASE_ROWS, SLOW_ROWS, DISTANT_ROWS].contains(&group) {
        check_exclusion::<S::Client>(leader).await?;
        acquires::<S::Client>(leader, Meter::new(&*system, node), CLIENTS, workload.warm_up).await?;
    } else if group == KEY_ROWS {
        SMALL.create(leader, 0).await?;
    }
    for &row in group.iter().filter(|row| workload.rows.contains(row)) {
        let node = ready(system).await?;
        let (leader, follower) = (system.address(node), system.address((node + 1) % NODES));
        let meter = || Meter::new(&*system, node);
        let load = async |span| match row {
            "acquire-rate" | "slow-acquire-rate" | "distant-acquire-rate" => {
                acquires::<S::Client>(leader, meter(), CLIENTS, span).await
            }
            "acquire-latency" | "slow-acquire-latency" => acquires::<S::Client>(leader, meter(), 1, span).await,
            "put-rate" => SMALL.load(leader, Operation::Put, CLIENTS, span).await,
            "get-rate" => SMALL.load(leader, Operation::Get, CLIENTS, span).await,
            "put-latency" => SMALL.load(leader, Operation::Put, 1, span).await,
            "watch-delay" => keys::watch_delay(leader, leader, span).await,
            "follower-watch-delay" => keys::watch_delay(leader, follower, span).await,
            _ => renewals::<S::Client>(leader, span).await,
        };
        figures[row] = match row {
            "leader-kill" | "put-leader-kill" => leader_kills(system, workload.trials).await?,
            "put-scale" => keys::put_scale(leader, workload.span).await?,
            _ => {
                // Each row has code paths of its own to warm up.
                load(workload.warm_up / 15).await?;
                load(workload.span).await?
            }
        };
        if group == SLOW_ROWS {
            figures[row]["p50_syncs"] = slow_disk::p50_in_syncs(&figures[row], &figures["slow_fdatasync_us"])?;
        } else if group == DISTANT_ROWS {
            distance::check(&figures[row])?;
        }
        eprintln!("{name}: {row}: {}", figures[row]);
    }
    Ok(())
}

/// Waits until a write succeeds through every node, and returns the leader.
async fn ready<S: System>(system: &S) -> Result<usize> {
    let probe = async || -> Result<usize> {
        let mut leader = None;
        for node in 0..NODES {
            if system.is_leader(node).await? {
                leader = Some(node);
            }
        }
        try_join_all((0..NODES).map(|node| S::Client::write(system.address(node)))).await?;
        Ok(leader.ok_or("no node is the leader")?)
    };
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        match timeout(Duration::from_secs(2), probe()).await.unwrap_or_else(|late| Err(late.into())) {
            Ok(leader) => return Ok(leader),
            Err(error) if Instant::now() > deadline => return Err(format!("the cluster is not ready: {error}").into()),
            Err(_) => sleep(Duration::from_millis(50)).await,
        }
    }
}

/// Checks that the measured operation is a lock: a name is refused while it is held, and granted after its release.
async fn check_exclusion<H: Holder>(address: SocketAddr) -> Result<()> {
    let (mut first, mut second, name) = (H::connect(address).await?, H::connect(address).await?, new_name());
    let (free, held) = (first.acquire(&name).await?, second.acquire(&name).await?);
    first.close().await?;
    let released = second.acquire(&name).await?;
    if !free || held || !released {
        return Err(format!("not a lock: granted when free: {free}, held: {held}, released: {released}").into());
    }
    second.close().await
}

/// Each client acquires one new name after another. Connecting and releasing are neither timed nor metered.
async fn acquires<H: Holder>(address: SocketAddr, mut meter: Meter, clients: usize, span: Duration) -> Result<Value> {
    let (mut took, mut elapsed) = (Vec::new(), Duration::ZERO);
    while elapsed < span {
        let holders = within("connecting", WAIT_MAX, try_join_all((0..clients).map(|_| H::connect(address)))).await?;
        meter.start()?;
        let began = Instant::now();
        let tasks = holders.into_iter().map(|mut holder| async move {
            let mut took = Vec::new();
            while elapsed + began.elapsed() < span && took.len() < HELD_MAX {
                took.push(timed_acquire(&mut holder).await?);
            }
            Ok((holder, took))
        });
        let acquired = within("acquiring", span + WAIT_MAX, in_parallel(tasks)).await?;
        let (holders, samples): (Vec<_>, Vec<_>) = acquired.into_iter().unzip();
        elapsed += began.elapsed();
        meter.stop()?;
        took.extend(samples.concat());
        within("releasing", WAIT_MAX, in_parallel(holders.into_iter().map(H::close))).await?;
    }
    let usage = meter.per_operation(took.len());
    let mut figures = throughput(took, elapsed);
    figures["per_acquire"] = usage;
    Ok(figures)
}

/// Names the phase in which a system stops responding, long before the limit of the whole run.
async fn within<T>(phase: &str, limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(limit, work).await.unwrap_or_else(|_| Err(format!("timed out after {limit:?} while {phase}").into()))
}

async fn renewals<C: Client>(address: SocketAddr, span: Duration) -> Result<Value> {
    let renewers = try_join_all((0..CLIENTS).map(|_| C::renewer(address))).await?;
    let began = Instant::now();
    let tasks = renewers.into_iter().map(|mut renewer| async move {
        let mut count = 0;
        while began.elapsed() < span {
            C::renew(&mut renewer).await?;
            count += OUTSTANDING;
        }
        Ok(count)
    });
    let count: usize = in_parallel(tasks).await?.into_iter().sum();
    Ok(json!({ "count": count, "per_second": per_second(count, began.elapsed()) }))
}

async fn leader_kills<S: System>(system: &mut S, trials: u32) -> Result<Value> {
    let mut took = Vec::new();
    for trial in 1..=trials {
        ready(system).await?;
        // Lets a restarted node settle, and spreads the kills over a heartbeat interval.
        sleep(Duration::from_millis(300) + Duration::from_millis(100) * trial / trials).await;
        // This also writes just before the kill. An idle cluster would favour Leaseward, which then elects sooner.
        let leader = ready(system).await?;
        let survivors: Vec<_> = (0..NODES).filter(|node| *node != leader).map(|node| system.address(node)).collect();
        let began = Instant::now();
        system.kill(leader);
        let written = timeout(WAIT_MAX, first_write::<S::Client>(&survivors)).await;
        written.map_err(|_| "no write succeeded after the leader was killed")?;
        took.push(began.elapsed().as_secs_f64() * 1e3);
        if trial < trials {
            system.restart(leader).await?;
        }
    }
    Ok(millis(&took))
}

/// Returns when a write succeeds. Attempts overlap, so one that went to the dead leader does not cost a timeout.
async fn first_write<C: Client>(survivors: &[SocketAddr]) {
    let mut attempts = JoinSet::new();
    for &address in survivors.iter().cycle() {
        attempts.spawn(C::write(address));
        let success = async {
            while let Some(result) = attempts.join_next().await {
                if matches!(result, Ok(Ok(()))) {
                    return;
                }
            }
            std::future::pending::<()>().await;
        };
        if timeout(ATTEMPT_INTERVAL, success).await.is_ok() {
            return;
        }
    }
}
