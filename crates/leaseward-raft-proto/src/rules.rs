//! Safety rules that a test can disable, to show that it detects the violation.
//!
//! They cover the lease rules R1 to R6, reads, cluster time, deposed leaders, voter changes, disk rollbacks,
//! upgrades and corruption.
//!
//! Invariant: a rule can be disabled only in a test build, and only on the calling thread.

/// A safety rule that a test can disable. `docs/explanation/leases.md` defines R1 to R6.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// A holder counts its TTL from when it sent the renewal that was acknowledged.
    R1,
    /// A holder subtracts a margin for the difference between the rates of two clocks.
    R1Margin,
    /// A holder counts by the fastest of its clocks.
    R1Clock,
    /// A renewal is acknowledged after a confirmation round that started after it arrived.
    R2,
    /// A leader acknowledges renewals only after it has applied the log that it inherited.
    R2Applied,
    /// A renewal grants a full TTL.
    R3,
    /// A new leadership discards the deadlines of the previous one.
    R4,
    /// A new leader counts from its voters' last acknowledgement to an earlier leader.
    R4Word,
    /// A confirmation round lists the sessions that it renews, and its voters record them.
    R4Names,
    /// The acknowledgement times of [`Rule::R4Word`] do not apply to sessions opened in the leader's own term.
    R4Own,
    /// A new leader waits for half a TTL before it expires any session.
    R4Listen,
    /// A session is marked as closing before its end is proposed, and is never renewed again.
    R5,
    /// A renewal reads the state under the lock that protects the closing marks.
    R5Seen,
    /// After a stall, a leader extends its deadlines.
    R6,
    /// A read is served after a confirmation round that started after it arrived.
    Read,
    /// An agent's first poll for its orders and config is linearizable, so a lagging node cannot return old ones.
    View,
    /// A restarted node participates only after its peers have reported the index that it had acknowledged.
    Recall,
    /// The stored state is used only if the log continues from it, and no snapshot is newer.
    Stored,
    /// Stored replies expire by cluster time, not by any wall clock.
    ClusterTime,
    /// A leader that no quorum confirms for an election timeout fails the proposals that wait for it.
    Unconfirmed,
    /// A later leader's vote is recorded before the core knows of it.
    Successor,
    /// A node receives the entry that removes its vote only once that entry is committed.
    HeldBack,
    /// An upgrade is finished only once every node can read the new feature level.
    Upgrade,
    /// A log entry is verified whenever it is read from disk.
    Checksum,
    /// A node stops rather than replace a committed entry.
    Committed,
    /// Nodes compare digests of their states.
    Digest,
}

/// Returns whether a test has switched this rule off.
#[cfg(not(feature = "mutants"))]
#[must_use]
pub fn broken(_: Rule) -> bool {
    false
}

#[cfg(feature = "mutants")]
pub use switch::{break_rule, broken};

#[cfg(feature = "mutants")]
mod switch {
    use std::cell::Cell;

    use super::Rule;

    thread_local! {
        static BROKEN: Cell<Option<Rule>> = const { Cell::new(None) };
    }

    /// Returns whether a test has switched this rule off.
    #[must_use]
    pub fn broken(rule: Rule) -> bool {
        BROKEN.get() == Some(rule)
    }

    /// Switches a rule off on this thread, and all others on.
    pub fn break_rule(rule: Option<Rule>) {
        BROKEN.set(rule);
    }
}
