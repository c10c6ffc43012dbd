//! Runs an unfenced command with data on its standard input.
//!
//! Invariant: a caller that cancels kills the command's process group.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::process::ExitStatus;

use leaseward_os::{Account, Tail, clean_command};
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::process::Command;

use crate::limits::HOOK_TAIL_BYTES;
use crate::os::kernel;
use crate::os::spawn::{UnclaimedChild, spawn};

/// Runs a command in `/`, with `variables` added to a clean environment. Returns its status and the end of its output.
/// Cancel safe.
///
/// # Errors
/// Why the command could not start.
pub async fn run_piped(
    argv: Vec<String>,
    variables: Vec<(String, String)>,
    input: &[u8],
) -> io::Result<(ExitStatus, String)> {
    // Unlike a pipe, a file does not require the command to read it.
    let stdin = File::from(memfd_create("input", MemfdFlags::CLOEXEC)?);
    stdin.write_all_at(input, 0)?;
    let (reader, writer) = io::pipe()?;
    let mut reader = Receiver::from_owned_fd(reader.into())?;
    let make = move || {
        let account = Account::lookup(None).map_err(io::Error::other)?;
        let mut command = Command::from(clean_command(&argv, &account)?);
        command.envs(variables).stdin(stdin).stdout(writer.try_clone()?).stderr(writer);
        kernel::set_session_leader(&mut command, None, None, "/")?;
        Ok(command)
    };
    let mut guard = UnclaimedChild(None);
    let child = guard.0.insert(spawn((), make).await?);

    let (mut tail, mut buffer) = (Tail::new(HOOK_TAIL_BYTES), vec![0; 1 << 16]);
    // A background process, such as a mailer, may hold the pipe open after the command has exited.
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            Ok(length @ 1..) = reader.read(&mut buffer) => tail.push(&buffer[..length]),
        }
    };
    let length = rustix::io::read(&reader, &mut buffer[..]).unwrap_or(0);
    tail.push(&buffer[..length]);
    Ok((status, String::from_utf8_lossy(tail.bytes()).into_owned()))
}
