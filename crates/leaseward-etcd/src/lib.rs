//! The etcd v3 API, over gRPC and JSON, on Leaseward's key-value store.

mod json;

/// Unstable items for the other Leaseward crates.
#[doc(hidden)]
pub mod internal {
    pub mod messages;
}
