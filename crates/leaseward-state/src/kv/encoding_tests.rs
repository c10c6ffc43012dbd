//! Pins the CBOR of transactions and key records. Every release writes these bytes, and replicas compare their digests.

use std::sync::Arc;

use super::command::KvCommand;
use super::spec::{KeyRange, KeyValue};
use super::txn::{Compare, Delete, Op, Put, Range, Relation, SortBy, Target, Txn};
use crate::command::named::NamedCommand;
use crate::doc::Document;
use crate::limits::keys::TXN_DEPTH_MAX;
use crate::record::RecordKey;
use crate::record::stored::Row;

const TXN: &[u8] = b"\xa1\x62Kv\xa1\x63Txn";

fn command(txn: Txn) -> NamedCommand {
    NamedCommand::Kv(KvCommand::Txn(txn))
}

#[test]
fn transaction_keeps_its_bytes() {
    let keys = |end: &str| KeyRange { key: "a".into(), end: end.into() };
    let put = Put { key: "a".into(), value: "b".into(), lease: 1 << 32, prev_kv: true, ..Put::default() };
    let txn = command(Txn {
        compare: vec![Compare { keys: keys(""), relation: Relation::Less, target: Target::Mod(-25) }],
        success: vec![Op::Put(put)],
        failure: vec![
            Op::Range(Range { keys: keys("b"), limit: 256, sort: SortBy::Value, ..Range::default() }),
            Op::Delete(Delete { keys: keys(""), prev_kv: false }),
        ],
    });
    let bytes = [
        TXN,
        b"\xa3\x67compare\x81\xa3\x64keys\xa1\x63key\x41a\x68relation\x64Less\x66target\xa1\x63Mod\x38\x18",
        b"\x67success\x81\xa1\x63Put\xa4\x63key\x41a\x65value\x41b\x65lease\x1b\0\0\0\x01\0\0\0\0\x67prev_kv\xf5",
        b"\x67failure\x82\xa1\x65Range\xa3\x64keys\xa2\x63key\x41a\x63end\x41b\x65limit\x19\x01\0\x64sort\x65Value",
        b"\xa1\x66Delete\xa1\x64keys\xa1\x63key\x41a",
    ]
    .concat();
    assert_eq!(txn.encode(), bytes);
    assert_eq!(NamedCommand::decode(&bytes), Some(txn));
    assert!((0..bytes.len()).all(|length| NamedCommand::decode(&bytes[..length]).is_none()));
}

#[test]
fn record_and_its_position_keep_their_bytes() {
    // The value is larger than the decoder's buffer.
    let value = vec![7; 70_000];
    let bytes = [
        &b"\xa6\x63key\x41a\x65value\x5a\0\x01\x11\x70"[..],
        &value[..],
        b"\x6fcreate_revision\x17\x6cmod_revision\x18\x18\x67version\x02\x65lease\x20",
    ]
    .concat();
    let kv =
        KeyValue { key: "a".into(), value: value.into(), create_revision: 23, mod_revision: 24, version: 2, lease: -1 };
    assert_eq!(kv.encode(), bytes);
    assert_eq!(KeyValue::decode(&bytes), Some(kv));

    let key = RecordKey::Doc("kv".into(), b"\x82\x19\x01\0\x03".to_vec().into());
    assert_eq!(Arc::<KeyValue>::to_key((256, 3)), key);
    assert_eq!(Arc::<KeyValue>::from_key(&key), Some((256, 3)));
}

#[test]
fn deepest_valid_transaction_is_read_and_endless_nesting_is_refused() {
    let range = Op::Range(Range { keys: KeyRange::one("a"), ..Range::default() });
    let deepest = (1..TXN_DEPTH_MAX).fold(Txn::from(range), |inner, _| Op::Txn(inner).into());
    assert_eq!(deepest.check(), Ok(()));
    let deepest = command(deepest);
    assert_eq!(NamedCommand::decode(&deepest.encode()), Some(deepest));

    let endless = [TXN, &b"\xa1\x67success\x81\xa1\x63Txn".repeat(100_000)[..], b"\xa0"].concat();
    assert_eq!(NamedCommand::decode(&endless), None);
}

#[test]
fn length_beyond_the_input_is_refused() {
    for claim in [&b"\xa1\x67success\x9b"[..], b"\xa1\x67success\x81\xa1\x63Put\xa1\x63key\x5b", b"\xbb"] {
        assert_eq!(NamedCommand::decode(&[TXN, claim, &[0x7f; 8]].concat()), None);
    }
}
