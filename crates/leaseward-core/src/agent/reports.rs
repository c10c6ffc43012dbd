//! Delivers a machine's server and config reports to the cluster.
//!
//! Invariants:
//! - A report is retried until it gets a response. Reports of the same kind stay in order.
//! - A node of an earlier release gets a form that it can decode.

use leaseward_raft::runtime::random;
use leaseward_state::feature::REPORTS_NAME_TERMS;
use leaseward_state::server::ServerCommand;
use leaseward_state::{Code, Command};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::{debug, warn};

use crate::client::Client;
use crate::client::connect::is_tls_error;
use crate::error::{Error, Result};
use crate::limits::{REPORT_RESEND_AFTER, REPORTS_WAITING_MAX};

/// Sends each report until it gets a response. Server reports and other reports use separate queues, each in order. A
/// server report can free a lease, so it must not wait behind a config report, and an overloaded leader gives it
/// priority.
pub async fn send_reports(client: Client, mut queue: mpsc::Receiver<Command>) {
    let (others, mut waiting) = mpsc::channel(REPORTS_WAITING_MAX);
    let mut other_sender = ReportSender::new(client.sharing());
    let other_reports = async {
        while let Some(command) = waiting.recv().await {
            other_sender.deliver(&command).await;
        }
    };

    let server_reports = async move {
        let mut first = ReportSender::new(client);
        while let Some(command) = queue.recv().await {
            match command {
                Command::ReportServer { .. } => first.deliver(&command).await,
                // It must precede the status that it qualifies.
                _ if ServerCommand::of(&command).is_some() => first.deliver(&command).await,
                // A full queue blocks this loop, and so in turn the senders.
                other => {
                    others.send(other).await.ok();
                }
            }
        }
    };

    tokio::join!(server_reports, other_reports);
}

/// Returns the delay before a report is sent again. Agents that an overloaded node refused must not return together.
fn retry_delay(error: &Error) -> std::time::Duration {
    if error.code() == Code::Overloaded {
        random::between(REPORT_RESEND_AFTER * 4, REPORT_RESEND_AFTER * 8)
    } else {
        REPORT_RESEND_AFTER
    }
}

struct ReportSender {
    client: Client,
    /// Whether the cluster accepted the last report that included its render inputs.
    takes_terms: bool,
}

impl ReportSender {
    fn new(client: Client) -> Self {
        Self { client, takes_terms: false }
    }

    async fn deliver(&mut self, command: &Command) {
        let mut has_warned = false;
        loop {
            match self.write(command).await {
                Ok(()) => return,
                Err(Error::Refused(refusal)) => {
                    debug!(command = command.name(), %refusal, "the cluster refused an outdated report");
                    return;
                }
                // A lost exit report would block the failover, because the machine's session stays alive. So the report
                // is also retried after LW0603, which lasts until an operator replaces that node.
                Err(error)
                    if error.is_retryable() || error.code() == Code::Quarantined || is_tls_error(error.code()) =>
                {
                    if error.is_retryable() || std::mem::replace(&mut has_warned, true) {
                        debug!(%error, "failed to deliver a report; retrying");
                    } else {
                        warn!(%error, "failed to deliver a report; retrying");
                    }
                    sleep(retry_delay(&error)).await;
                }
                Err(error) => {
                    warn!(%error, "report was rejected; dropping it");
                    return;
                }
            }
        }
    }

    /// Writes a report. Omits its render inputs if the cluster's feature level is too low for them.
    async fn write(&mut self, command: &Command) -> Result<()> {
        if ServerCommand::of(command).is_some() {
            let is_too_old =
                |error: &Error| error.code() == Code::Unsupported || error.code() == Code::FeatureLevelTooLow;
            return self
                .client
                .write_negotiated(command.clone())
                .await
                .or_else(|error| is_too_old(&error).ok_or(error));
        }

        let Command::ReportSyncUnder { machine, set, applied, state, .. } = command else {
            return self.client.write(command.clone()).await.map(drop);
        };
        // An earlier release closes the connection on a command that it cannot decode, so check the level first.
        if self.takes_terms || self.client.status().await?.feature_level >= REPORTS_NAME_TERMS {
            let written = self.client.write(command.clone()).await;
            self.takes_terms = written.is_ok();
            if !written.as_ref().is_err_and(|error| error.code() == Code::FeatureLevelTooLow) {
                return written.map(drop);
            }
        }

        let sets = vec![(set.clone(), *applied, state.clone())];
        self.client.write(Command::ReportSync { machine: machine.clone(), sets }).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::{Arc, Mutex};
    use std::time::Duration;

    use leaseward_raft::net::listener::{
        Serve, {self},
    };
    use leaseward_raft::net::transport::Transport;
    use leaseward_raft::net::wire::{Hello, NodeStatus, Outcome, RpcRequest, RpcResponse, Welcome};
    use leaseward_state::config::SyncState;
    use leaseward_state::config::render_inputs::RenderInputs;
    use leaseward_state::config::spec::SetSpec;
    use leaseward_state::{MachineName, Reply, Revision, SetName};
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    /// A node that supports one feature level, in a cluster at another one.
    struct Node {
        reads: u32,
        level: u32,
        /// The feature levels of the proposed commands.
        proposed: Mutex<Vec<u32>>,
    }

    impl Serve for Node {
        fn welcome(&self, _: &Hello) -> Welcome {
            Welcome::Welcome { cluster: 1, node: 1, instance: 1 }
        }

        async fn answer(self: Arc<Self>, _: Arc<Hello>, rpc: RpcRequest) -> RpcResponse {
            let RpcRequest::Propose(request) = rpc else {
                return RpcResponse::Status(Box::new(NodeStatus {
                    feature_level: self.reads,
                    ..NodeStatus::default()
                }));
            };
            let needs = request.command.feature_level();
            self.proposed.lock().unwrap().push(needs);
            RpcResponse::Proposed(match needs <= self.level {
                true => Outcome::Committed { revision: Revision(1), reply: Reply::Done },
                false => Outcome::Overloaded("LW0612: the cluster is below it".into()),
            })
        }

        fn hears(&self, _: &Hello) -> bool {
            true
        }

        fn gone(&self, _: &Hello) {}
    }

    #[tokio::test]
    async fn report_omits_render_inputs_only_below_their_feature_level() {
        let (old, new) = (REPORTS_NAME_TERMS - 1, REPORTS_NAME_TERMS);
        for (reads, level, expected) in [(new, new, vec![new]), (new, old, vec![new, 0]), (old, old, vec![0])] {
            let node = Arc::new(Node { reads, level, proposed: Mutex::default() });
            let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let client = Client::new(vec![socket.local_addr().unwrap().to_string()], Transport::PlainLoopback);
            tokio::spawn(listener::run(socket, Arc::clone(&node)));
            let report = Command::ReportSyncUnder {
                machine: MachineName::new("m1").unwrap(),
                set: SetName::new("app").unwrap(),
                applied: 1,
                state: SyncState::Applied,
                terms: Box::new(RenderInputs::of(0, &SetSpec::default(), &BTreeMap::new())),
            };
            timeout(Duration::from_secs(20), ReportSender::new(client).deliver(&report))
                .await
                .expect("it is delivered");
            assert_eq!(*node.proposed.lock().unwrap(), expected, "{reads} in a cluster at {level}");
        }
    }
}
