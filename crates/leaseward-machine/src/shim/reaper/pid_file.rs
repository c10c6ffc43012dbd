//! Finds a daemon's main process through its PID file.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;

use leaseward_state::server::ServerKind;
use nix::unistd::Pid;

use super::{Reaper, in_child};

/// Returns the child of init that the first line of a PID file names.
pub(in crate::shim) fn read_pid_file(reaper: &Reaper<'_>, path: &str) -> Option<Pid> {
    let pid = Pid::from_raw(in_child(|| first_number(path))?);
    reaper.children().contains(&pid).then_some(pid)
}

fn first_number(path: &str) -> Option<i32> {
    // The server's user may have replaced the file with a FIFO or a link to a device.
    std::fs::metadata(path).ok().filter(std::fs::Metadata::is_file)?;
    let mut head = Vec::new();
    File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path).ok()?.take(32).read_to_end(&mut head).ok()?;
    String::from_utf8_lossy(&head).split_whitespace().next()?.parse().ok()
}

/// Returns the processes that get the server's signals now. After a reload, the old main process may still be draining.
pub(in crate::shim) fn current_main(reaper: &Reaper<'_>) -> Vec<Pid> {
    if let Some(ServerKind::Forking { pid_file: Some(path) }) = reaper.server.spec().map(|spec| &spec.kind)
        && let Some(main) = read_pid_file(reaper, path)
    {
        return vec![main];
    }
    reaper.main_processes()
}
