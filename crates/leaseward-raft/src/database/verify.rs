//! Decides whether the tables still hold every commit of this cluster (rule R7). Pure.

use leaseward_postgres::{Head, Poll, Position, SCHEMA_VERSION};

use crate::storage::cluster_id::{ClusterId, ClusterRelation};
use crate::stored::LogPosition;

/// Why a node must not use the tables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum VerifyError {
    /// Commits may be lost, and every node can see that.
    VisibleToAll(String),
    /// Commits are lost, and only this node may know. It must halt the cluster of this row.
    VisibleLocally(Box<Head>, String),
    /// As `VisibleLocally`, unless this host is the old primary of a lossless failover. That one can no longer commit.
    Behind(Box<Head>, String),
    /// The tables hold a later generation of the cluster.
    Recovered,
    /// The tables have this later schema version.
    Newer(u64),
}

/// Checks a poll that started after this node had applied the entry `last_committed`.
pub(crate) fn verify(
    poll: Option<Poll>,
    cluster: u128,
    last_committed: Option<LogPosition>,
    lossless_failover: bool,
) -> Result<Poll, VerifyError> {
    let visible_to_all = |reason: &str| Err(VerifyError::VisibleToAll(reason.to_owned()));
    let Some(poll) = poll else {
        return visible_to_all(
            "the cluster's tables are missing or empty: they were reset, or this is another database",
        );
    };
    let head = &poll.head;
    let visible_locally = |reason: String| Err(VerifyError::VisibleLocally(Box::new(head.clone()), reason));
    let (own_cluster, stored) = (ClusterId::of(cluster), ClusterId::of(head.leadership.cluster));

    if head.version > SCHEMA_VERSION {
        return Err(VerifyError::Newer(head.version));
    }
    if own_cluster.lineage() != stored.lineage() {
        return visible_to_all("the tables belong to another cluster");
    }
    if let Some(reason) = &head.halted {
        return visible_to_all(reason);
    }
    if head.is_copy {
        return visible_to_all("the tables were restored from a dump, or edited");
    }
    if head.lacks_rows {
        return visible_locally("rows of the log or the snapshot were deleted".to_owned());
    }

    match own_cluster.meets(stored) {
        ClusterRelation::Same => {}
        ClusterRelation::Later => return Err(VerifyError::Recovered),
        ClusterRelation::Earlier | ClusterRelation::Foreign => {
            return visible_locally(format!(
                "the database has lost the recovery to generation {}",
                own_cluster.generation().0
            ));
        }
    }

    // An entry that was purged cannot be compared. The node then starts again from the snapshot.
    if let Some(LogPosition { term, node, index }) = last_committed.filter(|at| at.index >= head.first_index)
        && (poll.verified != Some(Position { index, term, leader: node }) || index > head.last_index)
    {
        let cause = if head.is_promoted {
            "a promotion or a pg_upgrade of the database has lost"
        } else {
            "the database has lost"
        };
        let reason = format!("{cause} the committed log entry {index}");
        // A leader on the promoted standby pushes its entries to followers that may still poll the old primary.
        if lossless_failover && !head.is_promoted && term > head.leadership.term {
            return Err(VerifyError::Behind(Box::new(head.clone()), reason));
        }
        return visible_locally(reason);
    }

    if head.is_promoted && !lossless_failover {
        return visible_to_all(
            "the database's timeline has changed, because a standby was promoted or pg_upgrade has run; it may lack \
             commits, and leasing.lossless_failover is not set",
        );
    }
    Ok(poll)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use leaseward_state::Generation;

    use super::*;

    fn generation(number: u16, salt: u128) -> u128 {
        ClusterId::first(7 << 64).restored(Generation(number), salt).id()
    }

    fn error_after(lossless_failover: bool, change: impl FnOnce(&mut Poll)) -> Option<VerifyError> {
        let mut poll = Poll::default();
        (poll.head.leadership.cluster, poll.head.first_index, poll.head.last_index) = (generation(1, 0), 1, 20);
        poll.verified = Some(Position { index: 10, term: 3, leader: 1 });
        change(&mut poll);
        verify(Some(poll), generation(1, 0), Some(LogPosition { term: 3, node: 1, index: 10 }), lossless_failover).err()
    }

    #[test]
    fn a_log_that_continues_or_was_compacted_is_accepted() {
        assert_eq!(error_after(false, |_| ()), None);
        assert_eq!(error_after(false, |poll| (poll.verified, poll.head.first_index) = (None, 11)), None);
    }

    #[test]
    fn a_lost_entry_halts_the_cluster_whatever_is_declared() {
        let other = |term, leader| Some(Position { index: 10, term, leader });
        for stored in [None, other(4, 1), other(3, 2)] {
            let verify_error = error_after(true, |poll| (poll.verified, poll.head.is_promoted) = (stored, true));
            assert_matches!(verify_error, Some(VerifyError::VisibleLocally(..)), "{stored:?}");
        }
    }

    #[test]
    fn only_a_host_that_lacks_a_whole_term_may_be_the_old_primary() {
        let lacking = |is_lossless, term| {
            error_after(is_lossless, |poll| (poll.verified, poll.head.leadership.term) = (None, term))
        };
        assert_matches!(lacking(true, 2), Some(VerifyError::Behind(..)));
        assert_matches!(lacking(true, 3), Some(VerifyError::VisibleLocally(..)));
        assert_matches!(lacking(false, 2), Some(VerifyError::VisibleLocally(..)));
    }

    #[test]
    fn only_a_promotion_can_be_declared_lossless() {
        assert_matches!(error_after(false, |poll| poll.head.is_promoted = true), Some(VerifyError::VisibleToAll(_)));
        assert_eq!(error_after(true, |poll| poll.head.is_promoted = true), None);
        assert_matches!(error_after(true, |poll| poll.head.is_copy = true), Some(VerifyError::VisibleToAll(_)));
    }

    #[test]
    fn only_a_later_generation_is_followed_and_a_foreign_cluster_is_left_alone() {
        let error_for_cluster = |cluster| error_after(false, |poll| poll.head.leadership.cluster = cluster);
        assert_eq!(error_for_cluster(generation(2, 0)), Some(VerifyError::Recovered));
        for rival in [generation(0, 0), generation(1, 5)] {
            assert_matches!(error_for_cluster(rival), Some(VerifyError::VisibleLocally(head, _)) if head.leadership.cluster == rival);
        }
        assert_matches!(error_for_cluster(9 << 64), Some(VerifyError::VisibleToAll(_)));
    }
}
