//! Moves a stopped cluster to the other backend, as its next generation. Every node converts its own data directory.
//!
//! Invariants:
//! - Only Raft's sole voter fills the tables. It has every commit, and the others cannot elect a leader without it. It
//!   can no longer start with Raft by the time that the tables are filled.
//! - The first conversion to Raft halts the tables. Every node derives the same ID and snapshot from them, so the order
//!   of the nodes does not matter.
//! - A half-converted directory does not start, and a converted one is never converted to the same backend again.

use leaseward_postgres::Head;
use leaseward_state::{Code, Generation, UnixMillis};

use super::peers::Peer;
use super::stopped::{CONVERTED, StoppedNode, Transition, changed_meanwhile, generation_of, is_converted};
use crate::codec;
use crate::database::offline::{self, Image, Verdict};
use crate::replica::error::StartError;
use crate::replica::health::marker::Divergence;
use crate::replica::log::attach::refused;
use crate::runtime::clock::wall_millis;
use crate::runtime::random;
use crate::storage::cluster_id::ClusterId;
use crate::storage::identity::Backend;

const REPLACING: &str = "a restored backup is replacing this cluster";

fn still_runs(name: &str) -> StartError {
    refused(Code::BackendMismatch, format!("{name} is still running: stop the agent of every node first"))
}

fn needs_recovery(reason: &str) -> StartError {
    refused(Code::DatabaseLostCommits, format!("{reason}: run `leaseward leasing recover` first"))
}

impl StoppedNode {
    /// Reads the state to convert. Returns `None` if no second step is needed: the directory was converted before, or
    /// now belongs to the generation that another node has put in the database.
    pub async fn begin_conversion(&mut self, to: Backend) -> Result<Option<Transition>, StartError> {
        self.identity()?;
        let unfinished = match self.converting()? {
            Some((other, _)) if other != to => {
                let reason =
                    format!("a conversion was interrupted: finish it with `leaseward leasing convert --to {other}`");
                return Err(refused(Code::BackendMismatch, reason));
            }
            None if Backend::of(self.data.path())? == to => return Ok(None),
            stored => stored.map(|(_, cluster)| cluster),
        };
        match to {
            Backend::Raft => self.leave_database().await.map(Some),
            Backend::Postgres => self.leave_raft(unfinished).await,
        }
    }

    /// Starts the new generation on the backend `to`, which must have the config content.
    pub async fn finish_conversion(&mut self, to: Backend, next: &Transition) -> Result<(), StartError> {
        // A node may have returned during the wait.
        if next.may_lack_commits {
            self.peers(next.cluster, &[&next.membership]).check_down().await?;
        }
        // Raft's nodes must all get the same state, so they do not read their clocks.
        let image = next.image(if to == Backend::Raft { next.state.now() } else { UnixMillis(wall_millis()) })?;
        self.mark_converting(to, next.cluster)?;
        if to == Backend::Postgres
            && !offline::store(&mut self.tables, image.clone(), next.replaces, self.data.path()).await?
        {
            return Err(changed_meanwhile());
        }
        self.start_from(image, next.node).await?;
        self.mark_converted(to)
    }

    async fn leave_database(&mut self) -> Result<Transition, StartError> {
        let mut head = self.head().await?.ok_or_else(|| needs_recovery("the cluster's tables are missing or empty"))?;
        let (local, applied) = self.local().await?;
        if !is_converted(&head) {
            if let Verdict::VisibleToAll(reason) | Verdict::VisibleLocally(reason) =
                self.verdict(&head, applied).await?
            {
                return Err(needs_recovery(&reason));
            }
            if self.has_leader(&head).await? {
                return Err(still_runs("the cluster"));
            }
            // These tables may be an idle copy of those that the other nodes use.
            let image = self.load_all(&head).await?;
            if self.peers(image.cluster, &[&image.membership]).has_leader().await {
                return Err(still_runs("the cluster"));
            }
            head = self.halt(&head, CONVERTED).await?;
            if !is_converted(&head) {
                return Err(changed_meanwhile());
            }
        }

        let Image { cluster: old, index, state, membership } = self.load_all(&head).await?;
        // Nodes that read different logs must not get the same ID.
        let salt =
            blake3::hash(&codec::encode(&(old, head.leadership.term, head.leadership.leader, index, state.now())));
        let salt = u128::from_le_bytes(*salt.as_bytes().first_chunk().expect("a hash has 32 bytes"));
        let cluster = ClusterId::of(old).restored(Generation(generation_of(old) + 1), salt).id();

        let own = self.identity()?;
        let is_ahead =
            own.generation > generation_of(old) || local.is_some_and(|local| local.state.revision() > state.revision());
        if is_ahead && own.cluster != cluster {
            let reason = "this node has commits that the converted tables lack: stop every node, move the converted \
                       nodes' data away, empty the table `head`, and run `leaseward leasing recover` here with a \
                       --generation above every one that was printed";
            return Err(refused(Code::DatabaseLostCommits, reason.into()));
        }

        let (replaces, node) = (Some(old), own.node);
        Ok(Transition {
            cluster,
            replaces,
            state,
            is_from_database: true,
            may_lack_commits: false,
            recorded_wait: head.recovery_wait,
            membership,
            node,
            index,
        })
    }

