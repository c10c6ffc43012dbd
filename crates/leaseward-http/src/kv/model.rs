//! Types for keys, the store's status and imports. Their revisions are the store's, not the cluster's.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::ToSchema;

use crate::model::{StringU64, number};

/// Bytes in standard base64, with padding.
#[derive(Debug, Clone, Default, PartialEq, Eq, ToSchema)]
#[schema(value_type = String, example = "Ymx1ZQ==")]
pub struct Base64(pub Vec<u8>);

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let decoded = BASE64_STANDARD.decode(String::deserialize(deserializer)?);
        decoded.map(Self).map_err(|error| D::Error::custom(format!("expected standard base64: {error}")))
    }
}

/// The size and revision of the key-value store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KvStatus {
    /// The store's revision.
    pub revision: StringU64,
    /// History before this revision is gone.
    pub compact_revision: StringU64,
    /// The number of keys.
    pub keys: u64,
    /// The number of etcd leases.
    pub leases: u64,
    /// The size of the keys and their values, with overhead.
    pub bytes: u64,
    /// The limit of `bytes`.
    pub quota_bytes: u64,
    /// The size of the history, which does not count towards the quota.
    pub history_bytes: u64,
    /// Whether an import has begun and not ended. Clients are refused until it does.
    pub importing: bool,
}

/// A key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KvKey {
    /// The key as text. Bytes that are not UTF-8 appear as `\xNN`.
    pub name: String,
    /// The exact key, if it is not UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_base64: Option<Base64>,
    /// The value, if it is UTF-8. Lists omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value, if it is not UTF-8. Lists omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<Base64>,
    /// The length of the value, in bytes.
    pub size: u64,
    /// The revision that created the key.
    pub create_revision: StringU64,
    /// The revision that last wrote it. Its ETag has this number.
    pub mod_revision: StringU64,
    /// The number of writes since it was created.
    pub version: u64,
    /// The ID of its etcd lease, in hexadecimal as etcdctl prints it.
    pub lease: Option<String>,
}

/// A page of keys, in byte order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KvKeyList {
    /// The store's revision that all pages show.
    pub revision: StringU64,
    /// The keys, without their values.
    pub items: Vec<KvKey>,
    /// The `page` parameter of the next page, if there is one.
    pub next_page: Option<String>,
}

/// A key's new value, in exactly one of two forms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KvPut {
    /// Text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// Any bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<Base64>,
}

/// The result of a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KvWritten {
    /// The store's revision after the write.
    pub revision: StringU64,
    /// False if a delete found no key.
    pub changed: bool,
}

/// The store's new quota.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KvQuota {
    /// The limit, in bytes.
    #[serde(deserialize_with = "number::size")]
    pub bytes: u64,
}

/// An import that has begun.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KvImport {
    /// Names it in further requests.
    pub id: StringU64,
}

/// A part of an import. Send all keys before any lease, because a lease's TTL starts when it arrives.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KvBatch {
    /// Keys of less than 1.5 MiB in total.
    #[serde(default)]
    pub keys: Vec<KvImportedKey>,
    /// Up to 256 leases.
    #[serde(default)]
    pub leases: Vec<KvImportedLease>,
}

/// A key as the source has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KvImportedKey {
    /// The key.
    pub key: Base64,
    /// The value.
    pub value: Base64,
    /// The revision that created the key.
    pub create_revision: StringU64,
    /// The revision that last wrote it.
    pub mod_revision: StringU64,
    /// The number of writes since it was created.
    pub version: StringU64,
    /// The ID of its lease, or 0.
    #[serde(default)]
    pub lease: StringU64,
}

/// A lease as the source has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KvImportedLease {
    /// Its ID. A negative one is sent in two's complement.
    pub id: StringU64,
    /// The TTL that it was granted with.
    pub ttl_seconds: i64,
}

/// The end of an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KvFinish {
    /// The revision at which the source was read.
    pub revision: StringU64,
}
