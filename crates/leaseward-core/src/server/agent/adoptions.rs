//! Keeps the status of adopted servers while their first health checks run.
//!
//! The supervisor cannot tell whether an adopted server was ready, and announces it as started. Reporting that at once
//! would take a healthy server out of its load balancers at every restart of the agent.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_node::Adopted;
use leaseward_state::command::ServerReport;
use leaseward_state::server::ServerStatus;
use leaseward_state::{Command, FencingToken, ServerName};
use tokio::time::Instant;

use crate::limits::ADOPTED_READY_TIMEOUT;

/// The adopted servers of which nothing has been reported.
#[derive(Default)]
pub(super) struct Adoptions(BTreeMap<ServerName, Adoption>);

struct Adoption {
    token: FencingToken,
    starting: ServerReport,
    /// By then the server has had as many checks as it may miss.
    until: Instant,
}

impl Adoptions {
    pub(super) fn add(&mut self, server: &Adopted) {
        let timeout = server.spec.check.as_ref().map_or(ADOPTED_READY_TIMEOUT, |check| {
            let intervals = check.interval_ms.saturating_mul(check.misses.saturating_sub(1).into());
            Duration::from_millis(intervals.saturating_add(check.timeout_ms).min(server.spec.start_timeout_ms))
        });
        let starting =
            ServerReport::Status { status: ServerStatus::Starting { pid: server.pid }, restarts: server.attempt };
        self.0
            .insert(server.server.clone(), Adoption { token: server.token, starting, until: Instant::now() + timeout });
    }

    /// Returns whether a report is the start of an adopted run, which must wait. Any other report replaces that one.
    pub(super) fn holds_back(&mut self, server: &ServerName, token: FencingToken, report: &ServerReport) -> bool {
        let is_adoption =
            self.0.get(server).is_some_and(|adoption| adoption.token == token && adoption.starting == *report);
        if !is_adoption {
            self.0.remove(server);
        }
        is_adoption
    }

    /// Returns the reports of the servers that have not become ready in time.
    pub(super) fn overdue(&mut self, now: Instant) -> Vec<Command> {
        let late = self.0.extract_if(.., |_, adoption| adoption.until <= now);
        late.map(|(server, adoption)| Command::ReportServer {
            server,
            token: adoption.token,
            report: adoption.starting,
        })
        .collect()
    }
}
