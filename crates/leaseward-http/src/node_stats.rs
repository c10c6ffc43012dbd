//! Measures the nodes' clock offsets and collects the state of their disks.
//!
//! Invariant: a node is asked only after it has reported its feature level. An older one would drop the connection.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use leaseward_raft::Replica;
use leaseward_raft::net::wire::{Purpose, RpcRequest, RpcResponse};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::Code;
use leaseward_state::feature::{ENDURANCE, NODE_STATS};
use leaseward_state::internal::DiskHealthPoll;

use crate::limits::{CLOCK_OFFSET_WARN, STATUS_WITHIN};
use crate::model::{Duration, Node, NodeStats};

struct Sample {
    /// Relative to this node. The error is at most half the round trip.
    ahead_ms: i64,
    fsync_p99_us: Option<u64>,
    slow_disk: Option<String>,
}

/// The samples of the nodes that responded, by name.
pub(crate) struct Samples(BTreeMap<String, Sample>);

impl Samples {
    pub(crate) async fn take(replica: &Replica, nodes: &[Node]) -> Self {
        let probes = nodes.iter().map(|node| async { Some((node.name.clone(), sample(replica, node).await?)) });
        Self(join_all(probes).await.into_iter().flatten().collect())
    }

    /// Returns the measurements, with the offsets relative to the leader.
    pub(crate) fn stats(&self, leader: Option<&str>) -> BTreeMap<String, NodeStats> {
        let leader = leader.and_then(|name| self.0.get(name));
        let stats = |sample: &Sample| NodeStats {
            clock_offset_ms: leader.map(|leader| sample.ahead_ms.saturating_sub(leader.ahead_ms)),
            fsync_p99_ms: sample.fsync_p99_us.and_then(|us| serde_json::Number::from_f64(us as f64 / 1e3)),
        };
        self.0.iter().map(|(name, sample)| (name.clone(), stats(sample))).collect()
    }

    pub(crate) fn disk_warnings(&self) -> impl Iterator<Item = String> {
        self.0.iter().filter_map(|(name, sample)| {
            let why = sample.slow_disk.as_ref()?;
            Some(format!("the disk of node {name} is slow or stalled: {why}; check that disk ({})", Code::DiskSlow))
        })
    }

    /// Names the two clocks that differ most, because either may be the wrong one.
    pub(crate) fn clock_warning(&self) -> Option<String> {
        let clocks = || self.0.iter().map(|(name, sample)| (sample.ahead_ms, name));
        let ((least, behind), (most, ahead)) = (clocks().min()?, clocks().max()?);
        let spread = Duration::from_millis(most.abs_diff(least));
        (u128::from(spread.millis()) > CLOCK_OFFSET_WARN.as_millis()).then(|| {
            format!(
                "the clock of node {ahead} is {spread} ahead of node {behind}, which affects timers and the expiry of \
                 tokens and certificates; check time synchronization on both"
            )
        })
    }
}

async fn sample(replica: &Replica, node: &Node) -> Option<Sample> {
    if node.id == replica.node() {
        return Some(Sample { ahead_ms: 0, fsync_p99_us: replica.fsync_p99_us(), slow_disk: replica.slow_disk() });
    }
    node.feature_level.filter(|level| *level >= NODE_STATS)?;
    let sent = wall_millis();
    let response = replica.ask(node.id, Purpose::Control, &RpcRequest::Stats, STATUS_WITHIN).await;
    let Ok(RpcResponse::Stats { wall_ms, fsync_p99_us }) = response else { return None };
    // A stall or a clock step on this node would look like an offset.
    let round_trip = wall_millis().checked_sub(sent).filter(|ms| u128::from(*ms) <= STATUS_WITHIN.as_millis())?;
    let ahead_ms = wall_ms.checked_signed_diff(sent + round_trip / 2)?;
    Some(Sample { ahead_ms, fsync_p99_us, slow_disk: slow_disk(replica, node).await })
}

async fn slow_disk(replica: &Replica, node: &Node) -> Option<String> {
    node.feature_level.filter(|level| *level >= ENDURANCE)?;
    let response =
        replica.ask(node.id, Purpose::Control, &RpcRequest::Poll(DiskHealthPoll.into()), STATUS_WITHIN).await;
    let Ok(RpcResponse::Failed { code, why }) = response else { return None };
    (code == Code::DiskSlow).then_some(why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_are_relative_to_the_leader_and_a_large_one_warns() {
        let samples = |ms| {
            let sample = |ahead_ms| Sample { ahead_ms, fsync_p99_us: None, slow_disk: None };
            Samples([("n1".into(), sample(0)), ("n2".into(), sample(ms))].into())
        };
        assert_eq!(samples(40).stats(Some("n2"))["n1"].clock_offset_ms, Some(-40));
        assert_eq!(samples(40).stats(Some("older"))["n1"].clock_offset_ms, None);
        assert_eq!(samples(1_000).clock_warning(), None);
        assert!(samples(-3_000).clock_warning().unwrap().contains("node n1 is 3s ahead of node n2"));
    }
}
