//! A simulated member. It runs the agent's code for renewals, long polls, the choice of voter and content requests, but
//! has no servers and writes no files.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use leaseward::client::Client;
use leaseward::client::clock::Moment;
use leaseward::client::keepalive::Keeper;
use leaseward_core::internal::simulated::{self, Polls};
use leaseward_raft::net::wire::VersionOrder;
use leaseward_raft::runtime::random;
use leaseward_state::command::OpenMachine;
use leaseward_state::config::SyncState;
use leaseward_state::config::render_inputs::RenderInputs;
use leaseward_state::machine::MachineProfile;
use leaseward_state::session::Incarnation;
use leaseward_state::{Command, MachineName, Reply, SetName};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::generator::Generator;
use super::{SET, TTL};

const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Waits as long as an agent does after an overloaded voter has refused it.
async fn back_off() {
    sleep(random::between(Duration::from_secs(1), Duration::from_secs(2))).await;
}

/// Counters that all members share.
#[derive(Default)]
pub(crate) struct Counters {
    pub(super) opened: AtomicU64,
    /// Sessions that the cluster ended.
    pub(crate) expired: AtomicU64,
    /// Sessions that ran out on their member's clock, which would have killed its servers.
    pub(super) lapsed: AtomicU64,
    /// Members by the version that they have reported as applied.
    pub(super) applied: watch::Sender<BTreeMap<u64, u64>>,
}

pub(crate) struct Member {
    pub(super) name: MachineName,
    pub(super) client: Client,
    pub(super) counters: Arc<Counters>,
    pub(super) ttl: Duration,
    pub(super) has_load_balancer: bool,
    /// Set if the member is one of thousands.
    pub(super) generator: Option<Arc<Generator>>,
}

impl Member {
    pub(crate) fn new(name: MachineName, client: Client, counters: Arc<Counters>) -> Self {
        Self { name, client, counters, ttl: TTL, has_load_balancer: false, generator: None }
    }

    pub(crate) async fn run(self) {
        let sent = Moment::now();
        let open = OpenMachine {
            machine: self.name.clone(),
            incarnation: Incarnation { boot_id: "bench".into(), instance: random::unique() },
            profile: MachineProfile::default(),
            swept: true,
            ttl_ms: self.ttl.as_millis() as u64,
        };
        let session = loop {
            match self.client.write(Command::OpenMachine(open.clone())).await {
                Ok(Reply::Session(session)) => break session,
                _ => sleep(RETRY_AFTER).await,
            }
        };
        self.counters.opened.fetch_add(1, Ordering::Relaxed);
        let keepalive = simulated::keepalive(self.client.clone(), session, self.ttl, sent);
        let follow = async {
            let follow = pin!(self.follow(Polls::start(&self.client, &self.name, &keepalive, self.has_load_balancer)));
            match &self.generator {
                Some(generator) => generator.throttle.run(follow).await,
                None => follow.await,
            }
        };
        tokio::select! {
            () = self.count_expiry(&keepalive) => {}
            () = follow => {}
        }
    }

    /// Returns when the session has ended.
    async fn count_expiry(&self, keepalive: &Keeper) {
        let mut status = keepalive.session_status();
        status.wait_for(|status| status.over || status.renewals > 0).await.ok();
        while !status.borrow().over {
            let left = status.borrow_and_update().remaining();
            if timeout(left, status.changed()).await.is_err() {
                self.counters.lapsed.fetch_add(1, Ordering::Relaxed);
                status.wait_for(|status| status.over).await.ok();
            }
        }
        self.counters.expired.fetch_add(1, Ordering::Relaxed);
    }

    async fn follow(&self, mut polls: Polls) {
        let set = SetName::new(SET).expect("a name");
        let (mut live, mut source) = (None::<VersionOrder>, simulated::content(&self.client));
        while polls.views.changed().await.is_ok() {
            let Some(order) = polls.views.borrow_and_update().sets.get(&set).cloned() else { continue };
            let before = live.map_or(0, |live| live.number);
            let Some(desired) = order.live.filter(|desired| desired.number != before) else { continue };
            let (version, client) = (desired.number, &polls.reports);
            let report = |applied, state| {
                let terms = Box::new(RenderInputs::of(order.attempt, &order.spec, &BTreeMap::new()));
                let command =
                    Command::ReportSyncUnder { machine: self.name.clone(), set: set.clone(), applied, state, terms };
                async move {
                    while client.write(command.clone()).await.is_err() {
                        back_off().await;
                    }
                }
            };
            report(before, SyncState::Fetching { version, done: 0, total: 0, elapsed_ms: 0 }).await;
            let base = live.map_or_else(leaseward_sync::empty_tree, |live| live.manifest);
            let name = set.clone();
            let fetch = async move {
                while source.delta(&name, base, desired.manifest).await.is_none()
                    && source.fetch(desired.manifest).await.is_err()
                {
                    back_off().await;
                }
                source
            };
            source = match &self.generator {
                Some(generator) => {
                    let _files = generator.fetches.acquire().await;
                    let used = generator.content.spawn(fetch).await.expect("a fetch does not panic");
                    if generator.keeps_connections { used } else { simulated::content(&self.client) }
                }
                None => fetch.await,
            };
            report(before, SyncState::OnDisk { version }).await;
            report(version, SyncState::Applied).await;
            live = Some(desired);
            self.counters.applied.send_modify(|applied| *applied.entry(version).or_default() += 1);
        }
    }
}