    /// Reads the whole log, of a cluster that lists this node.
    async fn load_all(&mut self, head: &Head) -> Result<Image, StartError> {
        let image = self.load(head).await?.filter(|image| image.index >= head.last_index);
        let image = image.ok_or_else(|| needs_recovery("rows of the log or the snapshot are missing"))?;
        self.check_listed(&image.membership)?;
        Ok(image)
    }

    /// `unfinished` is the ID that an interrupted attempt may have installed.
    async fn leave_raft(&mut self, unfinished: Option<u128>) -> Result<Option<Transition>, StartError> {
        let own = self.identity()?;
        let (local, _) = self.local().await?;
        let sole_voter = local.filter(|local| local.membership.voters.iter().flatten().eq([&own.node]));
        self.tables.create_schema().await?;
        let head = self.head().await?;

        // If the tables already hold the new generation, this node only has to enter it.
        let is_successor = |stored: u128| match unfinished {
            Some(target) => stored == target || generation_of(stored) > generation_of(target),
            None => sole_voter.is_none() && generation_of(stored) > own.generation,
        };
        if let Some(head) = head.as_ref().filter(|head| is_successor(head.leadership.cluster) && !is_converted(head)) {
            self.load_all(head).await?;
            self.mark_converting(Backend::Postgres, head.leadership.cluster)?;
            self.enter(head.leadership.cluster, own.node)?;
            return self.mark_converted(Backend::Postgres).map(|()| None);
        }

        let Some(Image { index, state, mut membership, .. }) = sole_voter else {
            let reason = "this node is not the only voter, so it may lack commits. While the Raft cluster runs, use \
                       `leaseward node demote` on all nodes but one, and convert that one first";
            return Err(refused(Code::BackendMismatch, reason.into()));
        };
        if let Some(divergence) = Divergence::recorded(self.data.path()) {
            return Err(refused(Code::Quarantined, format!("this node has stopped serving: {}", divergence.why)));
        }

        // A restored node has no name before its first start.
        if let Some(node) = membership.nodes.get_mut(&own.node).filter(|node| node.peer_address.is_empty()) {
            *node = self.settings.node_info();
        }
        let node = self.check_listed(&membership)?;
        let peers = self.query_peers(own.cluster, &[&membership]).await;
        if let Some((name, _)) = peers.iter().find(|(_, peer)| *peer != Peer::Silent) {
            return Err(still_runs(name));
        }

        if let Some(head) = &head {
            self.retire(head, own.generation).await?;
        }
        let generation = Generation(unfinished.map_or(own.generation, generation_of) + 1);
        Ok(Some(Transition {
            cluster: ClusterId::of(own.cluster).restored(generation, random::unique()).id(),
            replaces: head.as_ref().map(|head| head.leadership.cluster),
            state,
            is_from_database: false,
            recorded_wait: head.as_ref().map(|head| head.recovery_wait).unwrap_or_default(),
            may_lack_commits: unfinished.is_some() || head.is_some_and(|head| !is_converted(&head)),
            membership,
            node,
            index,
        }))
    }

    /// Halts the tables of a generation before `own`.
    async fn retire(&mut self, head: &Head, own: u16) -> Result<(), StartError> {
        let stored = generation_of(head.leadership.cluster);
        if stored >= own {
            let reason = format!(
                "the database holds generation {stored}, and this data directory only {own}: to replace the database's \
                 state, restore a backup with a --generation above {stored}"
            );
            return Err(refused(Code::BackendMismatch, reason));
        }
        if self.has_leader(head).await? {
            return Err(still_runs("the cluster in the database"));
        }
        self.halt(head, REPLACING).await.map(drop)
    }
}
