//! Encodes and decodes transactions and the records of the key history without serde, at a fraction of its cost. Every
//! node handles them for each write, and the records are most of a snapshot.
//!
//! Invariant: the bytes are exactly the CBOR that serde writes for these types.

use super::cbor::{ARRAY, Item, Reader, Writer};
use super::spec::KeyValue;
use super::txn::Txn;

/// The most that a record takes beside its key and its value, in bytes.
const FRAMING_BYTES_MAX: usize = 108;

/// How `NamedCommand::Kv(KvCommand::Txn(_))` begins.
const TXN_COMMAND: &[u8] = b"\xa1\x62Kv\xa1\x63Txn";

pub(crate) fn encode_txn_command(txn: &Txn) -> Vec<u8> {
    let mut out = Writer(Vec::with_capacity(512));
    out.0.extend_from_slice(TXN_COMMAND);
    txn.write(&mut out);
    out.0
}

/// Returns `None` for any other command, and for a nested transaction, whose depth only serde limits.
pub(crate) fn decode_txn_command(bytes: &[u8]) -> Option<Txn> {
    Txn::read(&mut Reader(bytes.strip_prefix(TXN_COMMAND)?))
}

pub(super) fn encode_record(kv: &KeyValue) -> Vec<u8> {
    let mut out = Writer(Vec::with_capacity(kv.key.len() + kv.value.len() + FRAMING_BYTES_MAX));
    kv.write(&mut out);
    out.0
}

pub(super) fn decode_record(bytes: &[u8]) -> Option<KeyValue> {
    KeyValue::read(&mut Reader(bytes))
}

pub(super) fn encode_position((revision, change): (i64, u32)) -> Vec<u8> {
    let mut out = Writer(Vec::with_capacity(16));
    out.head(ARRAY, 2);
    out.number(revision);
    out.number(change.into());
    out.0
}

pub(super) fn decode_position(bytes: &[u8]) -> Option<(i64, u32)> {
    let mut from = Reader(bytes);
    from.head(ARRAY).filter(|length| *length == 2)?;
    Some((from.number()?, from.number()?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::command::named::NamedCommand;
    use crate::doc::{Document, from_cbor, to_cbor};
    use crate::kv::command::KvCommand;
    use crate::kv::spec::{Bytes, KeyRange};
    use crate::kv::txn::{Compare, Delete, Op, Put, Range, Relation, SortBy, Target};

    /// Favours the numbers at which the width changes.
    fn number() -> impl Strategy<Value = i64> {
        let edges = prop::sample::select(&[0, 24, 1 << 8, 1 << 16, 1 << 32, i64::MAX][..]);
        let near_edges = (edges, 0..2_i64, -1..1_i64).prop_map(|(edge, less, sign)| (edge - less) ^ sign);
        prop_oneof![3 => near_edges, 1 => any::<i64>()]
    }

    fn bytes() -> impl Strategy<Value = Bytes> {
        prop::sample::select(&[0, 0, 1, 23, 24, 300][..]).prop_map(|length| vec![7; length].into())
    }

    fn keys() -> impl Strategy<Value = KeyRange> {
        (bytes(), bytes()).prop_map(|(key, end)| KeyRange { key, end })
    }

    fn compare() -> impl Strategy<Value = Compare> {
        let relations = &[Relation::Equal, Relation::Greater, Relation::Less, Relation::NotEqual][..];
        let numeric = prop::sample::select(vec![Target::Version, Target::Create, Target::Mod, Target::Lease]);
        let target = prop_oneof![(numeric, number()).prop_map(|(make, it)| make(it)), bytes().prop_map(Target::Value)];
        (keys(), prop::sample::select(relations), target).prop_map(|(keys, relation, target)| Compare {
            keys,
            relation,
            target,
        })
    }

    fn op() -> impl Strategy<Value = Op> {
        let sorts = &[SortBy::Key, SortBy::Version, SortBy::Create, SortBy::Mod, SortBy::Value][..];
        let parts = (0..10, keys(), prop::sample::select(sorts), prop::array::uniform6(number()), any::<[bool; 3]>());
        parts.prop_map(|(kind, keys, sort, numbers, [first, second, third])| match kind {
            0..3 => Op::Range(Range {
                keys,
                revision: numbers[0],
                limit: numbers[1],
                sort,
                descending: first,
                keys_only: second,
                count_only: third,
                min_mod_revision: numbers[2],
                max_mod_revision: numbers[3],
                min_create_revision: numbers[4],
                max_create_revision: numbers[5],
            }),
            3..6 => {
                let (key, value, lease) = (keys.key, keys.end, numbers[0]);
                Op::Put(Put { key, value, lease, prev_kv: first, ignore_value: second, ignore_lease: third })
            }
            6..9 => Op::Delete(Delete { keys, prev_kv: first }),
            _ => Op::Txn(Op::Delete(Delete { keys, prev_kv: first }).into()),
        })
    }

    proptest! {
        #![proptest_config(crate::seeded::config())]

        #[test]
        fn transactions_are_written_and_refused_as_by_serde(
            compare in prop::collection::vec(compare(), 0..3),
            [success, failure] in prop::array::uniform2(prop::collection::vec(op(), 0..3)),
            (at, flipped) in any::<(prop::sample::Index, u8)>(),
        ) {
            let txn = Txn { compare, success, failure };
            let is_flat = txn.ops().all(|op| !matches!(op, Op::Txn(_)));
            let command = NamedCommand::Kv(KvCommand::Txn(txn.clone()));
            let mut bytes = to_cbor(&command);
            prop_assert_eq!(&encode_txn_command(&txn), &bytes);
            prop_assert_eq!(decode_txn_command(&bytes), is_flat.then_some(txn));
            prop_assert_eq!(NamedCommand::decode(&bytes), Some(command));

            // Earlier releases read every command with serde, and all nodes must refuse the same ones.
            let at = at.index(bytes.len());
            bytes[at] ^= flipped;
            let by_serde = from_cbor::<NamedCommand>(&bytes).filter(|read| to_cbor(read) == bytes);
            prop_assert_eq!(NamedCommand::decode(&bytes).filter(|read| read.encode() == bytes), by_serde);
        }

        #[test]
        fn bytes_are_those_of_serde(
            [key, value, create_revision, mod_revision, version, lease] in prop::array::uniform6(number()),
            cut: prop::sample::Index,
        ) {
            let [key, value] = [key, value].map(|length| vec![7; length.unsigned_abs() as usize % 70_000].into());
            let kv = KeyValue { key, value, create_revision, mod_revision, version, lease };
            let bytes = to_cbor(&kv);
            prop_assert_eq!(&encode_record(&kv), &bytes);
            prop_assert_eq!(decode_record(&bytes), Some(kv));
            prop_assert_eq!(decode_record(&bytes[..cut.index(bytes.len())]), None);

            let at = (mod_revision, version as u32);
            prop_assert_eq!(encode_position(at), to_cbor(&at));
            prop_assert_eq!(decode_position(&to_cbor(&at)), Some(at));
        }
    }
}
