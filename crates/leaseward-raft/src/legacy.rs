//! What only earlier releases need: their paths, which the crate root re-exports, and a message that they parse.

/// Returns the message that refuses a caller from another cluster. Released nodes parse it, so the ID must come last.
pub(crate) fn wrong_cluster(cluster: u128) -> String {
    format!("this node belongs to cluster {cluster:032x}")
}

/// Returns the cluster ID in a [`wrong_cluster`] message.
pub(crate) fn cluster_in(message: &str) -> Option<u128> {
    u128::from_str_radix(message.rsplit(' ').next()?, 16).ok()
}
