//! Reports the instances that cannot be ended, so that the leader can have the machine reset.
//!
//! Invariants:
//! - The search for survivors does not depend on who killed them: the supervisor, a shim, a deadline or an earlier agent.
//! - While an instance is blocked, [`SupervisorEventKind::NeedsReset`] is its latest event. Afterwards it is not.

use leaseward_state::name::ServerName;
use leaseward_state::server::HookStep;
use tracing::error;

use super::Owner;
use crate::files::Files;
use crate::os::clock::BootInstant;
use crate::resources::obstacle::Obstacle;
use crate::supervisor::dead_end::Change;
use crate::supervisor::entry::State;
use crate::supervisor::survivors::{
    Subject, Survivors, {self},
};
use crate::supervisor::{SupervisorEvent, SupervisorEventKind};

/// The survivors of each server, with the number of the run that was searched.
pub(super) type Search = Vec<((ServerName, u64), Option<Survivors>)>;

impl Owner {
    /// Returns a search for killed processes that have not exited. It blocks.
    pub(super) fn search_survivors(&self) -> impl FnOnce() -> Search + Send + use<> {
        let subjects = self.active_entries().map(|(server, entry)| {
            let should_run = matches!(entry.state, State::Running { .. }) && !entry.is_stopping();
            let files = Files::new(&self.config.run_dir, server.as_str());
            ((server.clone(), entry.run), Subject { files, running_init: should_run.then_some(entry.init_pid) })
        });
        let (runs, subjects): (Vec<_>, Vec<_>) = subjects.unzip();
        move || runs.into_iter().zip(survivors::find(&subjects)).collect()
    }

    pub(super) fn record_survivors(&mut self, search: Search) {
        for ((server, run), survivors) in search {
            if let Some(entry) = self.entries.get_mut(&server).filter(|entry| entry.run == run) {
                entry.dead_end.record_survivors(survivors, BootInstant::now());
            }
        }
    }

    /// Emits an event for each instance whose obstacle has changed.
    pub(super) fn report_dead_ends(&mut self) {
        let mut events = Vec::new();
        for (server, entry) in self.entries.iter_mut().filter(|(_, entry)| !matches!(entry.state, State::Over(_))) {
            let what = match (entry.dead_end.take_change(), &entry.state) {
                (None, _) => continue,
                (Some(Change::Blocked(Obstacle { step, why })), _) => {
                    error!(%server, token = %entry.token, step = step.name(), why = why.public(), "server cannot be ended");
                    SupervisorEventKind::NeedsReset { step, why }
                }
                (Some(Change::Cleared), State::Ending { stuck: Some(failure), .. }) => SupervisorEventKind::Stuck {
                    step: failure.step.unwrap_or(HookStep::PostStop),
                    why: failure.why.clone(),
                },
                (Some(Change::Cleared), _) => {
                    let why = "the server's processes respond to SIGKILL again; the stop continues".into();
                    SupervisorEventKind::Stuck { step: HookStep::PostStop, why }
                }
            };
            events.push(SupervisorEvent { server: server.clone(), token: entry.token, attempt: entry.attempt, what });
        }
        events.into_iter().for_each(|event| self.send_event(event));
    }
}
