//! One server, reached over gRPC or JSON.
//!
//! Requests and responses are JSON values in both cases. Over JSON they bypass Leaseward's message types, so a wrong
//! name or a default that is not omitted shows as a difference.

use std::net::SocketAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leaseward_tests::etcd::pb::{self, Message};
use leaseward_tests::etcd::{Client, Status, Stream};
use leaseward_tests::{WAIT_MAX, eventually};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::timeout;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Protocol {
    Grpc,
    Json,
}

macro_rules! methods {
    ($($name:ident: $grpc:literal, $path:literal, $request:ident, $response:ident;)*) => {
        #[derive(Debug, Clone, Copy, PartialEq)]
        pub(super) enum Method {
            $($name,)*
        }

        impl Method {
            fn path(self) -> &'static str {
                match self {
                    $(Self::$name => $path,)*
                }
            }

            async fn over_grpc(self, client: &Client, request: &Value) -> Value {
                match self {
                    $(Self::$name => Box::pin(unary::<pb::$request, pb::$response>(client, $grpc, request)).await,)*
                }
            }
        }
    };
}

methods! {
    Range: "KV/Range", "kv/range", RangeRequest, RangeResponse;
    Put: "KV/Put", "kv/put", PutRequest, PutResponse;
    Delete: "KV/DeleteRange", "kv/deleterange", DeleteRangeRequest, DeleteRangeResponse;
    Txn: "KV/Txn", "kv/txn", TxnRequest, TxnResponse;
    Compact: "KV/Compact", "kv/compaction", CompactionRequest, CompactionResponse;
    Grant: "Lease/LeaseGrant", "lease/grant", LeaseGrantRequest, LeaseGrantResponse;
    Revoke: "Lease/LeaseRevoke", "kv/lease/revoke", LeaseRevokeRequest, LeaseRevokeResponse;
    KeepAlive: "Lease/LeaseKeepAlive", "lease/keepalive", LeaseKeepAliveRequest, LeaseKeepAliveResponse;
    TimeToLive: "Lease/LeaseTimeToLive", "lease/timetolive", LeaseTimeToLiveRequest, LeaseTimeToLiveResponse;
    Leases: "Lease/LeaseLeases", "lease/leases", LeaseLeasesRequest, LeaseLeasesResponse;
    Lock: "/v3lockpb.Lock/Lock", "lock/lock", LockRequest, LockResponse;
    Unlock: "/v3lockpb.Lock/Unlock", "lock/unlock", UnlockRequest, HeaderResponse;
    Campaign: "/v3electionpb.Election/Campaign", "election/campaign", CampaignRequest, CampaignResponse;
    Proclaim: "/v3electionpb.Election/Proclaim", "election/proclaim", ProclaimRequest, HeaderResponse;
    Leader: "/v3electionpb.Election/Leader", "election/leader", LeaderRequest, LeaderResponse;
    Resign: "/v3electionpb.Election/Resign", "election/resign", ResignRequest, HeaderResponse;
    Members: "Cluster/MemberList", "cluster/member/list", MemberListRequest, MemberListResponse;
    Status: "Maintenance/Status", "maintenance/status", StatusRequest, StatusResponse;
    Alarm: "Maintenance/Alarm", "maintenance/alarm", AlarmRequest, AlarmResponse;
    Defragment: "Maintenance/Defragment", "maintenance/defragment", DefragmentRequest, DefragmentResponse;
    Authenticate: "Auth/Authenticate", "auth/authenticate", AuthenticateRequest, AuthenticateResponse;
}

async fn unary<Q, R>(client: &Client, method: &str, request: &Value) -> Value
where
    Q: Message + DeserializeOwned,
    R: Message + Default + Serialize,
{
    to_json(client.call::<Q, R>(method, &Q::deserialize(request).unwrap()).await)
}

fn to_json(response: Result<impl Serialize, Status>) -> Value {
    response.map_or_else(|status| json!({ "code": status.code, "message": status.message }), |message| json!(message))
}

pub(super) fn bytes(raw: &[u8]) -> Value {
    json!(STANDARD.encode(raw))
}

/// Reads an integer field, which may be a string or omitted.
pub(super) fn number(field: &Value) -> i64 {
    field.as_str().map_or(field.as_i64(), |text| text.parse().ok()).unwrap_or(0)
}

pub(super) enum Endpoint {
    Grpc(Client),
    Json(reqwest::Client, SocketAddr),
}

impl Endpoint {
    /// Returns after a linearizable read, so that the server's local state includes every earlier write.
    pub(super) async fn connect(address: SocketAddr, protocol: Protocol) -> Self {
        let client = Client::connect(address).await.unwrap();
        eventually("the server serves reads", async || client.get("ready").await.is_ok()).await;
        match protocol {
            Protocol::Grpc => Self::Grpc(client),
            Protocol::Json => Self::Json(reqwest::Client::builder().no_proxy().build().unwrap(), address),
        }
    }

    pub(super) fn protocol(&self) -> Protocol {
        match self {
            Self::Grpc(_) => Protocol::Grpc,
            Self::Json(..) => Protocol::Json,
        }
    }

    /// Returns the response. An error has a `code` and a `message`.
    pub(super) async fn call(&self, method: Method, request: &Value) -> Value {
        let response = Box::pin(async {
            match self {
                Self::Grpc(client) => method.over_grpc(client, request).await,
                Self::Json(http, address) => {
                    let response = post(http, *address, method.path(), request.to_string()).await;
                    let status = response.status().as_u16();
                    let text = response.text().await.unwrap();
                    let mut body: Value = serde_json::from_str(&text).unwrap_or_else(|_| json!({ "text": text }));
                    body["http_status"] = json!(status);
                    body
                }
            }
        });
        timeout(WAIT_MAX, response).await.unwrap_or_else(|_| panic!("no response to {method:?} {request}"))
    }

    /// Opens a watch stream, sends the requests and closes the sending side.
    pub(super) async fn watch(&self, requests: &[Value]) -> Responses {
        match self {
            Self::Grpc(client) => {
                let mut stream: WatchStream = client.stream("Watch/Watch").await.unwrap();
                for request in requests {
                    stream.send(&serde_json::from_value(request.clone()).unwrap()).unwrap();
                }
                stream.close();
                Responses::Grpc(stream)
            }
            Self::Json(http, address) => {
                let body = requests.iter().map(Value::to_string).collect();
                Responses::Json(post(http, *address, "watch", body).await, Vec::new())
            }
        }
    }
}

async fn post(http: &reqwest::Client, address: SocketAddr, path: &str, body: String) -> reqwest::Response {
    http.post(format!("http://{address}/v3/{path}")).body(body).send().await.unwrap()
}

type WatchStream = Stream<pb::WatchRequest, pb::WatchResponse>;

/// The responses of a watch stream.
pub(super) enum Responses {
    Grpc(WatchStream),
    /// With the bytes that are not parsed yet.
    Json(reqwest::Response, Vec<u8>),
}

impl Responses {
    pub(super) async fn next(&mut self) -> Value {
        match self {
            Self::Grpc(stream) => json!(stream.next().await.expect("the watch stream stays open")),
            Self::Json(response, received) => loop {
                if let Some(end) = received.iter().position(|byte| *byte == b'\n') {
                    let mut line: Value = serde_json::from_slice(received.drain(..=end).as_slice()).unwrap();
                    assert!(line["result"].is_object(), "the watch stream failed: {line}");
                    return line["result"].take();
                }
                received.extend_from_slice(&response.chunk().await.unwrap().expect("the watch stream stays open"));
            },
        }
    }
}
