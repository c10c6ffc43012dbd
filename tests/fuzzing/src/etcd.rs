//! Request bodies of the etcd API, from their framing to their effect on a store.

use std::assert_matches;
use std::sync::LazyLock;

use leaseward_etcd::messages::{
    Message, {self as pb},
};
use leaseward_etcd::{Format, Splitter, rewrite_authority, transaction};
use leaseward_raft::codec;
use leaseward_state::kv::{KvCommand, KvError, Op, Put, Txn, TxnOutcome};
use leaseward_state::{ClusterMillis, Command, Entry, Reply, State, Term, UnixMillis};
use serde::Serialize;
use serde::de::DeserializeOwned;

const TRANSACTIONS: [&str; 4] = [
    r#"{"compare":[{"key":"YQ==","target":"MOD","result":1,"modRevision":"2"}],"success":[{"request_put":{"key":"YQ==","value":"eA==","lease":7,"prev_kv":true}}]}"#,
    r#"{"success":[{"request_range":{"key":"YQ==","range_end":"AA==","limit":1,"revision":4,"sort_order":"DESCEND","sort_target":4,"max_create_revision":"9223372036854775807"}}]}"#,
    r#"{"compare":[{"key":"YQ==","range_end":"eg==","target":3,"value":"eA=="}],"failure":[{"request_txn":{"success":[{"request_delete_range":{"key":"YQ==","range_end":"Yw==","prev_kv":true}}]}}]}"#,
    r#"{"success":[{"request_put":{"key":"Yg==","ignore_value":true}},{"request_range":{"key":"YQ==","range_end":"Yw==","revision":-1,"limit":-1}}],"unknown":["}\"{",null]}"#,
];

const WATCHES: [&str; 2] = [
    r#"{"create_request":{"key":"YQ==","range_end":"Yg==","start_revision":"3","filters":["NOPUT",1],"watch_id":5}}"#,
    r#"{"cancel_request":{"watch_id":5}}"#,
];

const GRANT: &str = r#"{"TTL":"5","ID":-8}"#;

const LOGIN: &str = r#"{"name":"app","password":"s\u00e9cret"}"#;

const COMPACTION: &str = r#"{"revision":"4","physical":true}"#;

const ALARM: &str = r#"{"action":"DEACTIVATE"}"#;

/// The fields of the remaining methods. Each method ignores those of the others.
const OTHERS: &str = r#"{"ID":7,"keys":true,"linearizable":true,"service":"etcd"}"#;

/// The HTTP/2 preface, a padded HEADERS frame with an `:authority`, and a CONTINUATION with a Huffman-coded one.
const CONNECTION: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\
    \0\0\x08\x01\x08\0\0\0\x01\x01\x83\x41\x03://\0\
    \0\0\x05\x09\x04\0\0\0\x01\x01\x83abc";

/// A store with a lease, some history and a compaction.
static STORE: LazyLock<State> = LazyLock::new(|| {
    let mut state = State::default();
    apply(&mut state, KvCommand::Grant { id: 7, ttl: 5 });
    for (key, lease) in [("a", 0), ("b", 7), ("a", 7), ("c", 0)] {
        apply(&mut state, KvCommand::Txn(Op::Put(Put { key: key.into(), lease, ..Put::default() }).into()));
    }
    apply(&mut state, KvCommand::Compact { revision: 3 });
    assert_eq!(state.kv().revision(), 5);
    state
});

pub(crate) fn json_seeds() -> Vec<Vec<u8>> {
    let stream = WATCHES.join("\n");
    TRANSACTIONS.into_iter().chain([&*stream, GRANT, LOGIN, COMPACTION, ALARM, OTHERS]).map(Vec::from).collect()
}

