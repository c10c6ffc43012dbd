//! The two encodings of a call, and the splitting of a request body into messages. Pure.
//!
//! Invariant: a message is measured before it is decoded, so a short one cannot expand without bound.

use leaseward_state::kv::KvError;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::limits::{ITEMS_MAX, REQUEST_BYTES_MAX};
use crate::status::{Result, Status};

/// A gRPC message follows a compression flag and its length.
const PREFIX_BYTES: usize = 5;

/// The JSON values that count as one item: about those of one operation.
const VALUES_PER_ITEM: usize = 8;

/// The encoding of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Protobuf in gRPC frames.
    Grpc,
    /// The JSON of etcd's gateway.
    Json,
}

impl Format {
    /// Decodes a message that a [`Splitter`] returned.
    pub fn decode<M: Message + Default + DeserializeOwned>(self, bytes: &[u8]) -> Result<M> {
        match self {
            Self::Grpc => M::decode(bytes).map_err(Status::malformed),
            Self::Json => {
                self.count_items(bytes).and_then(|_| serde_json::from_slice(bytes).map_err(Status::malformed))
            }
        }
    }

    /// Appends a response to a body.
    pub fn encode(self, message: &(impl Message + Serialize), is_stream: bool, body: &mut Vec<u8>) {
        match self {
            Self::Grpc => {
                let length = message.encoded_len();
                body.reserve(PREFIX_BYTES + length);
                body.push(0);
                body.extend((length as u32).to_be_bytes());
                message.encode(body).expect("writing to a vector cannot fail");
            }
            Self::Json => {
                let (before, after) = if is_stream { ("{\"result\":", "}\n") } else { ("", "") };
                body.extend(before.as_bytes());
                serde_json::to_writer(&mut *body, message).expect("writing to a vector cannot fail");
                body.extend(after.as_bytes());
            }
        }
    }

    /// Counts the comparisons and operations of an encoded transaction, and refuses too many.
    pub fn count_items(self, bytes: &[u8]) -> Result<usize> {
        let items = match self {
            Self::Grpc => protobuf_items(bytes),
            Self::Json => bytes.iter().filter(|byte| matches!(byte, b',' | b'{' | b'[')).count() / VALUES_PER_ITEM,
        };
        if items > ITEMS_MAX { Err(KvError::TooManyOps.into()) } else { Ok(items) }
    }
}

fn protobuf_items(transaction: &[u8]) -> usize {
    const BRANCHES: [u32; 2] = [2, 3];
    const NESTED: u32 = 4;
    let (mut items, mut unread) = (0, vec![transaction]);
    while let Some(transaction) = unread.pop().filter(|_| items <= ITEMS_MAX) {
        for (tag, item) in fields(transaction).take(ITEMS_MAX + 1) {
            items += 1;
            if BRANCHES.contains(&tag) {
                unread.extend(fields(item).filter(|(tag, _)| *tag == NESTED).map(|(_, nested)| nested));
            }
        }
    }
    items
}

/// Returns the length-delimited fields of a message, up to the first error, at which decoding also stops.
fn fields(mut rest: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !rest.is_empty() {
            let (tag, kind) = decode_key(&mut rest).ok()?;
            if kind == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                return Some((tag, rest.split_off(..length)?));
            }
            skip_field(kind, tag, &mut rest, DecodeContext::default()).ok()?;
        }
        None
    })
}

/// Finds the messages in a request body, however it is split into chunks.
#[derive(Debug)]
pub struct Splitter {
    format: Format,
    buffer: Vec<u8>,
    /// Where the next message starts.
    start: usize,
    object: ObjectScan,
}

impl Splitter {
    /// Returns a splitter at the start of a body.
    #[must_use]
    pub fn new(format: Format) -> Self {
        Self { format, buffer: Vec::new(), start: 0, object: ObjectScan::default() }
    }

    /// Adds the next chunk of the body.
    pub fn push(&mut self, chunk: &[u8]) {
        self.buffer.drain(..std::mem::take(&mut self.start));
        self.buffer.extend_from_slice(chunk);
    }

    /// Returns the next message, if it is complete.
    pub fn pop(&mut self) -> Result<Option<Vec<u8>>> {
        let mut rest = &self.buffer[self.start..];
        let message = match self.format {
            Format::Grpc => frame(&mut rest)?,
            Format::Json => self.object.next(&mut rest)?,
        };
        let message = message.map(<[u8]>::to_vec);
        self.start = self.buffer.len() - rest.len();
        if self.start == self.buffer.len() {
            (self.buffer, self.start) = (Vec::new(), 0);
        }
        Ok(message)
    }

