//! The messages of the etcd v3 API, in protobuf and in JSON.
//!
//! An enum is an `i32`, with its values as constants of the message. Each alternative of a `oneof` is an optional field,
//! which has the same encoding.

pub use prost::Message;
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::json::{Field, Json, Names, is_key};

/// Defines messages. A field is `TAG (ENCODING) NAME [as JSON_KEY]: TYPE [= [ENUM VALUES]]`.
macro_rules! messages {
    ($($message:ident {
        $($tag:tt ($($encoding:tt)*) $field:ident $(as $key:literal)?: $type:ty $(= [$($value:ident),*])?,)*
    })*) => {$(
        #[derive(Clone, PartialEq, Eq, prost::Message)]
        pub struct $message {
            $(#[prost($($encoding)*, tag = $tag)] pub $field: $type,)*
        }

        impl $message {
            $($(constants!(0; $($value)*);)?)*
        }

        #[allow(unused_mut, unused_variables, reason = "some messages have no fields")]
        impl Field for $message {
            fn write<S: Serializer>(&self, _: Names, to: S) -> Result<S::Ok, S::Error> {
                let mut map = to.serialize_map(None)?;
                $(if self.$field != <$type>::default() {
                    let value = Json(&self.$field, &[$($(stringify!($value)),*)?]);
                    map.serialize_entry([$($key,)? stringify!($field)][0], &value)?;
                })*
                map.end()
            }

            fn read(value: &Value, _: Names) -> Result<Self, String> {
                let mut message = Self::default();
                let object = value.as_object().ok_or("expected an object")?;
                for (key, value) in object.iter().filter(|(_, value)| !value.is_null()) {
                    $(if is_key(key, [$($key,)? stringify!($field)][0]) {
                        message.$field = Field::read(value, &[$($(stringify!($value)),*)?])
                            .map_err(|why| format!("{key}: {why}"))?;
                    })*
                }
                Ok(message)
            }
        }

        impl Serialize for $message {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                self.write(&[], to)
            }
        }

        impl<'de> Deserialize<'de> for $message {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                Self::read(&Value::deserialize(from)?, &[]).map_err(serde::de::Error::custom)
            }
        }
    )*};
}

/// Defines consecutive constants.
macro_rules! constants {
    ($number:expr;) => {};
    ($number:expr; $first:ident $($rest:ident)*) => {
        pub const $first: i32 = $number;
        constants!(Self::$first + 1; $($rest)*);
    };
}

