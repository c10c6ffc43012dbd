//! An agent's standard error as a pipe, whose reader can stop as a hung journal does.

use std::fs::File;
use std::io::{PipeWriter, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::process::Stdio;
use std::sync::{Arc, Condvar, Mutex};

use rustix::fs::OFlags;

/// Copies a pipe to a log file, until it and the agent are gone.
#[derive(Debug)]
pub(super) struct LogPipe {
    writer: PipeWriter,
    is_stalled: Arc<(Mutex<bool>, Condvar)>,
}

impl LogPipe {
    pub(super) fn to(mut log: File) -> Self {
        let ((mut reader, writer), is_stalled) =
            (std::io::pipe().expect("a pipe"), Arc::<(Mutex<bool>, Condvar)>::default());
        let gate = Arc::clone(&is_stalled);
        std::thread::spawn(move || {
            let mut buffer = [0; 512];
            while let Ok(length @ 1..) = reader.read(&mut buffer) {
                drop(gate.1.wait_while(gate.0.lock().expect("not poisoned"), |is_stalled| *is_stalled));
                let lines: Vec<u8> = buffer[..length].iter().copied().filter(|byte| *byte != 0).collect();
                log.write_all(&lines).ok();
            }
        });
        Self { writer, is_stalled }
    }

    pub(super) fn stdio(&self) -> Stdio {
        self.writer.try_clone().expect("a descriptor").into()
    }

    /// Stops reading and fills the pipe, so that the agent's next line blocks; or reads again.
    fn stall(&self, is_stalled: bool) {
        *self.is_stalled.0.lock().expect("not poisoned") = is_stalled;
        self.is_stalled.1.notify_all();
        if is_stalled {
            // The harness opens the pipe again, because O_NONBLOCK on the first descriptor would also affect the agent.
            let (path, flags) = (format!("/proc/self/fd/{}", self.writer.as_raw_fd()), OFlags::NONBLOCK.bits());
            let mut filler =
                File::options().write(true).custom_flags(flags.cast_signed()).open(path).expect("our pipe");
            while filler.write(&[0; 64]).is_ok() {}
        }
    }
}

impl super::Hosts {
    pub(super) fn open_log(&self, host: usize) -> File {
        let log = self.dir().join("log").join(format!("{}.log", self.names[host]));
        File::options().create(true).append(true).open(log).expect("a log")
    }

    /// Stalls or frees the standard error of every agent.
    pub(crate) fn stall_logs(&self, is_stalled: bool) {
        self.log_pipes.iter().for_each(|pipe| pipe.stall(is_stalled));
    }
}

impl Drop for LogPipe {
    fn drop(&mut self) {
        self.stall(false);
    }
}
