//! Turns a file that a user wrote into text: a spec, a token, a PEM file, a template, and so on.
//!
//! The text is UTF-8, unless a byte order mark says UTF-16. The mark is not part of the text.
//!
//! Invariants:
//! - Nothing is guessed, replaced or skipped, because a misread secret or ignore list fails silently.
//! - An error never quotes the file, which may hold a secret.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use encoding_rs::{DecoderResult, UTF_8};

/// The largest file that [`read_text`] accepts. A system's whole CA bundle has about 250 KiB.
pub const TEXT_BYTES_MAX: usize = 4 << 20;

/// Reads a file of at most [`TEXT_BYTES_MAX`].
///
/// # Errors
/// As [`read_text_from`], and if the file cannot be opened.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    read_text_from(File::open(path)?, TEXT_BYTES_MAX)
}

/// Reads text to its end. It reads at most one byte more than `bytes_max`, so an endless pipe is refused too.
///
/// # Errors
/// [`ErrorKind::FileTooLarge`] above the limit, the reader's error, or that of [`decode_text`].
pub fn read_text_from(from: impl Read, bytes_max: usize) -> io::Result<String> {
    let mut bytes = Vec::new();
    if from.take(bytes_max as u64 + 1).read_to_end(&mut bytes)? > bytes_max {
        let (count, unit) = if bytes_max < 1 << 20 { (bytes_max >> 10, "KiB") } else { (bytes_max >> 20, "MiB") };
        let reason = format!("the file is larger than {count} {unit}; check that it is the right file");
        return Err(io::Error::new(ErrorKind::FileTooLarge, reason));
    }
    decode_text(&bytes)
}

/// Decodes a file that is already in memory, and whose size the caller has limited.
///
/// # Errors
/// [`ErrorKind::InvalidData`], with the line of the first invalid byte or NUL, and the fix.
pub fn decode_text(bytes: &[u8]) -> io::Result<String> {
    let mut decoder = UTF_8.new_decoder();
    let capacity = decoder.max_utf8_buffer_length_without_replacement(bytes.len()).ok_or(ErrorKind::FileTooLarge)?;
    let mut text = String::with_capacity(capacity);
    let (result, _) = decoder.decode_to_string_without_replacement(bytes, &mut text, true);

    // The text ends before the first invalid byte. NUL is valid, but is what UTF-16 without a mark looks like.
    let (valid, cause) = match text.split_once('\0') {
        Some((valid, _)) => (valid, "has a NUL byte, as UTF-16 and binary files do".to_owned()),
        None if result != DecoderResult::InputEmpty => (&*text, format!("is not valid {}", decoder.encoding().name())),
        None => {
            text.shrink_to_fit();
            return Ok(text);
        }
    };
    let line = valid.matches('\n').count() + 1;
    Err(io::Error::new(ErrorKind::InvalidData, format!("line {line} {cause}; save the file as UTF-8 text")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn byte_order_mark_selects_the_encoding_and_is_dropped() {
        for text in ["", "a", "caf\u{e9} \u{1f511} \u{fffd}\r\nb\n"] {
            let marked = format!("\u{feff}{text}");
            let (little, big) = (utf16(&marked, u16::to_le_bytes), utf16(&marked, u16::to_be_bytes));
            for bytes in [text.as_bytes(), marked.as_bytes(), &little, &big] {
                assert_eq!(decode_text(bytes).unwrap(), text, "{bytes:?}");
            }
        }
    }

    #[test]
    fn error_names_the_first_bad_line_and_quotes_nothing() {
        let appended = [b"sesame\n".to_vec(), utf16("sesame\r\n", u16::to_le_bytes)].concat();
        let cut_short = [utf16("\u{feff}a\nb\n", u16::to_le_bytes), vec![b'c']].concat();
        let cases: [(&[u8], &str); 5] = [
            (b"\xef\xbf\xbd\nsesam\xe9\n\0", "line 2 is not valid UTF-8"),
            (b"sesame\xc3", "line 1 is not valid UTF-8"),
            (b"sesame\0\n\xff", "line 1 has a NUL byte, as UTF-16 and binary files do"),
            (&appended, "line 2 has a NUL byte, as UTF-16 and binary files do"),
            (&cut_short, "line 3 is not valid UTF-16LE"),
        ];
        for (bytes, cause) in cases {
            assert_eq!(decode_text(bytes).unwrap_err().to_string(), format!("{cause}; save the file as UTF-8 text"));
        }
    }

    #[test]
    fn endless_input_is_refused_at_the_limit() {
        assert_eq!(read_text_from(io::repeat(b'a').take(1024), 1024).unwrap().len(), 1024);
        let error = read_text_from(io::repeat(b'a'), 1024).unwrap_err();
        assert_eq!(error.to_string(), "the file is larger than 1 KiB; check that it is the right file");
        assert_eq!(read_text("/dev/zero").unwrap_err().kind(), ErrorKind::FileTooLarge);
    }
}
