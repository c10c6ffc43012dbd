//! Frames: envelopes whose payload carries an ID that pairs a response with its request.

use std::io;
use std::time::Duration;

use leaseward_state::Code;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use crate::codec::{self, CodecError, ENVELOPE_BYTES, Kind};
use crate::limits::{BULK_FRAME_BYTES_MAX, FRAME_BYTES_MAX, HELLO_BYTES_MAX};
use crate::net::wire::Purpose;

/// The first frame in each direction.
pub const HELLO: Kind = Kind { name: "hello", code: 0x40, version: 1, max: HELLO_BYTES_MAX };

/// Returns the kind of the frames that follow on a connection for `purpose`.
#[must_use]
pub fn message(purpose: Purpose) -> Kind {
    let max = match purpose {
        Purpose::Control => FRAME_BYTES_MAX,
        Purpose::Bulk | Purpose::Client => BULK_FRAME_BYTES_MAX,
    };
    Kind { name: "message", code: 0x41, version: 1, max }
}

/// Why a frame cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The stream is broken or at its end.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The bytes are not a frame.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// The bytes are an HTTP response: the address is probably that of the API.
    #[error("the other end is an HTTP server: use the node's `node.peer_listen` address, not its API address")]
    Http,
}

impl FrameError {
    /// Returns the stable code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Io(_) => Code::Unavailable.as_str(),
            Self::Codec(CodecError::TooLarge { .. }) => Code::OversizedMessage.as_str(),
            Self::Codec(CodecError::Newer { .. }) => Code::ProtocolVersion.as_str(),
            Self::Codec(_) | Self::Http => Code::MalformedMessage.as_str(),
        }
    }
}

/// A frame's header.
#[derive(Debug)]
pub struct Head {
    bytes: [u8; ENVELOPE_BYTES],
    /// The payload length in bytes, already checked against the kind's limit.
    pub size: usize,
}

/// Reads one frame. Not cancel safe: a dropped read leaves the stream inside a frame.
///
/// # Errors
/// [`FrameError`]; the stream must be closed then.
pub async fn read<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin), kind: Kind) -> Result<T, FrameError> {
    let head = head(stream, kind).await?;
    body(stream, kind, head, None).await
}

/// Reads the header of a frame, and none of its payload. Not cancel safe.
///
/// # Errors
/// As [`read`].
pub async fn head(stream: &mut (impl AsyncRead + Unpin), kind: Kind) -> Result<Head, FrameError> {
    let mut bytes = [0; ENVELOPE_BYTES];
    stream.read_exact(&mut bytes).await?;
    if bytes.starts_with(b"HTTP/") {
        return Err(FrameError::Http);
    }
    // The declared length is checked before anything is allocated for it.
    let size = codec::open_head(kind, &bytes)?;
    Ok(Head { bytes, size })
}

/// Reads the payload that follows the header. Not cancel safe.
///
/// # Errors
/// As [`read`]; also if no byte arrives for longer than `stall_timeout`.
pub async fn body<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    kind: Kind,
    head: Head,
    stall_timeout: Option<Duration>,
) -> Result<T, FrameError> {
    Ok(codec::decode(kind.name, &payload(stream, kind, head, stall_timeout).await?)?)
}

/// As [`body`], but does not decode the payload.
pub(crate) async fn payload(
    stream: &mut (impl AsyncRead + Unpin),
    kind: Kind,
    head: Head,
    stall_timeout: Option<Duration>,
) -> Result<Vec<u8>, FrameError> {
    // Memory grows only as bytes arrive.
    let mut payload = Vec::with_capacity(head.size.min(64 << 10));
    let mut stream = stream.take(head.size as u64);
    while payload.len() < head.size {
        let more = stream.read_buf(&mut payload);
        let read = match stall_timeout {
            Some(stall_timeout) => timeout(stall_timeout, more).await.map_err(io::Error::from)??,
            None => more.await?,
        };
        if read == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
    }

    codec::open_body(kind, &head.bytes, &payload)?;
    Ok(payload)
}

/// Returns the bytes of one frame.
///
/// # Errors
/// [`CodecError::TooLarge`] if the other side would refuse it.
pub fn bytes<T: Serialize>(kind: Kind, value: &T) -> Result<Vec<u8>, CodecError> {
    codec::seal_value(kind, value)
}

/// Writes one frame. Not cancel safe.
///
/// # Errors
/// [`FrameError`]; the stream must be closed then.
pub async fn write<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin),
    kind: Kind,
    value: &T,
) -> Result<(), FrameError> {
    stream.write_all(&bytes(kind, value)?).await?;
    Ok(stream.flush().await?)
}
