//! Entry points for the fuzz targets. Each returns whether a parser accepted the input, and panics only on a bug.

use crate::limits::LOGIN_OUTPUT_BYTES_MAX;
use crate::machine::readiness::parse_http_probe;
use crate::remote::control::request::{ResponseParser, state};
use crate::remote::frame::{Decoder, Frame, ProtocolError};
use crate::remote::mux;
use crate::remote::sentinel::{STREAM, Scanner};

/// Parses and applies the frames of an SSH tunnel.
pub fn tunnel_frames(bytes: &[u8]) -> bool {
    let frames = decode(bytes, usize::MAX);
    assert_eq!(decode(bytes, 3), frames, "the size of the reads must not matter");
    let Ok(frames) = frames else { return false };
    let written: Vec<u8> = frames.iter().flat_map(Frame::encode).collect();
    assert_eq!(decode(&written, usize::MAX).as_ref(), Ok(&frames));
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime without drivers");
    runtime.block_on(mux::fuzzing::check(&frames));
    !frames.is_empty()
}

fn decode(bytes: &[u8], read_size: usize) -> Result<Vec<Frame>, ProtocolError> {
    let (mut decoder, mut frames) = (Decoder::default(), Vec::new());
    for chunk in bytes.chunks(read_size) {
        decoder.feed(chunk);
        while let Some(frame) = decoder.next()? {
            frames.push(frame);
        }
    }
    Ok(frames)
}

/// Searches a login banner for the start of a tunnel.
pub fn tunnel_banner(bytes: &[u8]) -> bool {
    let bytes = &bytes[..bytes.len().min(LOGIN_OUTPUT_BYTES_MAX)];
    let mut scanner = Scanner::new(STREAM);
    let is_found = bytes.chunks(7).any(|chunk| matches!(scanner.feed(chunk), Ok(Some(_))));
    assert_eq!(is_found, bytes.windows(STREAM.len()).any(|window| window == STREAM));
    assert!(!scanner.noise().contains('\n'), "a banner is reported on one line");
    is_found
}

/// Parses the response of a control script to a request with the nonce `n`.
pub fn control_response(bytes: &[u8]) -> bool {
    let Ok(Some(response)) = ResponseParser::new("n").feed(bytes) else { return false };
    assert!(state(&response).is_err() || response.exit == 0, "a failed script reports no state");
    true
}

/// Parses a load balancer's request line.
pub fn readiness_text(text: &str) -> bool {
    text.lines().next().and_then(parse_http_probe).is_some()
}
