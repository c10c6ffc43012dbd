//! Sends requests in random legal encodings through the filter to the real HTTP/2 server, which must decode them all.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use http_body_util::Empty;
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncWriteExt, duplex};
use tokio::sync::mpsc;

use super::hpack::write_integer;
use super::*;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// The Huffman encodings of the strings that the requests use, from Python's `hpack`.
const HUFFMAN: [(&str, &str); 16] = [
    (":authority", "b83b5339ec327d7f"),
    (":path", "b958d33f"),
    (":method", "b9495339e4"),
    (":scheme", "b8824e5a4b"),
    ("POST", "d7ab76ff"),
    ("http", "9d29af"),
    ("/a", "607f"),
    ("/etcdserverpb.KV/Put", "60a924882d9dcb6571af9b8b1aed4f"),
    ("token", "49fa96af"),
    ("user-agent", "b505b161cc5a93"),
    ("x-a", "f2b0ff"),
    ("grpc-c/1.5", "9acac8b1180aedff"),
    ("ipv4:10.0.0.1:2379,10.0.0.2:2379", "357ddab8102e05c0b86e09975ffa081702e05c5704cbafff"),
    ("#initially=[a;b]", "ffa35464987451ea0ffd8fee3ffe7f"),
    ("http://a:1", "9d29aee30c0ee07f"),
    ("{{{{{{{{", "fffdfffbfff7ffefffdfffbfff7ffe"),
];

const STATIC_TABLE: [(usize, &str, &str); 5] =
    [(1, ":authority", ""), (3, ":method", "POST"), (4, ":path", "/"), (6, ":scheme", "http"), (58, "user-agent", "")];

type Field = (String, String);

/// An HPACK encoder that makes each of its choices at random.
struct Encoder {
    random: u64,
    table: VecDeque<Field>,
    capacity: usize,
}

