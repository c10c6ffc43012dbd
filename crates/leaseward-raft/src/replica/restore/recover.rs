//! Starts a new generation in a database that may have lost commits.
//!
//! Invariants:
//! - The generation is above that of the tables and of every node. The operator vouches for nodes that do not respond.
//! - No session can be renewed once the first step has returned: the tables are halted or empty, and no node that
//!   responds serves from another primary.
//! - Of two concurrent recoveries, one installs its generation and the other fails.

use std::collections::{BTreeMap, BTreeSet};

use leaseward_state::{Code, Generation, Revision, UnixMillis};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::FIRST;
use super::peers::Peer;
use super::stopped::{StoppedNode, Transition, changed_meanwhile, generation_of, is_converted, next_state};
use crate::database::mark::read_wait;
use crate::database::offline::{self, Verdict};
use crate::database::{allowance, resumes_within};
use crate::replica::error::StartError;
use crate::replica::health::marker::Divergence;
use crate::replica::log::attach::{check_backend, refused};
use crate::runtime::clock::wall_millis;
use crate::runtime::random;
use crate::storage::cluster_id::ClusterId;
use crate::stored::Membership;

const RECOVERING: &str = "a recovery has begun, and has not finished";

impl StoppedNode {
    /// Stops the cluster and chooses the state to continue from. Returns `None` if the node can start as it is, unless
    /// a `generation` is given.
    pub async fn begin_recovery(&mut self, generation: Option<Generation>) -> Result<Option<Transition>, StartError> {
        check_backend(&self.data, Some(&self.database))?;
        let own_cluster = self.data.identity().map(|own_cluster| own_cluster.cluster);
        let (local, applied) = self.local().await?;
        let local = local.filter(|_| Divergence::recorded(self.data.path()).is_none());
        self.tables.create_schema().await?;

        let head = self.head().await?;
        let mut stored = None;
        if let Some(head) = &head {
            if is_converted(head) {
                let reason = "the cluster was converted to Raft, so a recovery would create a second one: run \
                              `leaseward leasing convert --to raft`, or restore a backup";
                return Err(refused(Code::BackendMismatch, reason.into()));
            }
            match self.verdict(head, applied).await? {
                Verdict::Intact if self.has_leader(head).await? => {
                    let reason = "the cluster is running, and its database is intact: start or join this node instead";
                    return Err(refused(Code::AlreadyExists, reason.into()));
                }
                Verdict::Intact if own_cluster.is_some() && generation.is_none() => return Ok(None),
                Verdict::VisibleLocally(reason) => drop(self.halt(head, &reason).await?),
                Verdict::Intact | Verdict::VisibleToAll(_) => {}
            }
            stored = match self.load(head).await {
                Err(error) if local.is_some() && error.code() == Code::DatabaseSetup => {
                    warn!(%error, "cannot read the state in the database; using this node's");
                    None
                }
                loaded => loaded?,
            };
        }

        let [stored_revision, local_revision] =
            [&stored, &local].map(|image| image.as_ref().map(|image| image.state.revision()));
        let is_from_database = stored_revision >= local_revision;
        let (best, other) = if is_from_database { (stored, local) } else { (local, stored) };
        let no_state =
            "neither this node nor the database has the cluster's state: use another node, or restore a backup";
        let best = best.ok_or_else(|| refused(Code::NotFound, no_state.into()))?;

        let memberships: Vec<_> = other.iter().chain([&best]).map(|image| &image.membership).collect();
        let peers = self.poll_until_halted(best.cluster, &memberships).await;
        let (node, membership) = match own_cluster {
            Some(_) => (self.check_listed(&best.membership)?, best.membership),
            None => (FIRST, self.sole_membership(&peers)?),
        };

        let replaces = head.as_ref().map(|head| head.leadership.cluster);
        let highest = own_cluster.into_iter().chain(replaces).map(generation_of).max().unwrap_or_default();
        let generation = choose_generation(highest, best.state.revision(), &peers, generation)?;
        // A dry run, so that a state that cannot be carried over fails before the wait.
        next_state(&best.state, generation.0, best.state.now())?;

        if let Some(head) = &head {
            let halted = self.halt(head, RECOVERING).await?;
            if is_converted(&halted) || halted.last_index != head.last_index {
                return Err(changed_meanwhile());
            }
        }
        Ok(Some(Transition {
            cluster: ClusterId::of(best.cluster).restored(generation, random::unique()).id(),
            replaces,
            state: best.state,
            is_from_database,
            may_lack_commits: true,
            recorded_wait: head.map(|head| head.recovery_wait).unwrap_or_default().max(read_wait(self.data.path())),
            membership,
            node,
            index: best.index,
        }))
    }

