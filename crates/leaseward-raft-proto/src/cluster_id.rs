//! Cluster IDs and recovery generations. Restoring a backup starts a new generation with a new ID.
//!
//! An ID has a fixed layout, so that any peer or client can compare two of them: the lineage (64 random bits, drawn
//! once), the generation (16 bits) and a salt (48 random bits, drawn at each restore).
//!
//! Invariants:
//! - All generations of a cluster share its lineage, and a later one has a greater number.
//! - Two clusters restored from the same backup are distinct, and no node or client moves between them.

use leaseward_state::Generation;

const SALT_BITS: u32 = 48;
const LINEAGE_BITS: u32 = 64;

/// The ID of one recovery generation of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterId {
    lineage: u64,
    generation: Generation,
    salt: u64,
}

/// How another cluster ID relates to the known one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterRelation {
    /// The IDs are equal.
    Same,
    /// The known cluster has been restored since. Clients follow the later generation.
    Later,
    /// The known cluster as it was before a restore. It must not be used.
    Earlier,
    /// Another cluster, or a second restore of the same backup. It must not be used.
    Foreign,
}

impl ClusterId {
    /// Returns the ID of a new cluster's first generation, made from a random number.
    #[must_use]
    pub fn first(random: u128) -> Self {
        Self { generation: Generation(0), ..Self::of(random) }
    }

    /// Wraps a stored or received cluster ID.
    #[must_use]
    pub fn of(cluster: u128) -> Self {
        let low = cluster as u64;
        Self {
            lineage: (cluster >> LINEAGE_BITS) as u64,
            generation: Generation((low >> SALT_BITS) as u16),
            salt: low & ((1 << SALT_BITS) - 1),
        }
    }

    /// Returns the ID that a restore gives to this generation of the cluster, salted with a random number.
    #[must_use]
    pub fn restored(self, generation: Generation, random: u128) -> Self {
        Self { generation, salt: Self::of(random).salt, ..self }
    }

    /// Returns the ID as a number.
    #[must_use]
    pub fn id(self) -> u128 {
        let low = u64::from(self.generation.0) << SALT_BITS | self.salt;
        u128::from(self.lineage) << LINEAGE_BITS | u128::from(low)
    }

    /// Returns the part of the ID that all generations of this cluster share, and no other cluster.
    #[must_use]
    pub fn lineage(self) -> u64 {
        self.lineage
    }

    /// Returns the generation: the number of restores so far.
    #[must_use]
    pub fn generation(self) -> Generation {
        self.generation
    }

    /// Returns how another ID relates to this one.
    #[must_use]
    pub fn meets(self, other: Self) -> ClusterRelation {
        if self == other {
            ClusterRelation::Same
        } else if self.lineage != other.lineage || self.generation == other.generation {
            ClusterRelation::Foreign
        } else if self.generation < other.generation {
            ClusterRelation::Later
        } else {
            ClusterRelation::Earlier
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_follows_the_later_generation_and_never_goes_back() {
        let first = ClusterId::first(0x0123_4567_89ab_cdef_ffff_1111_2222_3333);
        assert_eq!(first.generation(), Generation(0));
        assert_eq!(ClusterId::of(first.id()), first);
        let second = first.restored(Generation(1), 0x42);
        assert_eq!(ClusterId::of(second.id()), second);
        assert_eq!(first.meets(second), ClusterRelation::Later);
        assert_eq!(second.meets(first), ClusterRelation::Earlier);
        assert_eq!(second.meets(second), ClusterRelation::Same);
        let twin = first.restored(Generation(1), 0x43);
        assert_eq!(second.meets(twin), ClusterRelation::Foreign, "one backup restored twice");
        let other = ClusterId::first(0xfedc_0000_0000_0000_0000_1111_2222_3333);
        assert_eq!(first.meets(other), ClusterRelation::Foreign);
        assert_eq!(other.restored(Generation(7), 1).meets(first), ClusterRelation::Foreign);
    }
}
