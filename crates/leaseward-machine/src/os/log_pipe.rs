//! The pipe between a program's output and its log. If the output were the file itself, `>/dev/stderr` would truncate
//! it.
//!
//! Invariants:
//! - The log writer reads until every writing end is closed, whatever happens to the disk.
//! - Unless the disk is stalled, output leaves the pipe only after it was written. An empty pipe then means that the
//!   log is complete.

mod backlog;

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use rustix::fs::{Mode, fchmod};
use rustix::pipe::{SpliceFlags, tee};

use self::backlog::{Backlog, Log};
use crate::files;
use crate::limits::{LOG_BYTES_MAX, LOG_CHUNK_BYTES, LOG_FLUSH_POLL, LOG_FLUSH_WAIT};
use crate::os::clock::BootInstant;

/// The shim's first argument for the role of [`serve`].
pub(crate) const LOG_WRITER_ROLE: &str = "--log";

/// Returns the reading and the writing end.
pub(crate) fn open() -> io::Result<(File, File)> {
    let (reader, writer) = io::pipe()?;
    // Lets a program open `/dev/stdout` after it has changed its user. Others have no path to the pipe.
    let _ = fchmod(&writer, Mode::from_raw_mode(0o666));
    Ok((OwnedFd::from(reader).into(), OwnedFd::from(writer).into()))
}

/// Runs a log writer process, which has the pipe as standard input. Without a path, the log is its standard output.
pub(crate) fn serve(path: Option<&Path>) -> io::Result<()> {
    let pipe = become_writer()?;
    match path.map(Path::to_owned) {
        Some(path) => copy(pipe, move || files::open_log(&path, LOG_BYTES_MAX), |_| {}),
        None => copy_to(pipe, io::stdout().as_fd().try_clone_to_owned()?.into()),
    }
}

/// Names this process as a log writer, protects it from the OOM killer, and returns its pipe.
pub(crate) fn become_writer() -> io::Result<File> {
    let _ = rustix::thread::set_name(c"leaseward-log");
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
    Ok(io::stdin().as_fd().try_clone_to_owned()?.into())
}

/// Copies a pipe to an open log. Blocks until every writing end is closed.
pub(crate) fn copy_to(pipe: File, log: File) -> io::Result<()> {
    copy(pipe, move || log.try_clone(), |_| {})
}

/// Copies a pipe to the log that `open` returns. A second thread does the writing, so that this one can always read.
/// `observe` gets each chunk, and an empty one at the end, also if the log has stalled.
pub(crate) fn copy(
    mut pipe: File,
    open: impl Fn() -> io::Result<File> + Sync,
    mut observe: impl FnMut(&[u8]),
) -> io::Result<()> {
    let (mut peeked, peek) = io::pipe()?;
    let (backlog, mut buffer) = (Backlog::default(), vec![0; LOG_CHUNK_BYTES]);
    std::thread::scope(|scope| {
        let writer = std::thread::Builder::new().spawn_scoped(scope, || backlog.write_all(Log::open(&open)));
        // At the limit on threads, a stalled disk is the smaller risk.
        let mut direct = writer.is_err().then(|| Log::open(&open));

        // Peek with `tee` and consume afterwards, so that `flush` can treat an empty pipe as a complete log.
        let mut read = || loop {
            let (length, is_peeked) = match tee(&pipe, &peek, buffer.len(), SpliceFlags::empty()) {
                Ok(length) => (peeked.read_exact(&mut buffer[..length]).map(|()| length)?, true),
                // A sandbox may forbid `tee`. A flush can then return one write early.
                Err(_) => (rustix::io::retry_on_intr(|| rustix::io::read(&pipe, &mut buffer[..]))?, false),
            };
            observe(&buffer[..length]);
            if length == 0 {
                return Ok(());
            }
            match &mut direct {
                Some(log) => log.write(&buffer[..length], 0),
                None => backlog.push(&buffer[..length]),
            }
            if is_peeked {
                pipe.read_exact(&mut buffer[..length])?;
            }
        };

        let outcome = read();
        backlog.close();
        outcome
    })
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
    use std::io::Write;

    use super::*;
    use crate::limits::LOG_BUFFER_BYTES;

    #[test]
    fn full_disk_neither_blocks_nor_fails_the_program() {
        let (reader, mut output) = open().unwrap();
        let writer = std::thread::spawn(|| copy_to(reader, File::options().write(true).open("/dev/full").unwrap()));
        output.write_all(&vec![0; 20 * LOG_CHUNK_BYTES]).unwrap();
        drop(output);
        writer.join().unwrap().unwrap();
    }

    #[test]
    fn stalled_log_drops_output_and_reports_the_amount() {
        let ((reader, mut output), (mut stalled, log)) = (open().unwrap(), open().unwrap());
        let writer = std::thread::spawn(|| copy_to(reader, log));
        output.write_all(&vec![b'x'; 3 * LOG_BUFFER_BYTES]).unwrap();
        drop(output);

        let mut text = String::new();
        stalled.read_to_string(&mut text).unwrap();
        writer.join().unwrap().unwrap();
        let drop_counts = text.lines().filter_map(|line| line.strip_prefix("leaseward: dropped ")?.split(' ').next());
        let dropped: usize = drop_counts.map(|bytes| bytes.parse::<usize>().unwrap()).sum();
        assert!(dropped > LOG_BUFFER_BYTES, "{dropped}");
        assert_eq!(text.matches('x').count() + dropped, 3 * LOG_BUFFER_BYTES);
    }

    #[test]
    fn log_that_cannot_be_opened_is_tried_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("later/web.log");
        let open = || files::open_log(&path, LOG_BYTES_MAX);
        let mut log = Log::open(&open);
        log.write(b"lost\n", 0);
        std::fs::create_dir(dir.path().join("later")).unwrap();
        log.write(b"kept\n", 0);
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains("dropped 5 bytes") && text.ends_with("\nkept\n"), "{text}");
    }
}
