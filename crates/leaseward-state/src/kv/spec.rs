//! Keys, values and ranges of keys.

use std::borrow::Borrow;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::limits::keys::RECORD_OVERHEAD_BYTES;

/// Defines a part of a document that other crates build with a struct literal. Defaults are not encoded.
macro_rules! fields {
    ($($(#[$meta:meta])* pub struct $name:ident { $($(#[$doc:meta])* pub $field:ident: $type:ty,)* })*) => {$(
        $(#[$meta])*
        #[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        pub struct $name {$(
            $(#[$doc])*
            #[serde(default, skip_serializing_if = "crate::doc::is_default")]
            pub $field: $type,
        )*}
    )*};
}
pub(super) use fields;

/// A key or a value. A clone shares the bytes, which a comparison reaches through one pointer.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Bytes(Arc<[u8]>);

impl Deref for Bytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl AsRef<[u8]> for Bytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Borrow<[u8]> for Bytes {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

impl From<&[u8]> for Bytes {
    fn from(bytes: &[u8]) -> Self {
        if bytes.is_empty() { Self::default() } else { Self(bytes.into()) }
    }
}

impl From<Vec<u8>> for Bytes {
    fn from(bytes: Vec<u8>) -> Self {
        bytes.as_slice().into()
    }
}

impl From<&str> for Bytes {
    fn from(text: &str) -> Self {
        text.as_bytes().into()
    }
}

impl From<String> for Bytes {
    fn from(text: String) -> Self {
        text.as_bytes().into()
    }
}

impl fmt::Debug for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.len() > 64 { write!(f, "{} bytes", self.len()) } else { write!(f, "\"{}\"", self.escape_ascii()) }
    }
}

impl Serialize for Bytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Bytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BytesVisitor;
        impl Visitor<'_> for BytesVisitor {
            type Value = Bytes;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes")
            }

            fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<Bytes, E> {
                Ok(bytes.into())
            }
        }
        // The CBOR decoder lends at most 4 KiB.
        deserializer.deserialize_byte_buf(BytesVisitor)
    }
}

fields! {
    /// One key, or an interval of keys.
    pub struct KeyRange {
        /// The first key.
        pub key: Bytes,
        /// The key after the last. Empty selects only `key`, and one zero byte selects all keys from `key` on.
        pub end: Bytes,
    }

    /// A key as one revision wrote it. A tombstone has only `key` and `mod_revision`.
    pub struct KeyValue {
        /// The key.
        pub key: Bytes,
        /// The value.
        pub value: Bytes,
        /// The revision that created the key.
        pub create_revision: i64,
        /// The revision of this change.
        pub mod_revision: i64,
        /// The number of puts since the key was created, from 1.
        pub version: i64,
        /// The ID of its lease, or 0.
        pub lease: i64,
    }
}

const NO_END: &[u8] = &[0];

impl KeyRange {
    /// Selects one key.
    pub fn one(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), end: Bytes::default() }
    }

    /// Selects the keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let key: Bytes = prefix.into();
        let end = match key.iter().rposition(|byte| *byte != u8::MAX) {
            Some(last) => [&key[..last], &[key[last] + 1][..]].concat().into(),
            None => NO_END.into(),
        };
        Self { key: if key.is_empty() { NO_END.into() } else { key }, end }
    }

    /// Returns whether the range selects `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match &*self.end {
            [] => *key == *self.key,
            NO_END => *key >= *self.key,
            end => *key >= *self.key && key < end,
        }
    }

    /// Returns whether every key that the range can select starts with `prefix`.
    pub(super) fn is_under(&self, prefix: &[u8]) -> bool {
        let ends_within = || {
            let limit = Self::prefix(prefix).end;
            *limit == *NO_END || *self.end != *NO_END && self.end <= limit
        };
        self.key.starts_with(prefix) && (self.end.is_empty() || ends_within())
    }
}

impl KeyValue {
    /// Returns whether this is a tombstone.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.version == 0
    }

    /// Returns the bytes that it counts for in the quota and in the history.
    #[must_use]
    pub fn size(&self) -> u64 {
        (self.key.len() + self.value.len()) as u64 + RECORD_OVERHEAD_BYTES
    }
}
