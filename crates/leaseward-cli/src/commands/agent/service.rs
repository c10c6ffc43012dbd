//! The daemon's duties as a systemd service: readiness, watchdog pings and the control socket.
//!
//! Invariant: waiting for peers, for a quorum or for the voter's disk neither blocks the boot nor stops the pings.

pub(super) mod control;

use std::path::Path;
use std::time::Duration;

use leaseward::agent::AgentHandle;
use leaseward_os::TaskSet;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::notify;
use super::voter::Phase;
use crate::output::diagnostic::Diagnostic;
use crate::output::escape;

/// A node that is still waiting for its cluster reports readiness after this.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

const RUNNING: &str = "Running";

/// The parts of a started daemon.
#[derive(Clone)]
pub(super) struct Parts {
    voter: Option<watch::Receiver<Phase>>,
    agent: Option<AgentHandle>,
}

/// The service's background tasks, which end when it is dropped.
pub(super) struct Service {
    parts: watch::Sender<Option<Parts>>,
    tasks: TaskSet<()>,
}

impl Service {
    /// Call this before anything that may wait for other nodes.
    pub(super) fn begin(control_socket: Option<&Path>) -> Result<Self, Diagnostic> {
        let (parts, mut tasks) = (watch::Sender::new(None), TaskSet::new());
        if let Some(path) = control_socket {
            tasks.spawn(control::serve(control::listen(path)?, parts.subscribe()));
        }
        if notify::is_expected() {
            tasks.spawn(report_readiness(parts.subscribe()));
        }
        if let Some(limit) = notify::watchdog_timeout() {
            tasks.spawn(ping_watchdog(limit, parts.subscribe()));
        }
        Ok(Self { parts, tasks })
    }

    /// Records that the machine's part has started. The voter may still be opening.
    pub(super) fn started(&self, voter: Option<watch::Receiver<Phase>>, agent: Option<AgentHandle>) {
        self.parts.send_replace(Some(Parts { voter, agent }));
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

/// Reports readiness once, and then each change of the voter's phase.
async fn report_readiness(parts: watch::Receiver<Option<Parts>>) {
    let (status, mut statuses) = watch::channel(None);
    let follow = async {
        let Some(Parts { voter: Some(mut phases), .. }) = started(parts).await else {
            return drop(status.send_replace(Some(RUNNING.to_owned())));
        };
        loop {
            let phase = phases.borrow_and_update().clone();
            let describe = async {
                status.send_replace(Some(describe(phase).await));
                std::future::pending::<()>().await;
            };
            tokio::select! {
                Ok(()) = phases.changed() => {}
                () = describe => {}
            }
        }
    };

    let report = async {
        // A first failure may still end the daemon, and then the start must fail.
        let is_running = |status: &Option<String>| status.as_deref() == Some(RUNNING);
        timeout(READY_TIMEOUT, statuses.wait_for(is_running)).await.ok();
        loop {
            let text = statuses.borrow_and_update().clone().unwrap_or_else(|| "Waiting for the cluster".to_owned());
            notify::send(format!("READY=1\nSTATUS={text}")).await;
            if statuses.changed().await.is_err() {
                return;
            }
        }
    };

    tokio::join!(follow, report);
}

/// Returns the unit's status for a phase, once there is more to say than that the node waits.
async fn describe(phase: Phase) -> String {
    match phase {
        Phase::Opening => std::future::pending().await,
        Phase::Down(failure) => format!("The voter is down: {}", escape::line(&failure.summary())),
        Phase::Running(replica) => {
            while replica.read().await.is_err() {
                sleep(Duration::from_millis(100)).await;
            }
            RUNNING.to_owned()
        }
    }
}

/// Each ping follows a round trip through the machine's part. A stalled voter must not stop the pings, because the next
/// agent could not open that disk either, and the servers would die. Only a node without that part follows its voter.
async fn ping_watchdog(limit: Duration, parts: watch::Receiver<Option<Parts>>) {
    loop {
        let parts = parts.borrow().clone();
        match parts {
            Some(Parts { agent: Some(agent), .. }) => agent.responsive().await,
            Some(Parts { voter: Some(mut phases), .. }) => {
                let phase = phases.borrow_and_update().clone();
                if let Phase::Running(replica) = phase {
                    tokio::select! {
                        () = replica.responsive() => {}
                        _ = phases.changed() => {}
                    }
                }
            }
            _ => {}
        }
        notify::send("WATCHDOG=1").await;
        sleep(limit / 4).await;
    }
}
