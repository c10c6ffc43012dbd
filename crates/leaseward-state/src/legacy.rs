//! The released encodings that carry one value inside another field. Stored data and old peers still use them.
//!
//! Invariant: the list is closed. A new setting goes in its spec's extension (`extension.rs`).

mod markers;
