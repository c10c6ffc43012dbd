//! Connects a hook's output to its log.
//!
//! The log writer is a process, because a hook, or a daemon that it starts, can outlive the agent. A thread takes over
//! if there is no shim program, or if the process fails.

use std::fs::File;
use std::io;
use std::process::Stdio;

use tokio::process::{Child, Command};
use tracing::warn;

use crate::os::log_pipe;
use crate::shim::launch::Program;

/// Returns a pipe whose content is appended to `log`.
pub(super) fn connect(log: &File, shim: Option<&Program>) -> io::Result<File> {
    let log = log.try_clone()?;
    let (reader, output) = log_pipe::open()?;
    let writer = shim.and_then(|shim| spawn(shim, &reader, &log).ok());
    leaseward_os::spawn(async move {
        if let Some(mut writer) = writer
            && writer.wait().await.is_ok_and(|status| status.success())
        {
            return;
        }
        if let Err(error) = std::thread::Builder::new().name("log".to_owned()).spawn(|| log_pipe::copy_to(reader, log))
        {
            warn!(%error, "cannot copy a hook's output to its log");
        }
    });
    Ok(output)
}

fn spawn(shim: &Program, reader: &File, log: &File) -> io::Result<Child> {
    let mut command = Command::new(&shim.exe);
    command.args(&shim.arguments).arg(log_pipe::LOG_WRITER_ROLE).env_clear().current_dir("/").process_group(0);
    command.stdin(reader.try_clone()?).stdout(log.try_clone()?).stderr(Stdio::null()).spawn()
}
