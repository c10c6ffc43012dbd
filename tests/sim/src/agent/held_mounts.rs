//! The model of the agent's mounts that cannot be released. It follows `server/agent/held_mounts.rs` of the real one.

use std::time::Duration;

use leaseward::{Error, FencingToken, ServerName};
use leaseward_raft::net::wire::MachineView;
use leaseward_state::command::ServerReport;
use leaseward_state::internal::{HeldMounts, ServerCommand};
use leaseward_state::order::{Action, Order};
use leaseward_state::server::{Certificate, Exit};
use leaseward_state::{Refusal, Reply, SessionId};
use tokio::time::sleep;

use super::Agent;

/// How long the agent tries to unmount before it reports.
const PATIENCE: Duration = Duration::from_millis(300);

/// The file system of a dead instance.
pub(super) struct Held {
    pub(super) number: u64,
    token: FencingToken,
    fate: Fate,
    /// The token of the order for which the cluster has been asked, if it has.
    asked: Option<Option<FencingToken>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Undecided,
    /// A start under its token takes it over.
    Passed,
    Stale,
}

/// The cluster's decision on the file system of an instance.
pub(super) struct Decision {
    server: ServerName,
    token: FencingToken,
    successor: Option<FencingToken>,
}

impl Held {
    pub(super) fn new(number: u64, token: FencingToken) -> Self {
        Self { number, token, fate: Fate::Undecided, asked: None }
    }

    pub(super) fn is_passed_to(&self, token: FencingToken) -> bool {
        self.fate == Fate::Passed && self.token == token
    }
}

impl Agent {
    /// Tries to unmount again, and reports what remains.
    pub(super) fn follow_held_mounts(&mut self, view: &MachineView, session: SessionId) {
        let released: Vec<_> = self.held.extract_if(.., |_, held| self.checker.tear_down(held.number)).collect();
        for (server, Held { token, .. }) in released.into_iter().filter(|(_, held)| held.fate != Fate::Passed) {
            let (boot_id, exit) = (self.boot_id.clone(), Exit::Signal(9));
            let certificate = Certificate { token, boot_id, proven_at_boottime_ns: 0, exit };
            self.report_end(&server, token, ServerReport::Dead { certificate, failure: None });
        }

        for (server, held) in self.held.iter_mut().filter(|(_, held)| held.fate == Fate::Undecided) {
            let is_own = |order: &&Order| order.server == *server && !matches!(order.action, Action::Prepare { .. });
            let ordered = view.orders.iter().find(is_own).map(|order| order.token);
            if held.asked.replace(ordered) == Some(ordered) {
                continue;
            }

            let (machine, server, token) = (self.machine.clone(), server.clone(), held.token);
            self.checker.retire(self.host.id(), self.host.boots(), &server, token);
            let report =
                HeldMounts { machine, session, server: server.clone(), token, why: "busy".into(), failure: None };
            let client = self.client.another();
            self.decisions.spawn(async move {
                loop {
                    sleep(PATIENCE).await;
                    let successor = match client.write(ServerCommand::HoldMounts(report.clone()).into()).await {
                        Ok(Reply::Version(latest)) => Some(FencingToken(latest)),
                        Err(Error::Refused(Refusal::Outdated(_))) => None,
                        _ => continue,
                    };
                    return Decision { server, token, successor };
                }
            });
        }
    }

    pub(super) fn apply_decision(&mut self, Decision { server, token, successor }: Decision) {
        let Some(held) = self.held.get_mut(&server).filter(|held| held.token == token) else { return };
        match successor {
            None => held.fate = Fate::Stale,
            Some(successor) if successor > token => (held.token, held.fate) = (successor, Fate::Passed),
            Some(_) => {}
        }
    }

    /// Returns whether a file system that is still mounted keeps the agent from carrying out an order.
    pub(super) fn is_held_back(&mut self, order: &Order) -> bool {
        let Some(held) = self.held.get_mut(&order.server) else { return false };
        match &order.action {
            Action::Run { .. } if held.is_passed_to(order.token) => return false,
            Action::Stop { .. } | Action::Kill if held.is_passed_to(order.token) => {
                *held = Held::new(held.number, held.token);
            }
            Action::Run { .. } if held.fate == Fate::Stale && held.token < order.token => {
                self.report_end(&order.server, order.token, ServerReport::NotStarted { why: "an old mount".into() });
            }
            _ => {}
        }
        true
    }
}
