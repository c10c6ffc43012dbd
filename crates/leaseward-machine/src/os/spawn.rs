//! Spawns programs without blocking the async runtime.
//!
//! Spawning waits for `chdir` and `exec`, which can block forever on hung storage.
//!
//! Invariants:
//! - A dedicated thread waits, never a runtime thread.
//! - A process that starts after the caller has cancelled is killed at once.

use std::io;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// A child that has not been handed over or waited for. Dropping this kills its process group.
pub(crate) struct UnclaimedChild(pub(crate) Option<Child>);

impl Drop for UnclaimedChild {
    fn drop(&mut self) {
        if let Some(leader) = self.0.as_ref().and_then(group) {
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

/// Returns the process group that a child leads.
pub(crate) fn group(child: &Child) -> Option<Pid> {
    child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?))
}

/// Starts the command that `make` returns, which must lead a process group. `make` may block too. `held` is dropped
/// once the spawn has succeeded or failed. If the call is cancelled, the process is killed.
pub(crate) async fn spawn(
    held: impl Send + 'static,
    make: impl FnOnce() -> io::Result<Command> + Send + 'static,
) -> io::Result<Child> {
    let (sender, receiver) = oneshot::channel();
    let runtime = Handle::current();
    std::thread::Builder::new().name("start".to_owned()).spawn(move || {
        let _entered = runtime.enter();
        let spawned = make().and_then(|mut command| command.spawn()).map(|child| UnclaimedChild(Some(child)));
        drop(held);
        let _ = sender.send(spawned);
    })?;
    let mut unclaimed = receiver.await.map_err(io::Error::other)??;
    unclaimed.0.take().ok_or_else(|| io::ErrorKind::NotFound.into())
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{Read, Write};
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;
    use crate::BootInstant;
    use crate::os::kernel;

    #[tokio::test]
    async fn blocked_spawn_blocks_no_task_and_is_killed_when_it_completes() {
        let dir = tempfile::tempdir().unwrap();
        let gate = dir.path().join("gate");
        rustix::fs::mknodat(rustix::fs::CWD, &gate, rustix::fs::FileType::Fifo, 0o600.into(), 0).unwrap();
        let (mut liveness_pipe, held) = std::io::pipe().unwrap();
        // The open blocks until the other end is opened, like an access to hung storage.
        let path = gate.clone();
        let starting = spawn((), move || {
            let _open = File::open(&path)?;
            let mut command = Command::new("sleep");
            command.arg("60").process_group(0).stdout(held);
            Ok(command)
        });
        let started_at = BootInstant::now();
        assert!(timeout(Duration::from_millis(50), starting).await.is_err());
        drop(File::options().write(true).open(&gate).unwrap());
        // Read until every process has closed the other end.
        liveness_pipe.read_to_end(&mut Vec::new()).unwrap();
        assert!(BootInstant::now().saturating_since(started_at) < Duration::from_secs(30), "the child was not killed");
    }

    #[tokio::test]
    async fn blocked_spawn_holds_no_listening_socket() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (gate, mut unblock) = std::io::pipe().unwrap();
        let starting = spawn((), move || {
            let mut command = Command::new("sleep");
            command.arg("0");
            kernel::set_session_leader(&mut command, None, None, "/")?;
            kernel::block_before_exec(&mut command, gate);
            Ok(command)
        });
        tokio::pin!(starting);
        assert!(timeout(Duration::from_millis(300), &mut starting).await.is_err(), "the spawn is not blocked");
        drop(listener);
        // The children of other tests hold the descriptor until their `exec`.
        let until = BootInstant::now() + Duration::from_secs(10);
        while std::net::TcpListener::bind(address).is_err() {
            assert!(BootInstant::now() < until, "the address is still in use");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        unblock.write_all(b"!").unwrap();
        assert!(starting.await.unwrap().wait().await.unwrap().success());
    }
}
