//! The daemon's duties as a systemd service: readiness, watchdog pings and the control socket.
//!
//! Invariant: waiting for peers or for a quorum neither blocks the boot nor stops the pings.

pub(super) mod control;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward::agent::AgentHandle;
use leaseward_raft::Replica;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::notify;
use crate::output::diagnostic::Diagnostic;

/// A node that is still waiting for its cluster reports readiness after this.
const READY_WITHIN: Duration = Duration::from_secs(5);

/// The parts of a started daemon.
#[derive(Clone)]
pub(super) struct Parts {
    replica: Option<Replica>,
    agent: Option<AgentHandle>,
}

/// The service's background tasks, which end when it is dropped.
pub(super) struct Service {
    parts: watch::Sender<Option<Parts>>,
    tasks: JoinSet<()>,
}

impl Service {
    /// Call this before anything that may wait for other nodes.
    pub(super) fn begin(data: &Path, control_socket: Option<&Path>) -> Result<Self, Diagnostic> {
        let (parts, mut tasks) = (watch::Sender::new(None), JoinSet::new());
        if let Some(path) = control_socket {
            tasks.spawn(control::serve(control::listen(path)?, parts.subscribe()));
        }
        if notify::is_expected() {
            tasks.spawn(report_readiness(parts.subscribe()));
        }
        if let Some(limit) = notify::watchdog_timeout() {
            tasks.spawn(ping_watchdog(limit, parts.subscribe(), data.to_owned()));
        }
        Ok(Self { parts, tasks })
    }

    /// Records that every part of this node has started.
    pub(super) fn started(&self, replica: Option<Replica>, agent: Option<AgentHandle>) {
        self.parts.send_replace(Some(Parts { replica, agent }));
    }

    /// Reports that the daemon is about to exit.
    pub(super) async fn stop(mut self) {
        self.tasks.abort_all();
        notify::send("STOPPING=1\nSTATUS=").await;
    }
}

/// Waits until the daemon has started; `None` if it stops first.
async fn started(mut parts: watch::Receiver<Option<Parts>>) -> Option<Parts> {
    parts.wait_for(Option::is_some).await.ok()?.clone()
}

async fn report_readiness(parts: watch::Receiver<Option<Parts>>) {
    let mut serving = Box::pin(async {
        let Some(Parts { replica: Some(replica), .. }) = started(parts).await else { return };
        while replica.read().await.is_err() {
            sleep(Duration::from_millis(100)).await;
        }
    });
    if timeout(READY_WITHIN, &mut serving).await.is_err() {
        notify::send("READY=1\nSTATUS=Waiting for the cluster").await;
        serving.await;
    }
    notify::send("READY=1\nSTATUS=Running").await;
}

/// Each ping follows a round trip through every started part, so a part that hangs stops the pings.
async fn ping_watchdog(limit: Duration, parts: watch::Receiver<Option<Parts>>, data: PathBuf) {
    loop {
        let parts = parts.borrow().clone();
        if let Some(Parts { replica, agent }) = parts {
            if let Some(replica) = replica {
                let data = data.clone();
                // Blocks on a deadlocked replica or a hung disk. The replica handles I/O errors itself.
                let inner = replica.clone();
                spawn_blocking(move || (inner.status(), File::open(data).and_then(|dir| dir.sync_all()))).await.ok();
                replica.responsive().await;
            }
            if let Some(agent) = agent {
                agent.responsive().await;
            }
        }
        notify::send("WATCHDOG=1").await;
        sleep(limit / 4).await;
    }
}
