//! Servers that have failed on every machine, and are retried because their specs set no limit.
//!
//! The leader declares such a server failed, and later recovered. In between it is placed like any other, with a backoff,
//! but is not restarted in place.
//!
//! Invariant: one series of failures is announced once, however often the server is retried.

pub(crate) mod query;

use std::collections::BTreeMap;

use crate::doc::document;
use crate::failure::Failure;
use crate::feature::RETRIES;
use crate::name::MachineName;
use crate::token::ClusterMillis;

document! {
    /// A server that is reported as failed, and is still retried.
    pub struct Retrying {
        /// The latest cause.
        pub why: Failure = since RETRIES,
        /// When the server was declared failed.
        pub since: ClusterMillis = since RETRIES,
        /// When it last failed on each machine, and no earlier than `since`.
        pub tried: BTreeMap<MachineName, ClusterMillis> = since RETRIES,
        /// When its current run first passed its check.
        pub up_since: Option<ClusterMillis> = since RETRIES,
    }
}
