//! Creates the data directory of a restored cluster's first voter: an identity and a snapshot, without a log.
//!
//! The voter's name and addresses are not known here. It fills them in at its first start.
//!
//! Invariants:
//! - The result is an ordinary data directory, which needs no special startup.
//! - The files of an earlier node are set aside, and never overwritten.
//! - An interrupted restore cannot be started; see `unfinished.rs`.
//!
//! [`StoppedNode`] starts a new generation in place instead, for a cluster with a leasing database.

mod convert;
pub(crate) mod peers;
mod recover;
mod stopped;
pub(crate) mod unfinished;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use leaseward_state::{Code, State};

use crate::replica::error::StartError;
use crate::storage::cluster_id::ClusterId;
use crate::storage::identity::DataDir;
use crate::storage::snapshot::{SnapshotError, Snapshots};
use crate::storage::store::AppliedPosition;
use crate::stored::{LogPosition, Membership, StoredMembership};
use crate::types::{NodeId, NodeInfo, VotingEligibility};

pub use self::stopped::{StoppedNode, Transition};
pub use self::unfinished::{RESTORED_CA, Unfinished, check_finished};

/// The ID of a cluster's first node.
const FIRST: NodeId = 1;

/// Checks that a restore may write into `dir`, and creates it if it is missing.
///
/// # Errors
/// [`StartError`] with `LW0616` if anything but `lost+found` is in it.
pub fn claimable(dir: &Path) -> Result<(), StartError> {
    let io = |error| StartError::Io { what: format!("cannot use {}", dir.display()), error };
    fs::create_dir_all(dir).map_err(io)?;
    // Every new file system has this directory.
    match fs::read_dir(dir)
        .map_err(io)?
        .find(|entry| !entry.as_ref().is_ok_and(|entry| entry.file_name() == "lost+found"))
    {
        None => Ok(()),
        Some(_) => Err(occupied(dir)),
    }
}

fn occupied(dir: &Path) -> StartError {
    StartError::Refused { code: Code::TargetExists.into(), why: format!("{} is not empty", dir.display()) }
}

/// Makes `dir` the data directory of this generation's first voter, with this state. Durable when it returns.
///
/// # Errors
/// [`StartError`]; the directory must then be emptied before another attempt.
pub fn lay_down(dir: &Path, cluster: ClusterId, state: &State) -> Result<(), StartError> {
    let mut data = DataDir::open(dir)?;
    if data.identity().is_some() {
        return Err(occupied(dir));
    }
    write_start(&mut data, cluster, state)
}

fn write_start(data: &mut DataDir, cluster: ClusterId, state: &State) -> Result<(), StartError> {
    let io = |error| StartError::Io { what: "cannot write the snapshot".into(), error };
    let snapshots = Snapshots::open(&data.join("snapshots"), cluster.id()).map_err(io)?;
    // Term 0 precedes every election, so the first leader's entries follow this position.
    let position = LogPosition { term: 0, node: FIRST, index: 1 };
    let placeholder = NodeInfo {
        name: String::new(),
        peer_address: String::new(),
        api_address: String::new(),
        standing: VotingEligibility::Voter,
        replaces: None,
    };
    let membership =
        Membership { voters: vec![BTreeSet::from([FIRST])], nodes: BTreeMap::from([(FIRST, placeholder)]) };
    let applied =
        AppliedPosition { position: Some(position), membership: StoredMembership { at: Some(position), membership } };

    snapshots.write(state, &applied).map_err(|error| match error {
        SnapshotError::Io(error) => io(error),
        other => StartError::Core(other.to_string()),
    })?;
    data.claim(cluster.id(), FIRST, cluster.generation().0)?;
    Ok(())
}
