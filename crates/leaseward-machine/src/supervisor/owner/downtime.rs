//! Follows a unit that a package or an operator stops and starts within one run (`crate::unit::downtime`).
//!
//! Invariant: each such stop ends a start attempt, as a restart in place would. The services and dependents of the
//! server therefore start over, but no failure is counted.

use std::time::Duration;

use leaseward_state::name::ServerName;
use leaseward_state::server::IdleCause;
use tokio::time::timeout;
use tracing::info;

use super::Owner;
use crate::supervisor::entry::{Notice, State};
use crate::supervisor::{SupervisorEvent, SupervisorEventKind};
use crate::unit::downtime::{Downtime, Wait, set_paused};
use crate::unit::names::Lease;

const READ_EVERY: Duration = Duration::from_millis(250);

impl Owner {
    /// Passes the server's pause to init, and init's waits to the event loop, until the run ends.
    pub(super) fn watch_downtime(&mut self, server: &ServerName) {
        let Some(entry) = self.entries.get(server) else { return };
        let Some(lease) = entry.unit.as_deref().map(Lease::on) else { return };
        let (notices, name, run, mut previous) = (self.notices.clone(), server.clone(), entry.run, entry.downtime);
        let mut paused = self.held.subscribe();
        self.while_running(server, async move {
            loop {
                // A restarted agent leaves the pause as it is, until it has its orders.
                if let Some(paused_servers) = &*paused.borrow_and_update() {
                    set_paused(&lease, paused_servers.contains(&name));
                }
                if let Some(new) = Downtime::read(&lease).filter(|new| *new != previous) {
                    previous = new;
                    let _ = notices.send((name.clone(), run, Notice::Downtime(new))).await;
                }
                let _ = timeout(READ_EVERY, paused.changed()).await;
            }
        });
    }

    pub(super) fn record_downtime(&mut self, server: &ServerName, new: Downtime) {
        let Some(entry) = self.entries.get_mut(server).filter(|entry| !entry.is_stopping()) else { return };
        let State::Running { pid, ready, checks, .. } = &mut entry.state else { return };
        checks.take().inspect(tokio::task::AbortHandle::abort);
        (*pid, *ready, entry.post_start_started) = (entry.init_pid, false, false);
        entry.attempt += new.stops.saturating_sub(entry.downtime.stops);
        entry.downtime = new;

        let (token, attempt, pid) = (entry.token, entry.attempt, entry.init_pid);
        let cause = match new.wait {
            Some(Wait::Pause) => IdleCause::UnitStopped,
            Some(Wait::Package) => IdleCause::UnitUpgrading,
            None => {
                info!(%server, %token, attempt, "the unit is starting again");
                self.emit(server, SupervisorEventKind::Started { pid });
                return self.start_checks(server);
            }
        };

        // The cluster recognizes a new attempt by the first report with its number, which must be that of its start.
        info!(%server, %token, why = cause.to_string(), "waiting for the unit");
        self.tolerated.send_if_modified(|servers| servers.remove(server));
        let what = SupervisorEventKind::Idle { cause };
        self.send_event(SupervisorEvent { server: server.clone(), token, attempt: attempt.saturating_sub(1), what });
    }
}