pub(crate) fn grpc_seeds() -> Vec<Vec<u8>> {
    fn framed<M: Message + DeserializeOwned>(text: &str) -> Vec<u8> {
        let message = serde_json::from_str::<M>(text).expect("the seed is valid").encode_to_vec();
        [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
    }
    let stream = WATCHES.map(framed::<pb::WatchRequest>).concat();
    let others = [
        stream,
        framed::<pb::LeaseGrantRequest>(GRANT),
        framed::<pb::AuthenticateRequest>(LOGIN),
        framed::<pb::CompactionRequest>(COMPACTION),
        framed::<pb::AlarmRequest>(ALARM),
        framed::<pb::LeaseTimeToLiveRequest>(OTHERS),
        CONNECTION.to_vec(),
    ];
    TRANSACTIONS.map(framed::<pb::TxnRequest>).into_iter().chain(others).collect()
}

pub(crate) fn json(bytes: &[u8]) -> bool {
    body(Format::Json, bytes)
}

pub(crate) fn grpc(bytes: &[u8]) -> bool {
    let rewritten = rewrite_authority(bytes, usize::MAX);
    assert_eq!(rewrite_authority(bytes, 3), rewritten, "the headers depend on how the connection is read");
    assert_eq!(rewrite_authority(&rewritten, usize::MAX), rewritten, "the filter changes the framing");
    // Few mutations keep the length in the prefix correct.
    body(Format::Grpc, bytes)
        || bytes.get(5..).is_some_and(|rest| message(Format::Grpc, rest))
        || !bytes.starts_with(&rewritten)
}

fn body(format: Format, bytes: &[u8]) -> bool {
    let messages = split(format, bytes, usize::MAX);
    assert_eq!(split(format, bytes, 3), messages, "the messages depend on how the body arrives");
    messages.iter().filter(|bytes| message(format, bytes)).count() > 0
}

/// Returns the messages before the first error.
fn split(format: Format, bytes: &[u8], chunk: usize) -> Vec<Vec<u8>> {
    let (mut splitter, mut messages) = (Splitter::new(format), Vec::new());
    for chunk in bytes.chunks(chunk) {
        splitter.push(chunk);
        while let Some(next) = splitter.pop().transpose() {
            let Ok(message) = next else { return messages };
            messages.push(message);
        }
    }
    messages
}

/// Reads a message as the request of each method. A transaction contains those of `Range`, `Put` and `DeleteRange`, and
/// `Status` stands for the methods without fields.
fn message(format: Format, bytes: &[u8]) -> bool {
    let txn = format.count_items(bytes).ok().and_then(|_| stable::<pb::TxnRequest>(format, bytes));
    let ran = txn.and_then(|txn| transaction(txn).ok()).inspect(run).is_some();
    let commands = [
        stable::<pb::LeaseGrantRequest>(format, bytes).map(|grant| KvCommand::Grant { id: grant.id, ttl: grant.ttl }),
        stable::<pb::LeaseRevokeRequest>(format, bytes).map(|revoke| KvCommand::Revoke { id: revoke.id }),
        stable::<pb::CompactionRequest>(format, bytes).map(|to| KvCommand::Compact { revision: to.revision }),
    ];
    let replies: Vec<_> = commands.into_iter().flatten().map(|command| apply(&mut STORE.clone(), command)).collect();
    ran | !replies.is_empty()
        | stable::<pb::LeaseKeepAliveRequest>(format, bytes).is_some()
        | stable::<pb::LeaseTimeToLiveRequest>(format, bytes).is_some()
        | stable::<pb::MemberListRequest>(format, bytes).is_some()
        | stable::<pb::StatusRequest>(format, bytes).is_some()
        | stable::<pb::AlarmRequest>(format, bytes).is_some()
        | stable::<pb::HealthCheckRequest>(format, bytes).is_some()
        | stable::<pb::WatchRequest>(format, bytes).is_some()
        | stable::<pb::AuthenticateRequest>(format, bytes).is_some()
}

/// Decodes a message that is not empty, and checks that it survives both encodings.
fn stable<M: Message + Default + PartialEq + Serialize + DeserializeOwned>(format: Format, bytes: &[u8]) -> Option<M> {
    let message = format.decode::<M>(bytes).ok().filter(|message| *message != M::default())?;
    assert!(M::decode(&*message.encode_to_vec()).is_ok_and(|reparsed| reparsed == message), "protobuf changes it");
    let reparsed = serde_json::to_value(&message).and_then(serde_json::from_value::<M>);
    assert!(reparsed.is_ok_and(|reparsed| reparsed == message), "JSON changes it");
    Some(message)
}

fn run(txn: &Txn) {
    let mut state = STORE.clone();
    match TxnOutcome::of(&apply(&mut state, KvCommand::Txn(txn.clone()))) {
        Ok(outcome) => {
            let result = state.kv().result_of(txn, outcome);
            assert_matches!(result, Ok(_) | Err(KvError::ResponseTooLarge), "a commit has no result: {result:?}");
            assert!(!txn.is_read_only() || result == STORE.kv().read(txn), "a read differs from its commit");
        }
        Err(_) => assert_eq!(state.kv().usage(), STORE.kv().usage(), "a refused transaction has an effect"),
    }
}

fn apply(state: &mut State, command: impl Into<Command>) -> Reply {
    let (command, revision): (Command, _) = (command.into(), state.revision().next());
    let stored = codec::decode::<Command>("command", &codec::encode(&command));
    assert_eq!(stored.as_ref(), Ok(&command), "the log cannot hold an accepted request");
    let entry =
        Entry { revision, term: Term(1), at: UnixMillis(0), elapsed: ClusterMillis(0), request: command.into() };
    let reply = state.apply(&entry).reply;
    assert_eq!(state.check_invariants(), Ok(()));
    reply
}
