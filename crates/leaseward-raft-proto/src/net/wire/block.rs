//! Encodes a `Vec<u8>` as one block. The derived form has the same bytes, but makes a call for each of them.

use leaseward_state::config::delta::SharedBytes;
use serde::{Deserialize, Deserializer, Serializer};

pub(super) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    SharedBytes::deserialize(deserializer).map(|bytes| bytes.as_slice().to_vec())
}
