//! Reports a node's measurements to its peers and to the metrics endpoint.

use leaseward_state::machine::{BackupReport, NodeHealth};
use leaseward_state::notify::{Problem, RenewalGap};
use prometheus::{Histogram, Registry};

use crate::replica::Replica;

impl Replica {
    /// Returns this node's histograms. Hidden, because the metrics library is not part of the stable API.
    #[must_use]
    pub fn histograms(&self) -> [Histogram; 5] {
        let times = self.parts.view.core().map(|core| (core.batcher.times.clone(), core.sessions.times().clone()));
        let (commits, renewals) = times.unwrap_or_default();
        let syncs = self.parts.view.log_store().writer().sync_times.all.clone();
        [syncs, commits.commit, commits.acquire, renewals.renew, renewals.margin]
    }

    /// Returns the metrics that other listeners add to this node's page.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.parts.registry
    }

    /// Replaces the results of this node's local checks, which its peers request.
    pub fn set_problems(&self, problems: Vec<Problem>) {
        self.parts.health.reported().problems = Some(problems);
    }

    /// Replaces the report on this node's scheduled backups, which its peers request.
    pub fn set_backups(&self, report: BackupReport) {
        self.parts.health.reported().backups = Some(report);
    }

    /// Replaces the list of the etcd port's limits that are nearly reached, which its peers request.
    pub fn set_etcd_limits(&self, limits: Vec<String>) {
        self.parts.health.reported().etcd_limits = limits;
    }

    /// Returns why this node is quarantined, removed or otherwise out of service.
    #[must_use]
    pub fn out_of_service(&self) -> Option<String> {
        self.parts.health.quarantined()
    }

    /// Returns the names, or else the addresses, of the nodes that still call this one with an earlier generation's
    /// data.
    #[must_use]
    pub fn earlier_callers(&self) -> Vec<String> {
        let (mut callers, nodes) = (self.parts.health.earlier_callers.recent(), self.parts.view.membership().nodes);
        let has_joined = |caller: &String| nodes.values().any(|node| node.name == *caller);
        callers.retain(|caller| !has_joined(caller));
        callers
    }

    /// Returns what only this node can know of its health.
    #[must_use]
    pub fn local_health(&self) -> NodeHealth {
        self.parts.health.local()
    }

    /// Returns the 99th percentile of this node's last 256 disk syncs in microseconds, or `None` before the first.
    #[must_use]
    pub fn fsync_p99_us(&self) -> Option<u64> {
        self.parts.view.log_store().writer().sync_times.recent_p99_us()
    }

    /// Replaces this node's latest period without a leader, which its peers request.
    pub fn set_renewal_gap(&self, gap: RenewalGap) {
        self.parts.health.reported().renewal_gap = Some(gap);
    }

    /// Replaces the list of the voters that this node cannot reach, which its peers request.
    pub fn set_unreachable(&self, voters: Vec<crate::NodeId>) {
        self.parts.health.reported().unreachable = voters;
    }

    /// Returns the time that a timeout adds for the network, if the request may involve any of this node's peers.
    #[must_use]
    pub fn network_allowance(&self) -> std::time::Duration {
        crate::net::allowance(self.parts.node.links().longest_round_trip())
    }

    /// Returns a counter of the config content and snapshots that this node sends to its peers. It may restart at any time.
    #[must_use]
    pub fn bulk_bytes_sent(&self) -> u64 {
        self.parts.node.links().bulk_bytes_sent()
    }
}
