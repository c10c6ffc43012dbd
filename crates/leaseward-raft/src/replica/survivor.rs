//! Everything that one node knows, for recovery after the loss of a majority.
//!
//! Invariant: the result includes the whole log. Entries that this node does not know to be committed may have been
//! acknowledged by the leader, and the stored state may lag behind the log.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use leaseward_state::{Code, State, Term};

use crate::consensus::leader_contact::LastLeaderAck;
use crate::consensus::log_store::LogStore;
use crate::consensus::state_machine::{Published, apply_batch};
use crate::database::offline::Image;
use crate::replica::error::StartError;
use crate::replica::health::marker::Divergence;
use crate::replica::{Replica, open};
use crate::runtime::background;
use crate::settings::Settings;
use crate::storage::identity::{DataDir, Identity};
use crate::storage::snapshot::Snapshots;
use crate::stored::{LogPosition, Payload};
use crate::types::Batch;

/// The data directory of a stopped node. The node cannot start until this is dropped.
#[derive(Debug)]
pub struct Survivor {
    /// The ID of its cluster.
    pub cluster: u128,
    /// The state after the last entry of its log.
    pub state: State,
    /// The names of the other nodes.
    pub others: Vec<String>,
    /// Why the node had stopped serving, if its state differed from the others'.
    pub divergence: Option<String>,
    superseded_by: Option<u128>,
    peers: BTreeMap<String, String>,
    data: DataDir,
}

impl Survivor {
    /// Opens a data directory as the node would, without contacting any peer.
    ///
    /// # Errors
    /// [`StartError`]: `LW0606` if the node runs, `LW0404` if the directory is not a node's.
    pub async fn open(dir: &Path) -> Result<Self, StartError> {
        let io = |error| StartError::Io { what: format!("cannot read {}", dir.display()), error };
        let not_a_node = || StartError::Refused {
            code: Code::NotFound.into(),
            why: format!("{} holds no Raft log: name the `node.data` of a voter, standby or witness", dir.display()),
        };
        if !dir.join("identity").try_exists().map_err(io)? {
            return Err(not_a_node());
        }

        let data = DataDir::open(dir)?;
        let identity = data.identity().ok_or_else(not_a_node)?;
        let (Image { cluster, state, membership, .. }, _) = read_image(&data, identity).await?;
        let others = membership.nodes.into_iter().filter(|(id, _)| *id != identity.node);
        let (others, peers) = others.map(|(_, node)| (node.name.clone(), (node.peer_address, node.name))).unzip();
        let (divergence, superseded_by) =
            Divergence::recorded(dir).map(|marker| (marker.why, marker.superseded_by)).unzip();
        Ok(Self { cluster, state, others, divergence, superseded_by: superseded_by.flatten(), peers, data })
    }

    /// Returns the ID of the later generation that superseded the node, if any.
    #[must_use]
    pub fn superseded_by(&self) -> Option<u128> {
        self.superseded_by
    }

    pub(crate) fn into_directory(self) -> DataDir {
        self.data
    }
}

/// Returns the names of a survivor's peers, by address.
#[must_use]
pub fn peers_of(survivor: &Survivor) -> BTreeMap<String, String> {
    survivor.peers.clone()
}

/// Returns the cluster as of the end of a stopped node's log, and the last entry of its stored state.
pub(crate) async fn read_image(
    data: &DataDir,
    identity: &Identity,
) -> Result<(Image, Option<LogPosition>), StartError> {
    let dir = data.path();
    let io = |error| StartError::Io { what: format!("cannot read {}", dir.display()), error };
    let snapshots = Snapshots::open(&data.join("snapshots"), identity.cluster).map_err(io)?;
    let unspecified = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    let settings =
        Settings { advertise: String::new(), fatal: Arc::new(|_| ()), ..Settings::new("", dir, unspecified) };
    let (opened, published, store_thread) =
        open::stores(&settings, data, identity, &snapshots, LastLeaderAck::default(), false).await?;

    let applied = published.borrow().clone();
    let (position, membership) = (applied.applied.position, opened.membership.clone());
    let index = opened.log.last().map_or(0, |last| last.index).max(position.map_or(0, |at| at.index));
    let state = replay(applied, opened.log.clone()).await;

    opened.close(store_thread).await;
    Ok((Image { cluster: identity.cluster, index, state: state?, membership }, position))
}

impl Replica {
    /// Returns the state after the last entry of this node's log, committed or not. Needs no leader.
    ///
    /// # Errors
    /// [`StartError`] if the log cannot be read, or holds nothing yet.
    pub async fn state_at_end_of_log(&self) -> Result<State, StartError> {
        let applied = self.published().borrow().clone();
        replay(applied, self.parts.view.log_store().clone()).await
    }
}

async fn replay(from: Published, log: LogStore) -> Result<State, StartError> {
    let unreadable = |why: String| StartError::Refused { code: Code::CorruptData.into(), why };
    let work = move || {
        let mut state = Arc::unwrap_or_clone(from.state);
        let first = from.applied.position.map_or(0, |at| at.index + 1);
        let entries = log.entries_from(first).map_err(|error| unreadable(error.to_string()))?;
        if first == 0 && entries.is_empty() {
            return Err(StartError::Refused {
                code: Code::NotFound.into(),
                why: "this node has not received any state: use another one".into(),
            });
        }

        for (index, entry) in (first..).zip(entries) {
            if entry.position.index != index {
                return Err(unreadable(format!("the log lacks entry {index}")));
            }
            if let Payload::Commands { at, requests, elapsed } = entry.payload {
                apply_batch(&mut state, Term(entry.position.term), Batch { at, elapsed, requests });
                state.take_touched();
            }
        }
        Ok(state)
    };
    background::blocking(work).await.map_err(|error| unreadable(error.to_string()))?
}
