//! Encodes and decodes the records of the key history without serde, at a fraction of its cost. Every put, snapshot and
//! start handles them, and they are most of a large state.
//!
//! Invariant: the bytes are exactly the CBOR that serde writes for these types.

use super::spec::{Bytes, KeyValue};

// CBOR's major types.
const UNSIGNED: u8 = 0;
const NEGATIVE: u8 = 1 << 5;
const BYTES: u8 = 2 << 5;
const TEXT: u8 = 3 << 5;
const ARRAY: u8 = 4 << 5;
const MAP: u8 = 5 << 5;

/// The bits of an item's first byte that hold a small number, or the width of a larger one.
const SMALL: u8 = 0x1f;

/// The most that a record takes beside its key and its value, in bytes.
const FRAMING_BYTES_MAX: usize = 108;

pub(super) fn encode_record(kv: &KeyValue) -> Vec<u8> {
    let KeyValue { key, value, create_revision, mod_revision, version, lease } = kv;
    let mut out = Writer(Vec::with_capacity(key.len() + value.len() + FRAMING_BYTES_MAX));
    let strings = [("key", key), ("value", value)].into_iter().filter(|(_, bytes)| !bytes.is_empty());
    let numbers =
        [("create_revision", create_revision), ("mod_revision", mod_revision), ("version", version), ("lease", lease)];
    let numbers = numbers.into_iter().filter(|(_, number)| **number != 0);

    out.head(MAP, (strings.clone().count() + numbers.clone().count()) as u64);
    for (name, bytes) in strings {
        out.string(TEXT, name.as_bytes());
        out.string(BYTES, bytes);
    }
    for (name, number) in numbers {
        out.string(TEXT, name.as_bytes());
        out.number(*number);
    }
    out.0
}

pub(super) fn decode_record(bytes: &[u8]) -> Option<KeyValue> {
    let (mut from, mut kv) = (Reader(bytes), KeyValue::default());
    for _ in 0..from.head(MAP)? {
        match from.string(TEXT)? {
            b"key" => kv.key = Bytes::from(from.string(BYTES)?),
            b"value" => kv.value = Bytes::from(from.string(BYTES)?),
            b"create_revision" => kv.create_revision = from.number()?,
            b"mod_revision" => kv.mod_revision = from.number()?,
            b"version" => kv.version = from.number()?,
            b"lease" => kv.lease = from.number()?,
            _ => return None,
        }
    }
    Some(kv)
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

struct Writer(Vec<u8>);

impl Writer {
    fn head(&mut self, major: u8, number: u64) {
        let (small, width) = match number {
            0..24 => return self.0.push(major | number as u8),
            24..=0xff => (24, 1),
            0x100..=0xffff => (25, 2),
            0x1_0000..=0xffff_ffff => (26, 4),
            _ => (27, 8),
        };
        self.0.push(major | small);
        self.0.extend_from_slice(&number.to_be_bytes()[8 - width..]);
    }

    fn number(&mut self, number: i64) {
        let (major, magnitude) = if number < 0 { (NEGATIVE, !number) } else { (UNSIGNED, number) };
        self.head(major, magnitude.cast_unsigned());
    }

    fn string(&mut self, major: u8, bytes: &[u8]) {
        self.head(major, bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn head(&mut self, major: u8) -> Option<u64> {
        match self.0.split_off_first().filter(|first| *first & !SMALL == major)? & SMALL {
            small @ 0..24 => Some(small.into()),
            small @ 24..28 => {
                let bytes = self.0.split_off(..1_usize << (small - 24))?;
                Some(bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
            }
            _ => None,
        }
    }

    fn number(&mut self) -> Option<i64> {
        let is_negative = self.0.first()? & !SMALL == NEGATIVE;
        let magnitude = i64::try_from(self.head(if is_negative { NEGATIVE } else { UNSIGNED })?).ok()?;
        Some(if is_negative { !magnitude } else { magnitude })
    }

    fn string(&mut self, major: u8) -> Option<&'a [u8]> {
        let length = usize::try_from(self.head(major)?).ok()?;
        self.0.split_off(..length)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::doc::to_cbor;

    /// Favours the numbers at which the width changes.
    fn number() -> impl Strategy<Value = i64> {
        let edges = prop::sample::select(&[0, 24, 1 << 8, 1 << 16, 1 << 32, i64::MAX][..]);
        let near_edges = (edges, 0..2_i64, -1..1_i64).prop_map(|(edge, less, sign)| (edge - less) ^ sign);
        prop_oneof![3 => near_edges, 1 => any::<i64>()]
    }

    proptest! {
        #![proptest_config(crate::seeded::config())]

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
