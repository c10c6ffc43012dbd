//! Safety rules that a test can disable, to show that it detects the violation.
//!
//! They cover the lease rules R1 to R6, reads, cluster time, deposed leaders, voter changes, disk rollbacks,
//! upgrades and corruption.
//!
//! Invariant: a rule can be disabled only in a test build, and only on the calling thread.

/// A rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// A holder counts from the sending of what was answered.
    R1,
    /// A holder keeps back what the rates of two clocks may differ by.
    R1Margin,
    /// A holder counts by the fastest of its clocks.
    R1Clock,
    /// A renewal is answered after a confirmation round that started after it arrived.
    R2,
    /// It is answered only once all is applied that the leader's log held when it began to lead.
    R2Applied,
    /// A renewal gives a whole time to live.
    R3,
    /// A new reign forgets the deadlines of the one before.
    R4,
    /// A new reign counts from the newest word that its voters gave to an earlier leader.
    R4Word,
    /// A confirmation round names the sessions that it renews, and its voters remember them.
    R4Names,
    /// That word says nothing of sessions that were opened in the reign itself.
    R4Own,
    /// A new reign listens for half a time to live before it ends anybody.
    R4Listen,
    /// A session is marked before its end is proposed, and never answered again.
    R5,
    /// Whether a session lives is looked up while its mark cannot be taken away.
    R5Seen,
    /// A leader that was deaf shifts its deadlines.
    R6,
    /// A read is answered after a confirmation round that started after it arrived.
    Read,
    /// Whoever knows nothing of its orders and config yet is told what is so now, and not what a node that is behind believes.
    View,
    /// A node that was started again takes part only once the others have said what they remember of it.
    Recall,
    /// The stored state is used only if the log can take it on from there, and no snapshot is newer.
    Stored,
    /// How long answers are kept depends on nobody's wall clock.
    ClusterTime,
    /// A leader that no quorum confirms for an election timeout says so to whoever waits for its word.
    Unconfirmed,
    /// A later leader's vote is noted before the core knows of it.
    Successor,
    /// A node hears that it has no vote only once that is committed.
    HeldBack,
    /// An upgrade is finished only once every node can read what comes with it.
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