impl Encoder {
    fn below(&mut self, bound: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % bound
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    fn request(&mut self) -> Vec<Field> {
        let long = "//".repeat(self.pick(&[100, 3_000]));
        let text = |encoder: &mut Self| match encoder.below(8) {
            0 => long.clone(),
            1 => String::new(),
            2 => encoder.below(100).to_string(),
            _ => encoder.pick(&HUFFMAN).0.to_owned(),
        };
        let path = self.pick(&["/", "/a", "/etcdserverpb.KV/Put"]);
        let mut fields =
            vec![(":method", "POST".to_owned()), (":scheme", "http".to_owned()), (":path", path.to_owned())];
        let authority = text(self);
        fields.insert(self.below(4), (":authority", authority));
        for name in &["token", "user-agent"][..self.below(3)] {
            fields.push((name, text(self)));
        }
        fields.extend((0..self.below(9)).map(|_| ("x-a", self.pick(&["", "1", ":authority"]).to_owned())));
        fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }

    fn integer(&mut self, output: &mut Vec<u8>, flags: u8, mask: u8, value: usize) {
        write_integer(output, flags, mask, value);
        // A long integer may end with zero groups.
        while value >= usize::from(mask) && self.below(4) == 0 {
            *output.last_mut().unwrap() |= 0x80;
            output.push(0);
        }
    }

    fn text(&mut self, output: &mut Vec<u8>, text: &str) {
        let hex = HUFFMAN.iter().find(|(plain, _)| *plain == text).filter(|_| self.below(2) == 0).map(|(_, hex)| *hex);
        let decode =
            |hex: &str| (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect();
        let bytes: Vec<u8> = hex.map_or_else(|| text.into(), decode);
        self.integer(output, if hex.is_some() { 0x80 } else { 0 }, 0x7f, bytes.len());
        output.extend(bytes);
    }

    fn evict(&mut self) {
        while self.table.iter().map(|(name, value)| 32 + name.len() + value.len()).sum::<usize>() > self.capacity {
            self.table.pop_back();
        }
    }

    fn block(&mut self, fields: &[Field]) -> Vec<u8> {
        let mut output = Vec::new();
        for _ in 0..self.below(30).saturating_sub(27) {
            self.capacity = self.pick(&[0, 100, 300, 4_096, 4_096]);
            self.integer(&mut output, 0x20, 0x1f, self.capacity);
            self.evict();
        }
        for (name, value) in fields {
            let dynamic = self.table.iter().zip(62..).map(|((name, value), index)| (index, &**name, &**value));
            let named = STATIC_TABLE.into_iter().chain(dynamic).filter(|entry| entry.1 == name);
            let mut choices: Vec<_> = named.map(|entry| (entry.0, entry.2 == value)).collect();
            choices.push((0, false));
            let (index, is_equal) = self.pick(&choices);
            if is_equal && self.below(3) > 0 {
                self.integer(&mut output, 0x80, 0x7f, index);
                continue;
            }

            let (flags, mask) = self.pick(&[(0x40, 0x3f), (0x40, 0x3f), (0x40, 0x3f), (0x00, 0x0f), (0x10, 0x0f)]);
            self.integer(&mut output, flags, mask, index);
            if index == 0 {
                self.text(&mut output, name);
            }
            self.text(&mut output, value);
            if flags == 0x40 {
                self.table.push_front((name.clone(), value.clone()));
                self.evict();
            }
        }
        output
    }

    /// Cuts a header block into frames anywhere, with or without padding and a priority.
    fn frames(&mut self, stream: u32, block: &[u8]) -> Vec<u8> {
        let (first, rest) = block.split_at(self.below(block.len().min(9_000) + 1));
        let (flags, padding) = (self.pick(&[0, PADDED, PRIORITY, PADDED | PRIORITY]), self.below(9));
        let (pads, priority) =
            (usize::from(flags & PADDED != 0), if flags & PRIORITY != 0 { PRIORITY_BYTES } else { 0 });
        let payload = [&vec![padding as u8; pads], &vec![0; priority], first, &vec![0; padding * pads]].concat();
        let mut frames = vec![(HEADERS, flags | END_STREAM, &payload[..])];
        frames.extend(rest.chunks(self.pick(&[60, FRAME_BYTES_MAX])).map(|part| (CONTINUATION, 0, part)));
        frames.last_mut().unwrap().1 |= END_HEADERS;
        frames.into_iter().flat_map(|(kind, flags, payload)| frame(kind, flags, stream, payload)).collect()
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

#[tokio::test(start_paused = true)]
async fn server_decodes_every_encoding_of_the_headers() {
    for seed in 0..40 {
        let mut encoder = Encoder { random: seed, table: VecDeque::new(), capacity: 4_096 };
        let (client, server) = duplex(encoder.pick(&[7, 500, 1 << 16]));
        let (decoded, mut received) = mpsc::unbounded_channel();
        let service = service_fn(move |request: Request<Incoming>| {
            let mut fields = vec![(":path".to_owned(), request.uri().path().to_owned())];
            fields.extend(
                request.headers().iter().map(|(name, value)| (name.to_string(), value.to_str().unwrap().into())),
            );
            decoded.send(fields).unwrap();
            async { Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new())) }
        });
        let connection = TokioIo::new(AnyAuthority::new(server));
        tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(connection, service));
        let (mut responses, mut client) = tokio::io::split(client);
        tokio::spawn(async move { tokio::io::copy(&mut responses, &mut tokio::io::sink()).await });

        client.write_all(PREFACE).await.unwrap();
        for stream in (1..120).step_by(2) {
            let mut fields = encoder.request();
            let block = encoder.block(&fields);
            client.write_all(&encoder.frames(stream, &block)).await.unwrap();
            fields.retain(|(name, _)| name == ":path" || !name.starts_with(':'));
            let request = tokio::time::timeout(Duration::from_secs(60), received.recv()).await;
            assert_eq!(request, Ok(Some(fields)), "seed {seed}, stream {stream}");
        }
    }
}

#[test]
fn malformed_or_endless_block_ends_the_connection() {
    let (unfinished, ping) = (frame(HEADERS, 0, 1, b"\x83"), frame(6, 0, 0, &[0; 8]));
    let complete = |block: &[u8]| frame(HEADERS, END_HEADERS, 1, block);
    for (fault, bytes) in [
        ("truncated string", complete(b"\x41\x05ab")),
        ("index beyond any table", complete(b"\xff\x7f")),
        ("overflowing integer", complete(&[[0xff; 12].as_slice(), b"\x01"].concat())),
        ("more padding than payload", frame(HEADERS, END_HEADERS | PADDED, 1, b"\x09\x83")),
        ("oversized frame", complete(&[0x83; FRAME_BYTES_MAX + 1])),
        ("continuation without headers", frame(CONTINUATION, END_HEADERS, 1, b"\x83")),
        ("continuation of another stream", [&unfinished[..], &frame(CONTINUATION, END_HEADERS, 3, b"")].concat()),
        ("interleaved frame", [&unfinished[..], &ping].concat()),
        ("endless block", [unfinished.clone(), frame(CONTINUATION, 0, 1, b"").repeat(8_000)].concat()),
    ] {
        assert_eq!(rewrite_authority(&[PREFACE, &bytes, &ping].concat(), 100), PREFACE, "{fault}");
    }
}

#[test]
fn other_frames_pass_and_a_large_block_is_cut_again() {
    let (data, fields) = (frame(0, 0, 1, b"\x41\x01/"), [0x83; FRAME_BYTES_MAX]);
    let sent = [frame(HEADERS, 0, 1, b"\x81\x86"), frame(CONTINUATION, END_HEADERS, 1, &fields)];
    let cut = [frame(HEADERS, 0, 1, &[b"\x86", &fields[1..]].concat()), frame(CONTINUATION, END_HEADERS, 1, b"\x83")];
    let connection = |frames: [Vec<u8>; 2]| [PREFACE, &frames.concat(), &data].concat();
    assert!(rewrite_authority(&connection(sent), 5) == connection(cut));
}
