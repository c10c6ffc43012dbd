//! A minimal gRPC client: plaintext HTTP/2, one call at a time, and the two Protocol Buffers wire types that etcd uses.
//!
//! The `h2` crate would change the features of the product's dependencies, and so rebuild the binary that is measured.
//!
//! Response headers are not decoded: a call has failed if it ends without a message. Callers send under a kilobyte
//! before they wait for a response, so the server's flow control window never fills.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::holder::Result;

// Frame types.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

// Frame flags.
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// The setting for the initial window of a stream.
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

/// The bytes that a connection can receive in its lifetime: enough for hours of renewals.
const WINDOW: u32 = 2_000_000_000;

/// The HPACK index of the newest entry in the dynamic table.
const DYNAMIC_TABLE_START: u8 = 62;

pub(super) struct Channel {
    socket: BufReader<TcpStream>,
    /// The stream of the current call.
    stream: u32,
    /// The HPACK dynamic table, oldest first. It stays too small for eviction.
    headers: Vec<[&'static str; 2]>,
    outgoing: Vec<u8>,
    incoming: Vec<u8>,
}

impl Channel {
    pub(super) async fn connect(address: SocketAddr) -> Result<Self> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let (socket, outgoing) = (BufReader::new(socket), b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec());
        let mut channel = Self { socket, stream: 1, headers: Vec::new(), outgoing, incoming: Vec::new() };
        channel.queue(SETTINGS, 0, 0, &[&INITIAL_WINDOW_SIZE[..], &WINDOW.to_be_bytes()].concat());
        channel.queue(WINDOW_UPDATE, 0, 0, &WINDOW.to_be_bytes());
        Ok(channel)
    }

    /// Makes a unary call.
    pub(super) async fn call(&mut self, path: &'static str, request: &Message) -> Result<Message> {
        self.open(path);
        self.queue(DATA, END_STREAM, self.stream, &request.framed());
        self.receive().await.map_err(|error| format!("{path}: {error}").into())
    }

    /// Starts a call. The remaining frames of the previous call are ignored.
    pub(super) fn open(&mut self, path: &'static str) {
        let mut block = Vec::new();
        for header in [
            [":method", "POST"],
            [":scheme", "http"],
            [":path", path],
            [":authority", "localhost"],
            ["content-type", "application/grpc"],
            ["te", "trailers"],
        ] {
            if let Some(age) = self.headers.iter().rev().position(|known| *known == header) {
                block.push(0x80 | (DYNAMIC_TABLE_START + age as u8));
            } else {
                // A literal that the server adds to its table.
                block.push(0x40);
                for text in header {
                    block.push(text.len() as u8);
                    block.extend(text.as_bytes());
                }
                self.headers.push(header);
            }
        }
        self.stream += 2;
        self.queue(HEADERS, END_HEADERS, self.stream, &block);
    }

    /// Queues framed messages on the current call. [`Channel::receive`] sends them.
    pub(super) fn send(&mut self, messages: &[u8]) {
        self.queue(DATA, 0, self.stream, messages);
    }

    /// Returns the next message of the current call.
    pub(super) async fn receive(&mut self) -> Result<Message> {
        loop {
            if let [_, a, b, c, d, ref rest @ ..] = self.incoming[..]
                && let Some(message) = rest.get(..u32::from_be_bytes([a, b, c, d]) as usize)
            {
                let message = message.to_vec();
                self.incoming.drain(..5 + message.len());
                return Ok(Message(message));
            }
            self.socket.write_all(&self.outgoing).await?;
            self.outgoing.clear();
            let head = self.socket.read_u32().await?;
            let flags = self.socket.read_u8().await?;
            let is_current = self.socket.read_u32().await? == self.stream;
            let (kind, mut payload) = (head as u8, vec![0; (head >> 8) as usize]);
            self.socket.read_exact(&mut payload).await?;
            match kind {
                DATA if is_current => self.incoming.extend(payload),
                HEADERS if is_current && flags & END_STREAM != 0 => return Err("the server returned an error".into()),
                RST_STREAM if is_current => return Err("the server reset the call".into()),
                GOAWAY => return Err("the server closed the connection".into()),
                SETTINGS if flags & ACK == 0 => self.queue(SETTINGS, ACK, 0, &[]),
                PING if flags & ACK == 0 => self.queue(PING, ACK, 0, &payload),
                _ => {}
            }
        }
    }

    fn queue(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.outgoing.extend(&(payload.len() as u32).to_be_bytes()[1..]);
        self.outgoing.extend([kind, flags]);
        self.outgoing.extend(stream.to_be_bytes());
        self.outgoing.extend(payload);
    }
}

/// An encoded Protocol Buffers message.
#[derive(Default)]
pub(super) struct Message(pub(super) Vec<u8>);

impl Message {
    pub(super) fn with_number(self, field: u64, value: u64) -> Self {
        self.with_varint(field << 3).with_varint(value)
    }

    pub(super) fn with_bytes(self, field: u64, value: &[u8]) -> Self {
        let mut message = self.with_varint((field << 3) | 2).with_varint(value.len() as u64);
        message.0.extend(value);
        message
    }

    /// Returns an integer or boolean field, or zero if it is absent.
    pub(super) fn number(&self, field: u64) -> u64 {
        self.find(field).unwrap_or_default().0
    }

    /// Returns a string or message field, which is empty if it is absent.
    pub(super) fn bytes(&self, field: u64) -> Vec<u8> {
        self.find(field).unwrap_or_default().1.to_vec()
    }

    /// Returns the message with gRPC's prefix: the compression flag and the length.
    pub(super) fn framed(&self) -> Vec<u8> {
        [&[0][..], &(self.0.len() as u32).to_be_bytes(), &self.0].concat()
    }

    fn with_varint(mut self, mut value: u64) -> Self {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
        self
    }

    fn find(&self, field: u64) -> Option<(u64, &[u8])> {
        let mut rest = &self.0[..];
        loop {
            let (key, number) = (varint(&mut rest)?, varint(&mut rest)?);
            let length = if key & 7 == 2 { number as usize } else { 0 };
            let bytes = rest.split_off(..length)?;
            if key >> 3 == field {
                return Some((number, bytes));
            }
        }
    }
}

fn varint(input: &mut &[u8]) -> Option<u64> {
    let last = input.iter().position(|byte| *byte < 0x80)?;
    Some(input.split_off(..=last)?.iter().rfold(0, |value, byte| (value << 7) | u64::from(byte & 0x7f)))
}
