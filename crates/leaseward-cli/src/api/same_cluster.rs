//! Refuses a list of addresses that belong to different clusters, before any request is sent. The same probes
//! choose the node to query first.

use std::sync::atomic::Ordering;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use leaseward_core::internal::limits::COMPARE_CLUSTERS_WITHIN;
use leaseward_raft::storage::cluster_id::{ClusterId, ClusterRelation};
use leaseward_state::Code;
use tokio::time::{Instant, timeout_at};

use super::Api;
use super::leaderless::lacks_leader;
use crate::output::diagnostic::Diagnostic;

impl Api {
    /// Probes all addresses, once per command. A node that is much slower than the first is not compared.
    pub(super) async fn check_same_cluster(&self) -> Result<(), Diagnostic> {
        if !self.target.is_listed || self.target.api.len() < 2 {
            return Ok(());
        }
        self.same_cluster_check.get_or_init(|| Box::pin(self.compare())).await.clone()
    }

    /// Returns the part of the cluster's ID that survives a restore, unless no node tells it in time.
    pub(crate) async fn lineage(&self) -> Option<u64> {
        let mut probes: FuturesUnordered<_> = self.target.api.iter().map(|address| self.cluster_at(address)).collect();
        let deadline = Instant::now() + self.target.timeout / 4;
        loop {
            if let Some((_, Some(cluster), _)) = timeout_at(deadline, probes.next()).await.ok()?? {
                return Some(cluster.lineage());
            }
        }
    }

    async fn compare(&self) -> Result<(), Diagnostic> {
        let mut probes: FuturesUnordered<_> = self.target.api.iter().map(|address| self.cluster_at(address)).collect();
        let (mut deadline, mut first) = (Instant::now() + self.target.timeout / 8, None);
        let (mut is_first_leaderless, mut with_leader) = (false, None);
        while let Ok(Some(response)) = timeout_at(deadline, probes.next()).await {
            let Some((address, cluster, is_leaderless)) = response else { continue };
            let index = self.target.api.iter().position(|listed| listed == address);
            is_first_leaderless |= is_leaderless && index == Some(0);
            with_leader = with_leader.or(index.filter(|_| !is_leaderless && cluster.is_some()));
            deadline = deadline.min(Instant::now() + COMPARE_CLUSTERS_WITHIN);
            let Some(cluster) = cluster else { continue };
            let (other, first_cluster, other_is_leaderless) = *first.get_or_insert((address, cluster, is_leaderless));
            // Of two recoveries of one cluster, one stands down. It must not keep the operator from the other.
            if first_cluster.lineage() == cluster.lineage() && (is_leaderless || other_is_leaderless) {
                first = first.filter(|_| is_leaderless).or(Some((address, cluster, is_leaderless)));
            } else if first_cluster.meets(cluster) == ClusterRelation::Foreign {
                return Err(Diagnostic::new(
                    Code::ForeignCluster,
                    format!("{other} and {address} belong to different clusters"),
                )
                .hint("list the addresses of only one cluster in --addr or in the context"));
            }
        }
        if let Some(index) = with_leader.filter(|_| is_first_leaderless && self.seeks_leader()) {
            self.first.store(index, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns a node's cluster and whether it lacks a leader, if it responds. Nodes of earlier releases name no
    /// cluster.
    async fn cluster_at<'a>(&self, address: &'a str) -> Option<(&'a str, Option<ClusterId>, bool)> {
        let (link, host) = self.link_to(address);
        let response = link.probe(host).await?;
        let text = response.headers().get("leaseward-cluster").and_then(|value| value.to_str().ok());
        let cluster = text.and_then(|text| u128::from_str_radix(text, 16).ok()).map(ClusterId::of);
        let is_leaderless = lacks_leader(&response);
        // The connection is reused only if the body was read.
        response.bytes().await.ok();
        Some((address, cluster, is_leaderless))
    }
}
