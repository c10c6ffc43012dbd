//! Finds the marker line that starts a tunnel, after any banners that login scripts print.
//!
//! Invariant: output before the marker is bounded and skipped, however reads split it. No byte after the marker is
//! lost.

use crate::limits::LOGIN_OUTPUT_BYTES_MAX;

/// The marker that the remote agent prints before its first frame.
pub(crate) const STREAM: &[u8] = b"-----LEASEWARD STREAM 1-----\n";

/// Searches a stream for a marker, chunk by chunk.
#[derive(Debug)]
pub(crate) struct Scanner {
    sentinel: Vec<u8>,
    seen: Vec<u8>,
}

impl Scanner {
    pub(crate) fn new(sentinel: impl Into<Vec<u8>>) -> Self {
        Self { sentinel: sentinel.into(), seen: Vec::new() }
    }

    /// Consumes the next chunk. Returns the bytes after the marker, once it is found.
    ///
    /// # Errors
    /// [`NoSentinel`] if more than [`LOGIN_OUTPUT_BYTES_MAX`] bytes came without the marker.
    pub(crate) fn feed(&mut self, chunk: &[u8]) -> Result<Option<Vec<u8>>, NoSentinel> {
        // The marker may span two chunks.
        let from = self.seen.len().saturating_sub(self.sentinel.len());
        self.seen.extend_from_slice(chunk);
        if let Some(at) = find(&self.seen[from..], &self.sentinel) {
            return Ok(Some(self.seen.split_off(from + at + self.sentinel.len())));
        }
        if self.seen.len() > LOGIN_OUTPUT_BYTES_MAX { Err(NoSentinel) } else { Ok(None) }
    }

    /// Returns the end of the skipped output, for an error message.
    pub(crate) fn noise(&self) -> String {
        tail_line(&self.seen)
    }
}

/// The marker did not appear within the size limit.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NoSentinel;

/// Returns where `needle` begins in `text`.
pub(crate) fn find(text: &[u8], needle: &[u8]) -> Option<usize> {
    text.windows(needle.len()).position(|window| window == needle)
}

/// Returns the end of a text as one short line, for a log.
pub(crate) fn tail_line(text: &[u8]) -> String {
    let tail = &text[text.len().saturating_sub(300)..];
    let decoded = String::from_utf8_lossy(tail);
    decoded.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn noise_is_skipped_wherever_reads_cut() {
        let text = [b"Welcome!\n-----LEASEWARD STREA\nno newline: ".as_slice(), STREAM, b"\x00rest"].concat();
        for size in 1..text.len() {
            let mut scanner = Scanner::new(STREAM);
            let mut rest: Option<Vec<u8>> = None;
            for chunk in text.chunks(size) {
                match &mut rest {
                    Some(rest) => rest.extend_from_slice(chunk),
                    None => rest = scanner.feed(chunk).expect("not much noise"),
                }
            }
            assert_eq!(rest.as_deref(), Some(b"\x00rest".as_slice()), "chunks of {size}");
        }
    }

    #[test]
    fn endless_banner_is_rejected() {
        let mut scanner = Scanner::new(STREAM);
        let fed = (0..=LOGIN_OUTPUT_BYTES_MAX / 1_000).find_map(|_| scanner.feed(&[b'x'; 1_000]).err());
        assert_eq!(fed, Some(NoSentinel));
        assert!(scanner.noise().len() <= 300);
    }
}
