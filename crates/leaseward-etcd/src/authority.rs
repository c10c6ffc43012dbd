//! Overwrites the `:authority` of HTTP/2 requests, which nothing here uses.
//!
//! etcd's Go clients send values such as `http://host:2379` or `#initially=[a;b]`, and the HTTP/2 library resets such a
//! call. This filter follows the frames and the HPACK fields just far enough to find the value.
//!
//! Invariant: the substitute has the same encoded length, and decodes to no more bytes than a URL of that length. The
//! frames stay valid, and the server's header table evicts no entry before the client's does.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const PREFACE_BYTES: usize = 24;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// The index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: u8 = 1;

/// An HTTP/2 connection, from its preface on.
pub(crate) struct AnyAuthority<S> {
    stream: S,
    frames: Frames,
}

impl<S> AnyAuthority<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, frames: Frames { after: PREFACE_BYTES, ..Frames::default() } }
    }
}

/// The position in a frame: its head, then the bytes that are left before, in and after its header block.
#[derive(Default)]
struct Frames {
    head: Vec<u8>,
    before: usize,
    block: usize,
    after: usize,
    field: Field,
}

impl Frames {
    fn rewrite(&mut self, bytes: &mut [u8]) {
        let mut at = 0;
        while at < bytes.len() {
            let mut step = 1;
            if self.before > 0 {
                self.before -= 1;
            } else if self.block > 0 {
                self.block -= 1;
                self.field = self.field.next(&mut bytes[at]);
            } else if self.after > 0 {
                step = self.after.min(bytes.len() - at);
                self.after -= step;
            } else {
                self.head.push(bytes[at]);
                self.start_frame();
            }
            at += step;
        }
    }

    /// Does nothing until the head is complete, with the length of the padding.
    fn start_frame(&mut self) {
        let [a, b, c, kind, flags, _, _, _, _, ref padding @ ..] = self.head[..] else { return };
        let has = |flag: u8| kind == HEADERS && flags & flag != 0;
        if has(PADDED) && padding.is_empty() {
            return;
        }
        let length = (u32::from_be_bytes([0, a, b, c]) as usize).saturating_sub(padding.len());
        let padding = usize::from(padding.first().copied().unwrap_or(0));
        self.before = if has(PRIORITY) { PRIORITY_BYTES } else { 0 };
        self.after = if matches!(kind, HEADERS | CONTINUATION) { padding } else { length };
        self.block = length.saturating_sub(self.before + self.after);
        self.head.clear();
    }
}

/// What the next byte of a header block belongs to.
#[derive(Clone, Copy, Default)]
enum Field {
    #[default]
    Start,
    LongIndex {
        has_value: bool,
    },
    Length(Role),
    LongLength(Text, u32),
    Content(Text, u64),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Name,
    Value,
    Authority,
}

#[derive(Clone, Copy)]
struct Text {
    role: Role,
    is_huffman: bool,
    length: u64,
}

impl Field {
    fn next(self, byte: &mut u8) -> Self {
        let (is_high, low) = (*byte >= 0x80, u64::from(*byte & 0x7f));
        let after_index = |has_value: bool| if has_value { Self::Length(Role::Value) } else { Self::Start };
        match self {
            Self::Start => {
                // An indexed field, a literal to index, a new table size, or another literal.
                let (mask, has_value): (u8, bool) = match *byte {
                    0x80..=0xff => (0x7f, false),
                    0x40..=0x7f => (0x3f, true),
                    0x20..=0x3f => (0x1f, false),
                    _ => (0x0f, true),
                };
                match *byte & mask {
                    index if index == mask => Self::LongIndex { has_value },
                    0 if has_value => Self::Length(Role::Name),
                    AUTHORITY_INDEX if has_value => Self::Length(Role::Authority),
                    _ => after_index(has_value),
                }
            }
            Self::LongIndex { .. } if is_high => self,
            Self::LongIndex { has_value } => after_index(has_value),
            Self::Length(role) => {
                let text = Text { role, is_huffman: is_high, length: low };
                if low == 0x7f { Self::LongLength(text, 0) } else { Self::within(text, 0) }
            }
            Self::LongLength(mut text, shift) => {
                text.length = text.length.saturating_add(low << shift);
                if is_high { Self::LongLength(text, (shift + 7).min(28)) } else { Self::within(text, 0) }
            }
            Self::Content(text, at) => {
                if text.role == Role::Authority {
                    *byte = if text.is_huffman { huffman_filler(at, text.length) } else { b'x' };
                }
                Self::within(text, at + 1)
            }
        }
    }

    fn within(text: Text, at: u64) -> Self {
        match text.role {
            _ if at < text.length => Self::Content(text, at),
            Role::Name => Self::Length(Role::Value),
            Role::Value | Role::Authority => Self::Start,
        }
    }
}

/// Returns a byte of a run of `$`, whose code of 13 bits is as long as any in a URL. An `X` of 8 bits follows if it fits,
/// because the padding must be shorter than that.
fn huffman_filler(at: u64, length: u64) -> u8 {
    const DOLLAR: u16 = 0x1ff9;
    const X: u16 = 0xfc;
    let bits = length.saturating_mul(8);
    let bit = |index: u64| match index.checked_sub(bits - bits % 13) {
        None => DOLLAR >> (12 - index % 13),
        Some(rest) if rest < 8 && bits % 13 >= 8 => X >> (7 - rest),
        Some(_) => 1,
    };
    (at * 8..at * 8 + 8).fold(0_u8, |byte, index| (byte << 1) | (bit(index) & 1) as u8)
}

impl<S: AsyncRead + Unpin> AsyncRead for AnyAuthority<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        self.frames.rewrite(&mut buffer.filled_mut()[start..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AnyAuthority<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Returns what the filter makes of a connection that arrives in reads of `chunk` bytes.
#[cfg(feature = "fuzzing")]
pub fn rewrite_authority(connection: &[u8], chunk: usize) -> Vec<u8> {
    let (mut bytes, mut filter) = (connection.to_vec(), AnyAuthority::new(()));
    bytes.chunks_mut(chunk).for_each(|chunk| filter.frames.rewrite(chunk));
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection(plain: &[u8], huffman: &[u8]) -> Vec<u8> {
        let frame = |kind: u8, flags: u8, parts: &[&[u8]]| {
            let payload = parts.concat();
            [vec![0, 0, payload.len() as u8, kind, flags, 0, 0, 0, 1], payload].concat()
        };
        let others = b"\x3f\xe1\x1f\x83\x40\x01A\x00\x0f\x10\x7f\x01";
        [
            vec![0x41; PREFACE_BYTES],
            frame(0, 0, &[b"\x41\x01/"]),
            frame(HEADERS, PADDED | PRIORITY, &[b"\x02AAAAA", others, &[0x41; 128], b"\x41\x03", b"AA"]),
            frame(CONTINUATION, 0, &[plain, b"\x01\x83", huffman, b"\x81\x44\x01/"]),
        ]
        .concat()
    }

    #[test]
    fn only_the_authority_changes_wherever_the_stream_is_cut() {
        for chunk_bytes in 1..40 {
            let (mut bytes, mut filter) = (connection(b"://", b"abc"), AnyAuthority::new(()));
            bytes.chunks_mut(chunk_bytes).for_each(|chunk| filter.frames.rewrite(chunk));
            assert_eq!(bytes, connection(b"xxx", b"\xff\xcf\xe7"));
        }
    }
}
