//! A simulated client that uses the real library as an application would, and keeps retrying.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leaseward::client::Client;
use leaseward::client::clock::Moment;
use leaseward::client::keepalive::{Keeper, SessionStatus};
use leaseward::{Cluster, Lease, LeaseName, SetName};
use leaseward_core::internal::named_cluster;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::net::wire::{RpcRequest, RpcResponse};
use leaseward_raft::runtime::random::{Source, between};
use leaseward_state::command::{Condition, PublishSet};
use leaseward_state::config::Digest;
use leaseward_state::{Command, Reply};
use rand::RngCore;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::clocks::MS;
use crate::host::{Host, Program};
use crate::judge::{Answered, Judge, Write};
use crate::workload::{Workload, work};

/// What a client does.
#[derive(Clone)]
pub struct Habits {
    /// The addresses of the voters.
    pub voters: Vec<String>,
    /// The leases it takes in turn.
    pub leases: Vec<LeaseName>,
    /// Their time to live.
    pub ttl: Duration,
    /// It holds a lease for a time between these.
    pub holds: (Duration, Duration),
    /// Effects are on their way for so long, at most.
    pub effects_take: Duration,
    /// Like an agent, it gives up a lease only once its session has ended, and keeps renewing without responses.
    pub clings: bool,
    /// The registers that it reads and writes.
    pub registers: Vec<SetName>,
    /// The scenario's optional workloads.
    pub workloads: &'static [Workload],
}

fn chance(of: u32) -> bool {
    Source.next_u32().is_multiple_of(of)
}

fn content() -> Digest {
    let mut bytes = [0; 32];
    Source.fill_bytes(&mut bytes);
    Digest(bytes)
}

fn publish(set: &SetName, parent: Option<u64>, manifest: Digest) -> Command {
    let set = PublishSet { set: set.clone(), parent, manifest, files: 0, bytes: 0, delta: None };
    Command::Publish { sets: vec![set], author: "sim".into(), message: String::new() }
}

/// Returns the program.
#[must_use]
pub fn program(habits: Habits, judge: Judge) -> Program {
    Arc::new(move |host| {
        let (habits, judge) = (habits.clone(), judge.clone());
        Box::pin(async move {
            if !habits.registers.is_empty() {
                tokio::spawn(use_registers(Arc::clone(&host), habits.clone(), judge.clone()));
            }
            let cluster = || named_cluster(Client::new(habits.voters.clone(), Transport::PlainAnywhere), host.name());
            if habits.workloads.contains(&Workload::Timers) {
                tokio::spawn(work::handle_timer(Arc::clone(&host), judge.clone(), cluster(), habits.ttl));
            }
            if habits.workloads.contains(&Workload::Holds) {
                tokio::spawn(work::hold_lease(Arc::clone(&host), judge.clone(), cluster(), habits.ttl));
            }
            take_leases(host, habits, judge).await;
        })
    })
}

async fn take_leases(host: Arc<Host>, habits: Habits, judge: Judge) {
    let client = Client::new(habits.voters.clone(), Transport::PlainAnywhere);
    let cluster = Cluster::with_client(client.clone());
    let mut turn = host.id();
    while !judge.is_stopped() && !habits.leases.is_empty() {
        turn += 1;
        let name = habits.leases[turn % habits.leases.len()].clone();
        let Ok(request) = cluster.lease(name.to_string()) else { return };
        // Without a stop budget, the judge sees the lease as held until its very last moment.
        let taken = request
            .ttl(habits.ttl)
            .stop_budget(Duration::ZERO)
            .owner(host.name())
            .acquire_timeout(habits.ttl * 4)
            .await;
        match taken {
            Ok(lease) => hold(&host, &habits, &judge, &client, lease).await,
            Err(_) => sleep(between(Duration::from_millis(10), Duration::from_millis(200))).await,
        }
    }
}

