//! Removes the `:authority` from HTTP/2 requests, because nothing here uses it.
//!
//! etcd's clients send values such as `http://host:2379`, `#initially=[a;b]` or a list of addresses, and the HTTP/2
//! library resets such a call. This filter collects each header block, and passes it on without that field. All other
//! frames pass unchanged.

mod hpack;
#[cfg(test)]
mod tests;

use std::io::{
    IoSlice, {self},
};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::limits::HEADER_BLOCK_BYTES_MAX;

const PREFACE_BYTES: usize = 24;
const HEAD_BYTES: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x01;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// The payload that every HTTP/2 server accepts in one frame.
const FRAME_BYTES_MAX: usize = 16 << 10;

/// An HTTP/2 connection, from its preface on.
pub(crate) struct AnyAuthority<S> {
    stream: S,
    filter: Filter,
    /// Filtered bytes that the server has not read yet.
    unread: Vec<u8>,
}

impl<S> AnyAuthority<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, filter: Filter { passing: PREFACE_BYTES, ..Filter::default() }, unread: Vec::new() }
    }
}

#[derive(Default)]
struct Filter {
    /// How many of the next bytes pass unchanged.
    passing: usize,
    /// The frame being received: its head, and the payload too if it belongs to a header block.
    frame: Vec<u8>,
    block: Option<Block>,
    table: hpack::Table,
}

/// A header block whose last frame has not arrived.
struct Block {
    stream: [u8; 4],
    /// The flag [`END_STREAM`], or none.
    flags: u8,
    fields: Vec<u8>,
    /// The size of its frames so far, with their heads and padding.
    received: usize,
}

impl Filter {
    /// Appends the filtered form of the next bytes to `output`. Returns `None` if they break the protocol or the limit.
    fn push(&mut self, mut input: &[u8], output: &mut Vec<u8>) -> Option<()> {
        while !input.is_empty() {
            if self.passing > 0 {
                let passed = input.split_off(..self.passing.min(input.len()))?;
                output.extend_from_slice(passed);
                self.passing -= passed.len();
                continue;
            }

            // The head says whether the payload must be collected too.
            if !self.fill(&mut input, HEAD_BYTES) {
                break;
            }
            let [a, b, c, kind, ..] = self.frame[..] else { return None };
            let length = u32::from_be_bytes([0, a, b, c]) as usize;
            match (kind, &self.block) {
                (HEADERS, None) | (CONTINUATION, Some(_)) if length <= FRAME_BYTES_MAX => {
                    if self.fill(&mut input, HEAD_BYTES + length) {
                        self.collect(output)?;
                    }
                }
                (HEADERS | CONTINUATION, _) | (_, Some(_)) => return None,
                (_, None) => {
                    output.append(&mut self.frame);
                    self.passing = length;
                }
            }
        }
        Some(())
    }

    /// Moves bytes from `input` to the frame, until that has `length` of them. Returns whether it has.
    fn fill(&mut self, input: &mut &[u8], length: usize) -> bool {
        let missing = length.saturating_sub(self.frame.len());
        self.frame.extend_from_slice(input.split_off(..missing.min(input.len())).unwrap_or_default());
        self.frame.len() >= length
    }

    /// Adds the complete frame to its header block. After the last one, writes the filtered block.
    fn collect(&mut self, output: &mut Vec<u8>) -> Option<()> {
        let frame = std::mem::take(&mut self.frame);
        let (&[_, _, _, kind, flags, stream @ ..], mut payload) = frame.split_first_chunk::<HEAD_BYTES>()?;
        if kind == HEADERS && flags & PADDED != 0 {
            let padding = usize::from(*payload.split_off_first()?);
            payload = &payload[..payload.len().checked_sub(padding)?];
        }
        // The server has no use for priorities.
        if kind == HEADERS && flags & PRIORITY != 0 {
            payload.split_off(..PRIORITY_BYTES)?;
        }

        let first = || Block { stream, flags: flags & END_STREAM, fields: Vec::new(), received: 0 };
        let mut block = self.block.take().unwrap_or_else(first);
        block.fields.extend_from_slice(payload);
        block.received += frame.len();
        if block.stream != stream || block.received > HEADER_BLOCK_BYTES_MAX {
            return None;
        }
        if flags & END_HEADERS == 0 {
            self.block = Some(block);
            return Some(());
        }

        let fields = self.table.remove_authority(&block.fields)?;
        let (mut rest, mut kind, mut flags) = (&fields[..], HEADERS, block.flags);
        loop {
            let part = rest.split_off(..rest.len().min(FRAME_BYTES_MAX))?;
            output.extend_from_slice(&(part.len() as u32).to_be_bytes()[1..]);
            output.extend([kind, if rest.is_empty() { flags | END_HEADERS } else { flags }]);
            output.extend(stream.iter().chain(part));
            if rest.is_empty() {
                return Some(());
            }
            (kind, flags) = (CONTINUATION, 0);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AnyAuthority<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, filter, unread } = self.get_mut();
        let start = buffer.filled().len();

        // An empty result would mean the end of the stream, so read on while the filter holds everything back.
        while unread.is_empty() {
            ready!(Pin::new(&mut *stream).poll_read(cx, buffer))?;
            let input = &buffer.filled()[start..];
            if input.len() <= filter.passing {
                filter.passing -= input.len();
                return Poll::Ready(Ok(()));
            }
            unread.reserve(input.len());
            let filtered = filter.push(input, unread);
            buffer.set_filled(start);
            filtered.ok_or_else(|| io::Error::other("the request's headers are malformed or too large"))?;
        }

        // An idle connection keeps no buffer.
        let later = unread.split_off(unread.len().min(buffer.remaining()));
        buffer.put_slice(&std::mem::replace(unread, later));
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

/// Returns what the filter makes of a connection that arrives in reads of `chunk` bytes, up to its first error.
#[cfg(any(test, feature = "fuzzing"))]
pub fn rewrite_authority(connection: &[u8], chunk: usize) -> Vec<u8> {
    let (mut output, mut filter) = (Vec::new(), AnyAuthority::new(()).filter);
    let _ = connection.chunks(chunk).try_for_each(|chunk| filter.push(chunk, &mut output));
    output
}
