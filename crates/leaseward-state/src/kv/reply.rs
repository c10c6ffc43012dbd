//! The outcome of a transaction. Replies are stored for retries, so it holds only numbers.

/// What a committed transaction did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TxnOutcome {
    /// The store's revision afterwards.
    pub revision: i64,
    /// Whether its conditions held.
    pub succeeded: bool,
    /// Whether it changed a key, and so made `revision`.
    pub wrote: bool,
}
