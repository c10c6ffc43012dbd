//! Pins a client to the first cluster that it reaches, and to later recovery generations of that cluster.
//!
//! Invariant: a client never switches to an earlier generation or another cluster, whatever responds at its addresses.
//! A cluster restored next to the running one therefore takes over its members once, without flapping. An agent
//! persists the pin across restarts.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fs, io};

use leaseward_os::{Durability, Replacement};
use leaseward_raft_proto::cluster_id::{ClusterId, ClusterRelation};
use leaseward_raft_proto::net::connection::CallError;
use leaseward_state::Code;
use tokio::time::Instant;
use tracing::{info, warn};

/// The shortest interval between two warnings that another cluster responds.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The cluster and generation that a client is bound to. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterPin(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    cluster: Option<u128>,
    /// The file in which the pin is persisted, if any.
    file: Option<PathBuf>,
    /// The ID was read from the file, so the client connects without comparing its addresses.
    is_loaded: bool,
    /// When the last warning about another cluster was logged.
    warned_at: Option<Instant>,
}

impl ClusterPin {
    /// Loads the pin from this file, and saves it there from now on. It syncs nothing, so that a restart does not wait
    /// for the disk. The process that wrote the file may have died before its name was durable, so the caller must sync
    /// the directory before it opens a session.
    ///
    /// # Errors
    /// An I/O error, or a malformed file.
    pub(crate) fn persist_in(&self, file: PathBuf) -> io::Result<()> {
        let mut inner = self.lock();
        match fs::read_to_string(&file) {
            Ok(text) => {
                let malformed =
                    |_| io::Error::new(io::ErrorKind::InvalidData, format!("invalid cluster ID in {}", file.display()));
                let cluster = u128::from_str_radix(text.trim(), 16).map_err(malformed)?;
                inner.cluster = Some(cluster);
                inner.is_loaded = true;
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        inner.file = Some(file);
        Ok(())
    }

    /// Returns whether the client has not reached a cluster yet.
    pub(crate) fn is_unset(&self) -> bool {
        self.lock().cluster.is_none()
    }

    /// Returns true once after the ID was read from a file.
    #[cfg(feature = "server")]
    pub(crate) fn take_loaded(&self) -> bool {
        std::mem::take(&mut self.lock().is_loaded)
    }

    /// Returns the part of the pinned ID that survives a restore.
    pub(crate) fn lineage(&self) -> Option<u64> {
        self.lock().cluster.map(|cluster| ClusterId::of(cluster).lineage())
    }

    /// Returns whether the client is pinned to this cluster.
    pub(crate) fn is_of(&self, cluster: u128) -> bool {
        self.lock().cluster == Some(cluster)
    }

    /// Checks a node's cluster ID against the pin, and advances the pin to a later generation.
    ///
    /// # Errors
    /// [`CallError::Broken`] if the client must not use that node. Another address may lead to the right cluster.
    pub(crate) fn check_and_update(&self, cluster: u128) -> Result<(), CallError> {
        let mut inner = self.lock();
        let relation = inner.cluster.map(|pinned| ClusterId::of(pinned).meets(ClusterId::of(cluster)));
        let reason = match relation {
            Some(ClusterRelation::Same) => return Ok(()),
            None | Some(ClusterRelation::Later) => {
                if relation.is_some() {
                    info!(
                        cluster = format!("{cluster:032x}"),
                        "the cluster was restored from a backup; switching to the new generation"
                    );
                }

                // Persisted before the first request, so that a restarted agent does not return to the earlier
                // generation.
                if let Some(file) = &inner.file
                    && let Err(error) = write(file, cluster)
                {
                    warn!(%error, file = %file.display(), "failed to persist the cluster ID");
                    return Err(CallError::Broken(format!("failed to persist the cluster ID: {error}")));
                }

                inner.cluster = Some(cluster);
                inner.warned_at = None;
                return Ok(());
            }
            Some(_) => inner.cluster.and_then(|pinned| pin_conflict(pinned, cluster)).unwrap_or_default(),
        };

        // The client keeps retrying this node, so the warning is rate-limited.
        if inner.warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WARNING_INTERVAL) {
            inner.warned_at = Some(Instant::now());
            warn!(cluster = format!("{cluster:032x}"), "{}: {reason}", Code::ForeignCluster);
        }
        Err(CallError::Broken(format!("{}: {reason}", Code::ForeignCluster)))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // A panic under the lock cannot leave the pin inconsistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reads a file that holds a cluster ID, such as the pin `cluster` in an agent's directory.
#[cfg(feature = "server")]
#[must_use]
pub fn read_id(file: &Path) -> Option<u128> {
    u128::from_str_radix(fs::read_to_string(file).ok()?.trim(), 16).ok()
}

/// Returns why a machine that is pinned to `pinned` does not use a node of the cluster `remote`, if it does not.
#[cfg_attr(not(feature = "server"), expect(unreachable_pub, reason = "only the daemon needs it"))]
#[must_use]
pub fn pin_conflict(pinned: u128, remote: u128) -> Option<String> {
    let (pinned, remote) = (ClusterId::of(pinned), ClusterId::of(remote));
    let (pinned_generation, other) = (pinned.generation().0, remote.generation().0);
    let conflict = match pinned.meets(remote) {
        ClusterRelation::Same | ClusterRelation::Later => return None,
        _ if pinned.lineage() != remote.lineage() => return Some("the node belongs to another cluster".to_owned()),
        ClusterRelation::Earlier => {
            format!("generation {other}, and this machine has already used generation {pinned_generation}")
        }
        ClusterRelation::Foreign => format!("a second generation {other}, and this machine has used the first"),
    };
    Some(format!(
        "the node belongs to {conflict}; its fencing tokens would go back. If its cluster is to continue, stop all its \
         nodes, and run `leaseward node recover DIR --generation {}` on one",
        pinned_generation.saturating_add(1)
    ))
}

/// Replaces the file atomically.
fn write(file: &Path, cluster: u128) -> io::Result<()> {
    Replacement::new(file, Durability::Durable).write(format!("{cluster:032x}\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use leaseward_state::Generation;

    use super::*;

    #[test]
    fn member_moves_to_a_later_generation_once_and_persists_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cluster");
        let first = ClusterId::first(0x77 << 64 | 3);
        let second = first.restored(Generation(1), 4);
        let fork = first.restored(Generation(1), 5);
        let foreign = ClusterId::first(0x78 << 64 | 3);

        let pin = ClusterPin::default();
        pin.persist_in(file.clone()).unwrap();
        assert!(pin.check_and_update(first.id()).is_ok(), "the first cluster is pinned");
        assert!(pin.check_and_update(foreign.id()).is_err());
        assert!(pin.check_and_update(second.id()).is_ok(), "the restored cluster takes it over");
        for _ in 0..3 {
            // The two generations respond alternately.
            assert!(pin.check_and_update(first.id()).is_err(), "an earlier generation is refused");
            assert!(pin.check_and_update(second.id()).is_ok());
            assert!(pin.check_and_update(fork.id()).is_err_and(|error| error.to_string().contains("--generation 2")));
        }
        assert!(pin.is_of(second.id()) && !pin.is_of(first.id()));

        let reloaded = ClusterPin::default();
        reloaded.persist_in(file.clone()).unwrap();
        assert!(reloaded.check_and_update(first.id()).is_err(), "an earlier generation is refused after a restart");
        assert!(reloaded.check_and_update(second.id()).is_ok());
        fs::write(&file, "nonsense").unwrap();
        assert!(ClusterPin::default().persist_in(file).is_err());
    }
}
