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
use leaseward_state::kv::{KvCommand, Txn};
use leaseward_state::{Command, Reply};
use rand::Rng;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::checker::{Checker, RegisterResponse, Write};
use crate::clocks::MS;
use crate::host::{Host, Program};
use crate::workload::{Workload, work};

/// A client's configuration.
#[derive(Clone)]
pub struct Config {
    /// The addresses of the voters.
    pub voters: Vec<String>,
    /// The leases it takes in turn.
    pub leases: Vec<LeaseName>,
    /// Their time to live.
    pub ttl: Duration,
    /// It holds a lease for a time between these.
    pub holds: (Duration, Duration),
    /// The longest delay of an effect.
    pub effect_delay_max: Duration,
    /// Like an agent, it gives up a lease only once its session has ended, and keeps renewing without responses.
    pub keeps_renewing: bool,
    /// The registers that it reads and writes.
    pub registers: Vec<SetName>,
    /// The scenario's optional workloads.
    pub workloads: &'static [Workload],
}

fn chance(one_in: u32) -> bool {
    Source.next_u32().is_multiple_of(one_in)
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
pub fn program(config: Config, checker: Checker) -> Program {
    Arc::new(move |host| {
        let (config, checker) = (config.clone(), checker.clone());
        Box::pin(async move {
            if !config.registers.is_empty() {
                tokio::spawn(use_registers(Arc::clone(&host), config.clone(), checker.clone()));
            }
            let cluster = || named_cluster(Client::new(config.voters.clone(), Transport::PlainAnywhere), host.name());
            if config.workloads.contains(&Workload::Timers) {
                tokio::spawn(work::handle_timer(Arc::clone(&host), checker.clone(), cluster(), config.ttl));
            }
            if config.workloads.contains(&Workload::Holds) {
                tokio::spawn(work::hold_lease(Arc::clone(&host), checker.clone(), cluster(), config.ttl));
            }
            take_leases(host, config, checker).await;
        })
    })
}

async fn take_leases(host: Arc<Host>, config: Config, checker: Checker) {
    let client = Client::new(config.voters.clone(), Transport::PlainAnywhere);
    let cluster = Cluster::with_client(client.clone());
    let mut round = host.id();
    while !checker.is_stopped() && !config.leases.is_empty() {
        round += 1;
        let name = config.leases[round % config.leases.len()].clone();
        let Ok(request) = cluster.lease(name.to_string()) else { return };
        // Without a stop budget, the checker sees the lease as held until its very last moment.
        let acquired = request
            .ttl(config.ttl)
            .stop_budget(Duration::ZERO)
            .owner(host.name())
            .acquire_timeout(config.ttl * 4)
            .await;
        match acquired {
            Ok(lease) => hold(&host, &config, &checker, &client, lease).await,
            Err(_) => sleep(between(Duration::from_millis(10), Duration::from_millis(200))).await,
        }
    }
}

async fn hold(host: &Arc<Host>, config: &Config, checker: &Checker, client: &Client, lease: Lease) {
    let lease = Arc::new(lease);
    let number = checker.acquired(host, &lease);
    let status = lease.session_status();
    let is_releasing = Arc::new(AtomicBool::new(false));
    tokio::spawn(watch_session(Arc::clone(host), checker.clone(), status, Arc::clone(&is_releasing)));
    let until = Instant::now() + between(config.holds.0, config.holds.1);
    // A holder should stop when its lease is almost lost. These continue for as long as they may.
    let ignores_loss = config.keeps_renewing || !chance(4);
    let resumed = tokio::spawn({
        let (host, checker, client, is_releasing) =
            (Arc::clone(host), checker.clone(), client.clone(), Arc::clone(&is_releasing));
        let (lost, session, ttl, began) = (lease.cancelled(), lease.session(), config.ttl, Moment::now());
        // The library stops renewing a lost lease. An agent goes on until its session is over, and that must be safe
        // too.
        async move {
            lost.cancelled().await;
            let keepalive = Keeper::start(client, session, ttl, began);
            checker.resumed(number, keepalive.session_status());
            watch_session(host, checker, keepalive.session_status(), is_releasing).await;
        }
    });
    while Instant::now() < until && !checker.is_stopped() {
        let lost = if config.keeps_renewing { resumed.is_finished() } else { lease.check().is_err() };
        if lost || (checker.is_release_requested() && chance(3)) {
            break;
        }
        if !config.effect_delay_max.is_zero() {
            let delay = between(Duration::ZERO, config.effect_delay_max);
            let at = host.now() + delay.as_nanos() as u64;
            checker.send(Write { at, lease: lease.name().clone(), token: lease.token() });
        }
        if chance(6) {
            write_guarded(host, checker, client, &lease).await;
        }
        let pause = between(Duration::from_millis(20), Duration::from_millis(250));
        if ignores_loss {
            sleep(pause).await;
        } else if timeout(pause, lease.lost()).await.is_ok() {
            break;
        }
    }
    resumed.abort();
    checker.released(number);
    is_releasing.store(true, Ordering::Relaxed);
    if chance(3) {
        // Dropped: released in the background.
    } else if let Some(lease) = Arc::into_inner(lease) {
        timeout(Duration::from_secs(5), lease.release()).await.ok();
    }
}

/// Reports when the cluster ends a live client's session that the client did not end. A renewal may learn of the end
/// before the release does.
async fn watch_session(
    host: Arc<Host>,
    checker: Checker,
    mut status: watch::Receiver<SessionStatus>,
    is_releasing: Arc<AtomicBool>,
) {
    if status.wait_for(|status| status.over).await.is_ok() && !is_releasing.load(Ordering::Relaxed) {
        checker.session_over(host.now(), host.name());
    }
}

/// A write that the cluster itself takes only under the lease's token.
async fn write_guarded(host: &Arc<Host>, checker: &Checker, client: &Client, lease: &Lease) {
    let Ok(set) = SetName::new(format!("under-{}", lease.name())) else { return };
    let conditions = vec![Condition::Fence { lease: lease.name().clone(), token: lease.token() }];
    let content = content();
    checker.guards(lease.name(), &set, lease.token(), content);
    let command = match lease.token().0 % 4 {
        // The transaction is empty, because the workload of keys must know every write to the store.
        0 => KvCommand::FencedTxn { lease: lease.name().clone(), token: lease.token(), txn: Txn::default() }.into(),
        _ => Command::Atomic { conditions, commands: vec![publish(&set, None, content)] },
    };
    let written = client.write_within(command, Duration::from_secs(1)).await;
    if let Ok(committed) = written {
        checker.guarded_write(host.now(), lease.name(), lease.token(), committed.revision.0);
    }
}

async fn use_registers(host: Arc<Host>, config: Config, checker: Checker) {
    let client = Client::new(config.voters.clone(), Transport::PlainAnywhere);
    let mut last_version = 0;
    while !checker.is_stopped() {
        let set = &config.registers[Source.next_u32() as usize % config.registers.len()];
        let began = host.now();
        if chance(2) {
            let result = client.ask(&RpcRequest::Set { set: set.clone(), known: None }, Duration::from_secs(3)).await;
            if let Ok(RpcResponse::Set(view)) = result
                && let Some(version) = view.version
            {
                last_version = version.number;
                let response = RegisterResponse {
                    began,
                    ended: host.now(),
                    revision: view.revision.0,
                    version: version.number,
                    content: version.manifest,
                    write: false,
                    parent: None,
                };
                checker.record_response(set, response);
            }
        } else {
            let content = content();
            checker.record_publish(set, content);
            let parent = chance(2).then_some(last_version);
            let written = client.write_within(publish(set, parent, content), Duration::from_secs(4)).await;
            if let Ok(committed) = written
                && let Reply::Versions(versions) = committed.reply
                && let Some((_, version)) = versions.first()
            {
                last_version = *version;
                let (ended, revision, version) = (host.now(), committed.revision.0, *version);
                checker.record_response(
                    set,
                    RegisterResponse { began, ended, revision, version, content, write: true, parent },
                );
            }
        }
        sleep(Duration::from_nanos(MS) * (20 + Source.next_u32() % 300)).await;
    }
}
