//! The SSH tunnel's frame format: `length u32, kind u8, channel u32, bytes`, little endian.
//!
//! Invariants:
//! - A length is validated before memory is allocated for it.
//! - An invalid frame closes the stream, and never ends the process.

use crate::limits::TUNNEL_FRAME_BYTES_MAX;

/// The size of a frame's kind and channel, in bytes.
const HEAD: usize = 5;

/// One frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Frame {
    /// Identifies the sender, as JSON. The first frame in each direction.
    Hello(Vec<u8>),
    /// The remote end requests a connection to the voter with this index.
    Open { channel: u32, voter: u8 },
    /// Bytes of a connection.
    Data { channel: u32, bytes: Vec<u8> },
    /// Half-close: the sender has no more bytes, but still receives.
    End { channel: u32 },
    /// The connection failed, and bytes in flight are lost. Never sent after both ends have half-closed.
    Close { channel: u32 },
    /// The receiver has forwarded this many bytes, so the peer may send as many more.
    Credit { channel: u32, bytes: u32 },
    /// A keepalive.
    Ping,
}

/// A protocol violation that makes the rest of the stream unreadable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtocolError {
    #[error("invalid ssh tunnel frame of {0} bytes (maximum {max})", max = HEAD + TUNNEL_FRAME_BYTES_MAX)]
    Length(u32),
    #[error("unknown or malformed ssh tunnel frame of kind {0}")]
    Kind(u8),
    #[error("protocol violation on ssh tunnel channel {0}: {1}")]
    Rules(u32, &'static str),
}

impl Frame {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let (kind, channel, bytes): (u8, u32, &[u8]) = match self {
            Self::Hello(bytes) => (0, 0, bytes),
            Self::Open { channel, voter } => (1, *channel, std::slice::from_ref(voter)),
            Self::Data { channel, bytes } => (2, *channel, bytes),
            Self::End { channel } => (3, *channel, &[]),
            Self::Close { channel } => (4, *channel, &[]),
            Self::Credit { channel, bytes } => (5, *channel, &bytes.to_le_bytes()),
            Self::Ping => (6, 0, &[]),
        };
        let length = u32::try_from(HEAD + bytes.len()).expect("frame payloads are bounded");
        [&length.to_le_bytes(), [kind].as_slice(), &channel.to_le_bytes(), bytes].concat()
    }

    fn decode(kind: u8, channel: u32, bytes: &[u8]) -> Result<Self, ProtocolError> {
        match (kind, bytes) {
            (0, bytes) => Ok(Self::Hello(bytes.to_vec())),
            (1, [voter]) => Ok(Self::Open { channel, voter: *voter }),
            (2, bytes) => Ok(Self::Data { channel, bytes: bytes.to_vec() }),
            (3, []) => Ok(Self::End { channel }),
            (4, []) => Ok(Self::Close { channel }),
            (5, [a, b, c, d]) => Ok(Self::Credit { channel, bytes: u32::from_le_bytes([*a, *b, *c, *d]) }),
            (6, []) => Ok(Self::Ping),
            _ => Err(ProtocolError::Kind(kind)),
        }
    }
}

/// Reassembles frames from the chunks of a stream.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    waiting: Vec<u8>,
}

impl Decoder {
    pub(crate) fn feed(&mut self, chunk: &[u8]) {
        self.waiting.extend_from_slice(chunk);
    }

    /// Returns the next complete frame.
    ///
    /// # Errors
    /// [`ProtocolError`]. The rest of the stream cannot be decoded.
    pub(crate) fn next(&mut self) -> Result<Option<Frame>, ProtocolError> {
        let Some((length, rest)) = self.waiting.split_first_chunk::<4>() else { return Ok(None) };
        let length = u32::from_le_bytes(*length);
        let size = length as usize;
        if !(HEAD..=HEAD + TUNNEL_FRAME_BYTES_MAX).contains(&size) {
            return Err(ProtocolError::Length(length));
        }
        let Some([kind, a, b, c, d, bytes @ ..]) = rest.get(..size) else { return Ok(None) };
        let frame = Frame::decode(*kind, u32::from_le_bytes([*a, *b, *c, *d]), bytes)?;
        self.waiting.drain(..4 + size);
        Ok(Some(frame))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn every_kind() -> Vec<Frame> {
        vec![
            Frame::Hello(b"{}".to_vec()),
            Frame::Open { channel: 1, voter: 2 },
            Frame::Data { channel: u32::MAX, bytes: vec![7; TUNNEL_FRAME_BYTES_MAX] },
            Frame::Data { channel: 1, bytes: Vec::new() },
            Frame::End { channel: 1 },
            Frame::Close { channel: 3 },
            Frame::Credit { channel: 1, bytes: 70_000 },
            Frame::Ping,
        ]
    }

    #[test]
    fn frames_are_reassembled_from_any_chunks() {
        let bytes: Vec<u8> = every_kind().iter().flat_map(Frame::encode).collect();
        for size in [1, 2, 3, 5, 9, 10, 1_000, bytes.len()] {
            let mut decoder = Decoder::default();
            let mut frames = Vec::new();
            for chunk in bytes.chunks(size) {
                decoder.feed(chunk);
                while let Some(frame) = decoder.next().expect("the frames are valid") {
                    frames.push(frame);
                }
            }
            assert_eq!(frames, every_kind(), "chunks of {size}");
        }
    }

    #[test]
    fn invalid_frame_is_refused_before_its_payload_arrives() {
        let refused = |bytes: &[u8]| {
            let mut decoder = Decoder::default();
            decoder.feed(bytes);
            decoder.next().expect_err("the frame is invalid")
        };
        let long = u32::try_from(HEAD + TUNNEL_FRAME_BYTES_MAX + 1).expect("small");
        assert_eq!(refused(&long.to_le_bytes()), ProtocolError::Length(long));
        assert_eq!(refused(b"HTTP"), ProtocolError::Length(u32::from_le_bytes(*b"HTTP")));
        assert_eq!(refused(&4_u32.to_le_bytes()), ProtocolError::Length(4));
        assert_eq!(refused(&[5, 0, 0, 0, 99, 0, 0, 0, 0]), ProtocolError::Kind(99));
        assert_eq!(refused(&[5, 0, 0, 0, 1, 0, 0, 0, 0]), ProtocolError::Kind(1), "no voter is named");
    }
}
