//! The refusal in which a node names its own cluster. A refusal has only a code and a text, so the ID is in the text.
//!
//! Invariant: the ID is the text's last word, in hexadecimal. Nodes of 0.1.2 write and read it there.

use crate::cluster_id::ClusterId;

/// Returns the text with which a node of `cluster` refuses a caller that expects another one.
#[must_use]
pub fn encode(cluster: u128) -> String {
    format!("this node belongs to cluster {cluster:032x}")
}

/// Returns the cluster of the node that sent this refusal, if the refusal names it.
#[must_use]
pub fn decode(refusal: &str) -> Option<ClusterId> {
    u128::from_str_radix(refusal.rsplit(' ').next()?, 16).ok().map(ClusterId::of)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_stable_and_names_the_cluster() {
        let text = "this node belongs to cluster 000000000000000100000000000000ab";
        assert_eq!(encode(1 << 64 | 0xab), text);
        assert_eq!(decode(text), Some(ClusterId::of(1 << 64 | 0xab)));
        assert_eq!(decode("it checks that no other node was recovered"), None);
    }
}