async fn hold(host: &Arc<Host>, habits: &Habits, judge: &Judge, client: &Client, lease: Lease) {
    let lease = Arc::new(lease);
    let number = judge.took(host, &lease);
    let watched = lease.standing();
    let gives = Arc::new(AtomicBool::new(false));
    tokio::spawn(watch_session(Arc::clone(host), judge.clone(), watched, Arc::clone(&gives)));
    let until = Instant::now() + between(habits.holds.0, habits.holds.1);
    // A holder should stop when its lease is almost lost. These continue for as long as they may.
    let stubborn = habits.clings || !chance(4);
    let resumed = tokio::spawn({
        let (host, judge, client, gives) = (Arc::clone(host), judge.clone(), client.clone(), Arc::clone(&gives));
        let (lost, session, ttl, began) = (lease.cancelled(), lease.session(), habits.ttl, Moment::now());
        // The library stops renewing a lost lease. An agent goes on until its session is over, and that must be safe
        // too.
        async move {
            lost.cancelled().await;
            let keeper = Keeper::start(client, session, ttl, began);
            judge.resumed(number, keeper.standing());
            watch_session(host, judge, keeper.standing(), gives).await;
        }
    });
    while Instant::now() < until && !judge.is_stopped() {
        let lost = if habits.clings { resumed.is_finished() } else { lease.check().is_err() };
        if lost || (judge.is_hurried() && chance(3)) {
            break;
        }
        if !habits.effects_take.is_zero() {
            let late = between(Duration::ZERO, habits.effects_take);
            let at = host.now() + late.as_nanos() as u64;
            judge.send(Write { at, lease: lease.name().clone(), token: lease.token() });
        }
        if chance(6) {
            write_guarded(host, judge, client, &lease).await;
        }
        let pause = between(Duration::from_millis(20), Duration::from_millis(250));
        if stubborn {
            sleep(pause).await;
        } else if timeout(pause, lease.lost()).await.is_ok() {
            break;
        }
    }
    resumed.abort();
    judge.gave(number);
    gives.store(true, Ordering::Relaxed);
    if chance(3) {
        // Dropped: given back in the background.
    } else if let Some(lease) = Arc::into_inner(lease) {
        timeout(Duration::from_secs(5), lease.release()).await.ok();
    }
}

/// Reports when the cluster ends a live client's session that the client did not end. A renewal may learn of the end
/// before the release does.
async fn watch_session(
    host: Arc<Host>,
    judge: Judge,
    mut standing: watch::Receiver<SessionStatus>,
    gives: Arc<AtomicBool>,
) {
    if standing.wait_for(|standing| standing.over).await.is_ok() && !gives.load(Ordering::Relaxed) {
        judge.session_over(host.now(), host.name());
    }
}

/// A write that the cluster itself takes only under the lease's token.
async fn write_guarded(host: &Arc<Host>, judge: &Judge, client: &Client, lease: &Lease) {
    let Ok(set) = SetName::new(format!("under-{}", lease.name())) else { return };
    let conditions = vec![Condition::Fence { lease: lease.name().clone(), token: lease.token() }];
    let content = content();
    judge.guards(lease.name(), &set, lease.token(), content);
    let commands = vec![publish(&set, None, content)];
    let written = client.write_within(Command::Atomic { conditions, commands }, Duration::from_secs(1)).await;
    if let Ok(committed) = written {
        judge.guarded_write(host.now(), lease.name(), lease.token(), committed.revision.0);
    }
}

async fn use_registers(host: Arc<Host>, habits: Habits, judge: Judge) {
    let client = Client::new(habits.voters.clone(), Transport::PlainAnywhere);
    let mut known = 0;
    while !judge.is_stopped() {
        let set = &habits.registers[Source.next_u32() as usize % habits.registers.len()];
        let began = host.now();
        if chance(2) {
            let asked = client.ask(&RpcRequest::Set { set: set.clone(), known: None }, Duration::from_secs(3)).await;
            if let Ok(RpcResponse::Set(view)) = asked
                && let Some(version) = view.version
            {
                known = version.number;
                let answer = Answered {
                    began,
                    ended: host.now(),
                    revision: view.revision.0,
                    version: version.number,
                    content: version.manifest,
                    write: false,
                    parent: None,
                };
                judge.answered(set, answer);
            }
        } else {
            let content = content();
            judge.publishes(set, content);
            let parent = chance(2).then_some(known);
            let written = client.write_within(publish(set, parent, content), Duration::from_secs(4)).await;
            if let Ok(committed) = written
                && let Reply::Versions(versions) = committed.reply
                && let Some((_, version)) = versions.first()
            {
                known = *version;
                let (ended, revision, version) = (host.now(), committed.revision.0, *version);
                judge.answered(set, Answered { began, ended, revision, version, content, write: true, parent });
            }
        }
        sleep(Duration::from_nanos(MS) * (20 + Source.next_u32() % 300)).await;
    }
}