    /// Returns the memory in use, which is zero between messages.
    pub(crate) fn memory(&self) -> usize {
        self.buffer.capacity()
    }
}

fn frame<'a>(rest: &mut &'a [u8]) -> Result<Option<&'a [u8]>> {
    let Some([is_compressed, length @ ..]) = rest.first_chunk::<PREFIX_BYTES>().copied() else { return Ok(None) };
    let length = u32::from_be_bytes(length) as usize;
    if is_compressed != 0 {
        return Err(Status::unsupported("compressed messages"));
    }
    if length > REQUEST_BYTES_MAX {
        return Err(Status::TOO_LARGE);
    }
    Ok(rest.split_off(..PREFIX_BYTES + length).map(|frame| &frame[PREFIX_BYTES..]))
}

/// The search for the end of a JSON object. It reads each byte once.
#[derive(Debug, Default)]
struct ObjectScan {
    length: usize,
    depth: usize,
    in_string: bool,
}

impl ObjectScan {
    fn next<'a>(&mut self, rest: &mut &'a [u8]) -> Result<Option<&'a [u8]>> {
        *rest = rest.trim_ascii_start();
        if rest.first().is_some_and(|first| *first != b'{') {
            return Err(Status::malformed("expected a JSON object"));
        }
        while self.length < rest.len() {
            if self.length >= 2 * REQUEST_BYTES_MAX {
                return Err(Status::TOO_LARGE);
            }
            match (rest[self.length], self.in_string) {
                (b'"', _) => self.in_string = !self.in_string,
                (b'\\', true) => self.length += 1,
                (b'{', false) => self.depth += 1,
                (b'}', false) => self.depth -= 1,
                _ => {}
            }
            self.length += 1;
            if self.depth == 0 {
                return Ok(rest.split_off(..std::mem::take(&mut self.length)));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::*;

    fn split(format: Format, body: &[u8], chunk_bytes: usize) -> Result<Vec<Vec<u8>>> {
        let (mut splitter, mut messages) = (Splitter::new(format), Vec::new());
        for chunk in body.chunks(chunk_bytes) {
            splitter.push(chunk);
            while let Some(message) = splitter.pop()? {
                messages.push(message);
            }
        }
        assert_eq!(splitter.memory(), 0);
        Ok(messages)
    }

    #[test]
    fn messages_are_found_wherever_the_body_is_cut() {
        let object = r#"{"a":{"b":"}\"\\"}}"#;
        for chunk_bytes in 1..30 {
            let found = split(Format::Json, format!(" {object}\n{{}}\r\n").as_bytes(), chunk_bytes);
            assert_eq!(found.unwrap(), [object.as_bytes(), b"{}"]);
            assert_eq!(split(Format::Grpc, b"\0\0\0\0\x02ab\0\0\0\0\0", chunk_bytes).unwrap(), [&b"ab"[..], b""]);
        }
        assert_eq!(split(Format::Grpc, b"\0\0\x18\0\x01", 5), Err(Status::TOO_LARGE));
    }

    #[test]
    fn nested_operations_are_counted_before_decoding() {
        let txn_with = |op, count| TxnRequest { failure: vec![op; count], ..Default::default() };
        let nested = RequestOp { request_txn: Some(txn_with(RequestOp::default(), 1_000)), ..Default::default() };
        assert_eq!(Format::Grpc.count_items(&txn_with(nested.clone(), 2).encode_to_vec()), Ok(2_002));
        Format::Grpc.count_items(&txn_with(nested.clone(), 5).encode_to_vec()).unwrap_err();
        Format::Json.decode::<TxnRequest>(&serde_json::to_vec(&txn_with(nested, 20)).unwrap()).unwrap_err();
    }

    #[test]
    fn json_is_read_leniently_and_written_without_defaults() {
        let text = br#"{"key":"-_8","rangeEnd":null,"target":2,"result":"EQUAL","modRevision":0,"other":[]}"#;
        let mut body = Vec::new();
        Format::Json.encode(&Format::Json.decode::<Compare>(text).unwrap(), true, &mut body);
        assert_eq!(body.trim_ascii_end(), br#"{"result":{"target":"MOD","key":"+/8=","mod_revision":"0"}}"#);
    }
}
