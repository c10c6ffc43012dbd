//! The pipe between a program's output and its log. If the output were the file itself, `>/dev/stderr` would truncate it.
//!
//! Invariants:
//! - The log writer reads until every writing end is closed. It drops what a full disk refuses.
//! - Output leaves the pipe only after it was written, so an empty pipe means that the log is complete.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::{Mode, fchmod};
use rustix::pipe::{SpliceFlags, tee};

use crate::limits::{LOG_CHUNK_BYTES, LOG_FLUSH_POLL, LOG_FLUSH_WAIT};
use crate::os::clock::BootInstant;

/// The shim's first argument for the role of [`serve`].
pub(crate) const WRITES_A_LOG: &str = "--log";

/// Returns the reading and the writing end.
pub(crate) fn open() -> io::Result<(File, File)> {
    let (reader, writer) = io::pipe()?;
    // Lets a program open `/dev/stdout` after it has changed its user. Others have no path to the pipe.
    let _ = fchmod(&writer, Mode::from_raw_mode(0o666));
    Ok((OwnedFd::from(reader).into(), OwnedFd::from(writer).into()))
}

/// Runs a log writer process, which has the pipe as standard input and the log as standard output.
pub(crate) fn serve() -> io::Result<()> {
    let _ = nix::sys::prctl::set_name(c"leaseward-log");
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
    copy(io::stdin().as_fd().try_clone_to_owned()?.into(), io::stdout().as_fd().try_clone_to_owned()?.into())
}

/// Copies a pipe to a log. Blocks until every writing end is closed.
pub(crate) fn copy(mut pipe: File, mut log: File) -> io::Result<()> {
    let (mut peeked, peek) = io::pipe()?;
    let mut buffer = vec![0; LOG_CHUNK_BYTES];
    loop {
        let (length, is_peeked) = match tee(&pipe, &peek, buffer.len(), SpliceFlags::empty()) {
            Ok(length) => (peeked.read_exact(&mut buffer[..length]).map(|()| length)?, true),
            // A sandbox may forbid `tee`. A flush can then return one write early.
            Err(_) => (rustix::io::retry_on_intr(|| rustix::io::read(&pipe, &mut buffer[..]))?, false),
        };
        if length == 0 {
            return Ok(());
        }
        let _ = log.write_all(&buffer[..length]);
        if is_peeked {
            pipe.read_exact(&mut buffer[..length])?;
        }
    }
}

/// Blocks until the log has all that was written to the pipe, for at most [`LOG_FLUSH_WAIT`].
pub(crate) fn flush(pipe: &File) {
    let until = BootInstant::now() + LOG_FLUSH_WAIT;
    while rustix::io::ioctl_fionread(pipe).is_ok_and(|pending| pending > 0) && BootInstant::now() < until {
        std::thread::sleep(LOG_FLUSH_POLL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_neither_blocks_nor_fails_the_program() {
        let (reader, mut output) = open().unwrap();
        let writer = std::thread::spawn(|| copy(reader, File::options().write(true).open("/dev/full").unwrap()));
        output.write_all(&vec![0; 20 * LOG_CHUNK_BYTES]).unwrap();
        drop(output);
        writer.join().unwrap().unwrap();
    }
}
