//! Decides whether the tables still hold every commit of this cluster (rule R7). Pure.

use leaseward_postgres::{Head, Poll, Position, SCHEMA_VERSION};

use crate::storage::cluster_id::{ClusterId, ClusterRelation};
use crate::stored::LogPosition;

/// Why a node must not use the tables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Objection {
    /// Commits may be lost, and every node can see that.
    Evident(String),
    /// Commits are lost, and only this node may know. It must halt the cluster of this row.
    Witnessed(Box<Head>, String),
    /// As `Witnessed`, unless this host is the old primary of a lossless failover. That one can no longer commit.
    Behind(Box<Head>, String),
    /// The tables hold a later generation of the cluster.
    Recovered,
    /// The tables have this later schema version.
    Newer(u64),
}

/// Checks a poll that started after this node had applied the entry `known`.
pub(crate) fn verify(
    poll: Option<Poll>,
    cluster: u128,
    known: Option<LogPosition>,
    lossless_failover: bool,
) -> Result<Poll, Objection> {
    let evident = |why: &str| Err(Objection::Evident(why.to_owned()));
    let Some(poll) = poll else {
        return evident("the cluster's tables are missing or empty: they were reset, or this is another database");
    };
    let head = &poll.head;
    let witnessed = |why: String| Err(Objection::Witnessed(Box::new(head.clone()), why));
    let (own, found) = (ClusterId::of(cluster), ClusterId::of(head.reign.cluster));
    if head.version > SCHEMA_VERSION {
        return Err(Objection::Newer(head.version));
    }
    if own.lineage() != found.lineage() {
        return evident("the tables belong to another cluster");
    }
    if let Some(why) = &head.halted {
        return evident(why);
    }
    if head.is_copy {
        return evident("the tables were restored from a dump, or edited");
    }
    if head.lacks_rows {
        return witnessed("rows of the log or the snapshot were deleted".to_owned());
    }
    match own.meets(found) {
        ClusterRelation::Same => {}
        ClusterRelation::Later => return Err(Objection::Recovered),
        ClusterRelation::Earlier | ClusterRelation::Foreign => {
            return witnessed(format!("the database has lost the recovery to generation {}", own.generation().0));
        }
    }
    // An entry that was purged cannot be compared. The node then starts again from the snapshot.
    if let Some(LogPosition { term, node, index }) = known.filter(|known| known.index >= head.first_index)
        && (poll.verified != Some(Position { index, term, leader: node }) || index > head.last_index)
    {
        let how = if head.is_promoted {
            "a promotion or a pg_upgrade of the database has lost"
        } else {
            "the database has lost"
        };
        let why = format!("{how} the committed log entry {index}");
        // A leader on the promoted standby pushes its entries to followers that may still poll the old primary.
        if lossless_failover && !head.is_promoted && term > head.reign.term {
            return Err(Objection::Behind(Box::new(head.clone()), why));
        }
        return witnessed(why);
    }
    if head.is_promoted && !lossless_failover {
        return evident(
            "the database's timeline has changed, because a standby was promoted or pg_upgrade has run; it may lack \
             commits, and leasing.lossless_failover is not set",
        );
    }
    Ok(poll)
}

#[cfg(test)]
mod tests {
    use leaseward_state::Generation;

    use super::*;

    fn generation(number: u16, salt: u128) -> u128 {
        ClusterId::first(7 << 64).restored(Generation(number), salt).id()
    }

    fn objection(lossless_failover: bool, change: impl FnOnce(&mut Poll)) -> Option<Objection> {
        let mut poll = Poll::default();
        (poll.head.reign.cluster, poll.head.first_index, poll.head.last_index) = (generation(1, 0), 1, 20);
        poll.verified = Some(Position { index: 10, term: 3, leader: 1 });
        change(&mut poll);
        verify(Some(poll), generation(1, 0), Some(LogPosition { term: 3, node: 1, index: 10 }), lossless_failover).err()
    }

    #[test]
    fn a_log_that_continues_or_was_compacted_is_accepted() {
        assert_eq!(objection(false, |_| ()), None);
        assert_eq!(objection(false, |poll| (poll.verified, poll.head.first_index) = (None, 11)), None);
    }

    #[test]
    fn a_lost_entry_halts_the_cluster_whatever_is_declared() {
        let other = |term, leader| Some(Position { index: 10, term, leader });
        for found in [None, other(4, 1), other(3, 2)] {
            let objection = objection(true, |poll| (poll.verified, poll.head.is_promoted) = (found, true));
            assert!(matches!(objection, Some(Objection::Witnessed(..))), "{found:?}");
        }
    }

    #[test]
    fn only_a_host_that_lacks_a_whole_term_may_be_the_old_primary() {
        let lacking =
            |is_lossless, term| objection(is_lossless, |poll| (poll.verified, poll.head.reign.term) = (None, term));
        assert!(matches!(lacking(true, 2), Some(Objection::Behind(..))));
        assert!(matches!(lacking(true, 3), Some(Objection::Witnessed(..))));
        assert!(matches!(lacking(false, 2), Some(Objection::Witnessed(..))));
    }

    #[test]
    fn only_a_promotion_can_be_declared_lossless() {
        assert!(matches!(objection(false, |poll| poll.head.is_promoted = true), Some(Objection::Evident(_))));
        assert_eq!(objection(true, |poll| poll.head.is_promoted = true), None);
        assert!(matches!(objection(true, |poll| poll.head.is_copy = true), Some(Objection::Evident(_))));
    }

    #[test]
    fn only_a_later_generation_is_followed_and_a_foreign_cluster_is_left_alone() {
        let meeting = |cluster| objection(false, |poll| poll.head.reign.cluster = cluster);
        assert_eq!(meeting(generation(2, 0)), Some(Objection::Recovered));
        for rival in [generation(0, 0), generation(1, 5)] {
            assert!(matches!(meeting(rival), Some(Objection::Witnessed(head, _)) if head.reign.cluster == rival));
        }
        assert!(matches!(meeting(9 << 64), Some(Objection::Evident(_))));
    }
}