messages! {
    ResponseHeader {
        1 (uint64) cluster_id: u64,
        2 (uint64) member_id: u64,
        3 (int64) revision: i64,
        4 (uint64) raft_term: u64,
    }
    KeyValue {
        1 (bytes) key: Vec<u8>,
        2 (int64) create_revision: i64,
        3 (int64) mod_revision: i64,
        4 (int64) version: i64,
        5 (bytes) value: Vec<u8>,
        6 (int64) lease: i64,
    }
    Event {
        1 (int32) kind as "type": i32 = [PUT, DELETE],
        2 (message, optional) kv: Option<KeyValue>,
        3 (message, optional) prev_kv: Option<KeyValue>,
    }
    RangeRequest {
        1 (bytes) key: Vec<u8>,
        2 (bytes) range_end: Vec<u8>,
        3 (int64) limit: i64,
        4 (int64) revision: i64,
        5 (int32) sort_order: i32 = [NONE, ASCEND, DESCEND],
        6 (int32) sort_target: i32 = [KEY, VERSION, CREATE, MOD, VALUE],
        7 (bool) serializable: bool,
        8 (bool) keys_only: bool,
        9 (bool) count_only: bool,
        10 (int64) min_mod_revision: i64,
        11 (int64) max_mod_revision: i64,
        12 (int64) min_create_revision: i64,
        13 (int64) max_create_revision: i64,
    }
    RangeResponse {
        1 (message, optional) header: Option<ResponseHeader>,
        2 (message, repeated) kvs: Vec<KeyValue>,
        3 (bool) more: bool,
        4 (int64) count: i64,
    }
    PutRequest {
        1 (bytes) key: Vec<u8>,
        2 (bytes) value: Vec<u8>,
        3 (int64) lease: i64,
        4 (bool) prev_kv: bool,
        5 (bool) ignore_value: bool,
        6 (bool) ignore_lease: bool,
    }
    PutResponse {
        1 (message, optional) header: Option<ResponseHeader>,
        2 (message, optional) prev_kv: Option<KeyValue>,
    }
    DeleteRangeRequest {
        1 (bytes) key: Vec<u8>,
        2 (bytes) range_end: Vec<u8>,
        3 (bool) prev_kv: bool,
    }
    DeleteRangeResponse {
        1 (message, optional) header: Option<ResponseHeader>,
        2 (int64) deleted: i64,
        3 (message, repeated) prev_kvs: Vec<KeyValue>,
    }
    RequestOp {
        1 (message, optional) request_range: Option<RangeRequest>,
        2 (message, optional) request_put: Option<PutRequest>,
        3 (message, optional) request_delete_range: Option<DeleteRangeRequest>,
        4 (message, optional) request_txn: Option<TxnRequest>,
    }
    ResponseOp {
        1 (message, optional) response_range: Option<RangeResponse>,
        2 (message, optional) response_put: Option<PutResponse>,
        3 (message, optional) response_delete_range: Option<DeleteRangeResponse>,
        4 (message, optional) response_txn: Option<TxnResponse>,
    }
    Compare {
        1 (int32) result: i32 = [EQUAL, GREATER, LESS, NOT_EQUAL],
        2 (int32) target: i32 = [VERSION, CREATE, MOD, VALUE, LEASE],
        3 (bytes) key: Vec<u8>,
        4 (int64, optional) version: Option<i64>,
        5 (int64, optional) create_revision: Option<i64>,
        6 (int64, optional) mod_revision: Option<i64>,
        7 (bytes, optional) value: Option<Vec<u8>>,
        8 (int64, optional) lease: Option<i64>,
        64 (bytes) range_end: Vec<u8>,
    }
    TxnRequest {
        1 (message, repeated) compare: Vec<Compare>,
        2 (message, repeated) success: Vec<RequestOp>,
        3 (message, repeated) failure: Vec<RequestOp>,
    }
    TxnResponse {
        1 (message, optional) header: Option<ResponseHeader>,
        2 (bool) succeeded: bool,
        3 (message, repeated) responses: Vec<ResponseOp>,
    }
    CompactionRequest {
        1 (int64) revision: i64,
        2 (bool) physical: bool,
    }
    CompactionResponse {
        1 (message, optional) header: Option<ResponseHeader>,
    }
    WatchRequest {
        1 (message, optional) create_request: Option<WatchCreateRequest>,
        2 (message, optional) cancel_request: Option<WatchCancelRequest>,
        3 (message, optional) progress_request: Option<WatchProgressRequest>,
    }
    WatchCreateRequest {
        1 (bytes) key: Vec<u8>,
        2 (bytes) range_end: Vec<u8>,
        3 (int64) start_revision: i64,
        4 (bool) progress_notify: bool,
        5 (int32, repeated) filters: Vec<i32> = [NOPUT, NODELETE],
        6 (bool) prev_kv: bool,
        7 (int64) watch_id: i64,
        8 (bool) fragment: bool,
    }
    WatchCancelRequest {
        1 (int64) watch_id: i64,
    }
    WatchProgressRequest {}
    WatchResponse {
        1 (message, optional) header: Option<ResponseHeader>,
        2 (int64) watch_id: i64,
        3 (bool) created: bool,
        4 (bool) canceled: bool,
        5 (int64) compact_revision: i64,
        6 (string) cancel_reason: String,
        7 (bool) fragment: bool,
        11 (message, repeated) events: Vec<Event>,
    }
    LeaseGrantRequest {
        1 (int64) ttl as "TTL": i64,
        2 (int64) id as "ID": i64,
    }
    LeaseGrantResponse {
        1 (message, optional) header: Option<ResponseHeader>,
        2 (int64) id as "ID": i64,
        3 (int64) ttl as "TTL": i64,
        4 (string) error: String,
    }
    LeaseRevokeRequest {
        1 (int64) id as "ID": i64,
    }
    LeaseRevokeResponse {
        1 (message, optional) header: Option<ResponseHeader>,
    }
    LeaseKeepAliveRequest {
        1 (int64) id as "ID": i64,
    }
    LeaseKeepAliveResponse {
        1 (message, optional) header: Option<ResponseHeader>,
        2 (int64) id as "ID": i64,
        3 (int64) ttl as "TTL": i64,
    }
    LeaseTimeToLiveRequest {
        1 (int64) id as "ID": i64,
        2 (bool) keys: bool,
    }
    LeaseTimeToLiveResponse {
        1 (message, optional) header: Option<ResponseHeader>,
        2 (int64) id as "ID": i64,
        3 (int64) ttl as "TTL": i64,
        4 (int64) granted_ttl as "grantedTTL": i64,
        5 (bytes, repeated) keys: Vec<Vec<u8>>,
    }
    LeaseLeasesRequest {}
    LeaseStatus {
        1 (int64) id as "ID": i64,
    }
    LeaseLeasesResponse {
        1 (message, optional) header: Option<ResponseHeader>,
        2 (message, repeated) leases: Vec<LeaseStatus>,
    }
    Member {
        1 (uint64) id as "ID": u64,
        2 (string) name: String,
        3 (string, repeated) peer_urls as "peerURLs": Vec<String>,
        4 (string, repeated) client_urls as "clientURLs": Vec<String>,
        5 (bool) is_learner as "isLearner": bool,
    }
    MemberListRequest {
        1 (bool) linearizable: bool,
    }
    MemberListResponse {
        1 (message, optional) header: Option<ResponseHeader>,
        2 (message, repeated) members: Vec<Member>,
    }
    StatusRequest {}
    StatusResponse {
        1 (message, optional) header: Option<ResponseHeader>,
        2 (string) version: String,
        3 (int64) db_size as "dbSize": i64,
        4 (uint64) leader: u64,
        5 (uint64) raft_index as "raftIndex": u64,
        6 (uint64) raft_term as "raftTerm": u64,
        7 (uint64) raft_applied_index as "raftAppliedIndex": u64,
        8 (string, repeated) errors: Vec<String>,
        9 (int64) db_size_in_use as "dbSizeInUse": i64,
        10 (bool) is_learner as "isLearner": bool,
    }
    AlarmRequest {
        1 (int32) action: i32 = [GET, ACTIVATE, DEACTIVATE],
    }
    AlarmResponse {
        1 (message, optional) header: Option<ResponseHeader>,
    }
    DefragmentRequest {}
    DefragmentResponse {
        1 (message, optional) header: Option<ResponseHeader>,
    }
    AuthenticateRequest {
        1 (string) name: String,
        2 (string) password: String,
    }
    AuthenticateResponse {
        1 (message, optional) header: Option<ResponseHeader>,
        2 (string) token: String,
    }
    AuthStatusRequest {}
    AuthStatusResponse {
        1 (message, optional) header: Option<ResponseHeader>,
        2 (bool) enabled: bool,
    }
    HeaderResponse {
        1 (message, optional) header: Option<ResponseHeader>,
    }
    LockRequest {
        1 (bytes) name: Vec<u8>,
        2 (int64) lease: i64,
    }
    LockResponse {
        1 (message, optional) header: Option<ResponseHeader>,
        2 (bytes) key: Vec<u8>,
    }
    UnlockRequest {
        1 (bytes) key: Vec<u8>,
    }
    LeaderKey {
        1 (bytes) name: Vec<u8>,
        2 (bytes) key: Vec<u8>,
        3 (int64) rev: i64,
        4 (int64) lease: i64,
    }
    CampaignRequest {
        1 (bytes) name: Vec<u8>,
        2 (int64) lease: i64,
        3 (bytes) value: Vec<u8>,
    }
    CampaignResponse {
        1 (message, optional) header: Option<ResponseHeader>,
        2 (message, optional) leader: Option<LeaderKey>,
    }
    ProclaimRequest {
        1 (message, optional) leader: Option<LeaderKey>,
        2 (bytes) value: Vec<u8>,
    }
    ResignRequest {
        1 (message, optional) leader: Option<LeaderKey>,
    }
    LeaderRequest {
        1 (bytes) name: Vec<u8>,
    }
    LeaderResponse {
        1 (message, optional) header: Option<ResponseHeader>,
        2 (message, optional) kv: Option<KeyValue>,
    }
    HealthCheckRequest {
        1 (string) service: String,
    }
    HealthCheckResponse {
        1 (int32) status: i32 = [UNKNOWN, SERVING, NOT_SERVING],
    }
}