    /// Installs the new generation. Every session of the old one must have expired, and its grace period passed.
    pub async fn finish_recovery(&mut self, next: &Transition) -> Result<(), StartError> {
        // A node may have returned during the wait.
        let peers = self.poll_until_halted(next.cluster, &[&next.membership]).await;
        if self.head().await?.map(|head| head.leadership.cluster) != next.replaces {
            return Err(changed_meanwhile());
        }
        choose_generation(0, next.state.revision(), &peers, Some(ClusterId::of(next.cluster).generation()))?;
        let image = next.image(UnixMillis(wall_millis()))?;
        if !offline::store(&mut self.tables, image.clone(), next.replaces, self.data.path()).await? {
            return Err(changed_meanwhile());
        }
        self.start_from(image, next.node).await
    }

    /// Gives the other nodes time to notice what happened to the tables.
    async fn poll_until_halted(&self, cluster: u128, memberships: &[&Membership]) -> Vec<(String, Peer)> {
        let deadline =
            Instant::now() + resumes_within(&self.database, self.settings.timing, allowance(&self.database, None));
        loop {
            let peers = self.query_peers(cluster, memberships).await;
            if Instant::now() >= deadline
                || peers.iter().all(|(_, peer)| !matches!(peer, Peer::Serving | Peer::Waiting { .. }))
            {
                return peers;
            }
            sleep(self.settings.timing.election_min).await;
        }
    }

    /// Returns the membership of a cluster whose nodes are all lost.
    fn sole_membership(&self, peers: &[(String, Peer)]) -> Result<Membership, StartError> {
        if let Some((name, _)) = peers.iter().find(|(_, peer)| *peer != Peer::Silent) {
            let reason =
                format!("this data directory is empty, but {name} is running: recover there, then join this node");
            return Err(refused(Code::DatabaseLostCommits, reason));
        }
        let nodes = BTreeMap::from([(FIRST, self.settings.node_info())]);
        Ok(Membership { voters: vec![BTreeSet::from([FIRST])], nodes })
    }
}

/// Returns the generation that continues from the revision `own_revision`. This node and the tables know of `highest`.
fn choose_generation(
    mut highest: u16,
    own_revision: Revision,
    peers: &[(String, Peer)],
    requested: Option<Generation>,
) -> Result<Generation, StartError> {
    let mut silent = Vec::new();
    for (name, peer) in peers {
        match peer {
            Peer::Silent => silent.push(name.as_str()),
            Peer::Serving | Peer::Waiting { .. } => {
                let reason = format!(
                    "{name} has not stopped serving, and may use another primary: fence the old primary and let \
                     {name} reach this database, or stop its agent"
                );
                return Err(refused(Code::DatabaseLostCommits, reason));
            }
            Peer::Refuses(reason) => {
                let reason = format!("{name} is running, but does not report its state ({reason}): stop its agent");
                return Err(refused(Code::DatabaseLostCommits, reason));
            }
            Peer::Halted { revision, .. } if *revision > own_revision => {
                let reason = format!(
                    "{name} is further ahead (revision {revision}; {own_revision} here): start this node's agent, and \
                     recover on {name}"
                );
                return Err(refused(Code::DatabaseLostCommits, reason));
            }
            Peer::Halted { generation, .. } => highest = highest.max(*generation),
        }
    }

    let next = highest.saturating_add(1);
    let reason = match requested {
        Some(requested) if requested.0 > highest => return Ok(requested),
        None if silent.is_empty() => return Ok(Generation(next)),
        Some(requested) => format!("the generation must be higher than {highest}; got {}", requested.0),
        None => format!(
            "no response from {}, which may still serve or know a later generation. Start the agent there. If it is \
             certain to be down, pass --generation {next}, or more if an earlier recovery printed {next} or more",
            silent.join(", ")
        ),
    };
    Err(refused(Code::BadValue, reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(peer: Peer, requested: Option<u16>) -> Option<u16> {
        choose_generation(2, Revision(10), &[("n2".into(), peer)], requested.map(Generation))
            .ok()
            .map(|chosen| chosen.0)
    }

    #[test]
    fn the_generation_is_above_that_of_every_node() {
        let halted = |generation| Peer::Halted { generation, revision: Revision(10) };
        assert_eq!([chosen(halted(0), None), chosen(halted(5), None)], [Some(3), Some(6)]);
        assert_eq!(chosen(halted(5), Some(5)), None);
    }

    #[test]
    fn the_operator_can_vouch_only_for_a_silent_node() {
        assert_eq!([None, Some(2), Some(9)].map(|requested| chosen(Peer::Silent, requested)), [None, None, Some(9)]);
        for peer in
            [Peer::Serving, Peer::Refuses(String::new()), Peer::Halted { generation: 2, revision: Revision(11) }]
        {
            assert_eq!(chosen(peer, Some(9)), None);
        }
    }
}
