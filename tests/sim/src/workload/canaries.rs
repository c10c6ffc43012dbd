//! A model of a member whose servers read a config set. The product's code plans the rollout, orders the watch, and
//! judges the version.

use std::sync::Arc;
use std::time::Duration;

use leaseward::ServerName;
use leaseward::client::Client;
use leaseward_core::internal::run_rollouts;
use leaseward_raft::Replica;
use leaseward_raft::net::wire::{MachineView, VersionOrder};
use leaseward_state::config::rollout::Watch;
use leaseward_state::config::{Digest, SyncState};
use leaseward_state::{Command, Failure};
use leaseward_sync::member::trial::Trial;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{name, pause};
use crate::checker::{Checker, ServerFault};
use crate::clocks::{MS, WorldTime};
use crate::host::Host;
use crate::supervisor::Supervisor;

pub(crate) const SET: &str = "app";

/// Returns the files of a version that crashes a server after this many tenths of a second, or never with 0.
pub(crate) fn files(tenths: u8) -> Digest {
    Digest([tenths; 32])
}

/// Runs the rollouts while this voter leads.
pub(crate) fn lead(replica: &Replica) {
    let Some(leadership) = replica.leadership() else { return };
    tokio::spawn(run_rollouts(replica.internal(), super::states(replica), leadership));
}

pub(crate) struct Member {
    pub(crate) host: Arc<Host>,
    pub(crate) checker: Checker,
    pub(crate) client: Client,
}

impl Member {
    pub(crate) async fn follow(self, supervisor: Supervisor, views: watch::Receiver<MachineView>) {
        tokio::join!(self.install(Arc::new(supervisor), views), self.crash_of_bad_files());
    }

    fn live(&self) -> Option<(VersionOrder, WorldTime)> {
        self.checker.site(|site| site.config.get(&self.host.id()).copied())
    }

    async fn crash_of_bad_files(&self) {
        loop {
            pause(50, 100).await;
            let (now, host) = (self.host.now(), self.host.id());
            let Some((version, since)) = self.live() else { continue };
            let delay = WorldTime::from(version.manifest.0[0]) * 100 * MS;
            if delay > 0 && since + delay <= now && !self.checker.instances_on(host, now).is_empty() {
                self.checker.site(|site| _ = site.crashed_by.entry(version.number).or_insert(host));
                self.checker.set_server_fault(host, ServerFault::Crash);
                sleep(Duration::from_secs(1)).await;
            }
        }
    }

    async fn install(&self, supervisor: Arc<Supervisor>, views: watch::Receiver<MachineView>) {
        let users: Vec<ServerName> = ["s0", "s1", "s2"].map(name).into();
        let (mut trial, mut refused) = (Trial::resume(supervisor.clone(), users.clone()), None);
        loop {
            pause(20, 60).await;
            let view = views.borrow().clone();
            let Some(goal) = view.sets.get(&name(SET)).and_then(|order| order.live) else { continue };
            let (watch, before) = (view.watches.get(&name(SET)).copied().unwrap_or_default(), self.live());
            if refused == Some(goal) {
                continue;
            }

            let is_new = before.is_none_or(|(live, _)| live != goal);
            let (verdict, fallback) = if is_new {
                let tried = if watch == Watch::Never { &[] } else { &users[..] };
                trial = Trial::begin(supervisor.clone(), tried, &[]).await;
                self.checker.switch_config(self.host.now(), self.host.id(), goal);
                (trial.confirm().await, before.map(|(live, _)| live))
            } else if let Watch::UntilRolloutEnds { fallback } = watch {
                (trial.verdict().await, fallback.map(|(number, manifest)| VersionOrder { number, manifest }))
            } else {
                continue;
            };

            if verdict.is_err() {
                refused = Some(goal);
                fallback.into_iter().for_each(|it| self.checker.switch_config(self.host.now(), self.host.id(), it));
            }
            if is_new || verdict.is_err() {
                self.report(goal.number, verdict).await;
            }
        }
    }

    async fn report(&self, version: u64, verdict: Result<(), Failure>) {
        let state = verdict.map_or_else(|why| SyncState::Rejected { version, why }, |()| SyncState::Applied);
        let sets = vec![(name(SET), self.live().map_or(0, |(live, _)| live.number), state)];
        let report = Command::ReportSync { machine: name(self.host.name()), sets };
        while self.client.write(report.clone()).await.is_err() {
            pause(50, 100).await;
        }
    }
}
