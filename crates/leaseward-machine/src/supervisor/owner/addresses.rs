//! Keeps a running server's addresses right: repeats its `address_add` hook, or applies a change of built-in addresses.
//!
//! Invariants:
//! - No round begins after the deadline, or once the stop has begun. Both also kill a hook that is running.
//! - A failed round stops nothing. It is a warning until a later round succeeds, or the run ends.

use std::sync::Arc;
use std::time::Duration;

use leaseward_state::name::ServerName;
use leaseward_state::server::{FloatingAddress, HookStep};
use tokio::time::timeout;
use tracing::{info, warn};

use super::Owner;
use crate::files::Files;
use crate::limits::ADDRESS_CHANGE_PAUSE;
use crate::os::clock::BootInstant;
use crate::resources::addresses::Kept;
use crate::supervisor::entry::{Entry, Notice, State};
use crate::supervisor::{SupervisorEvent, SupervisorEventKind};

impl Owner {
    /// Begins the work on the addresses of a run that was launched or adopted.
    pub(super) fn keep_addresses(&mut self, server: &ServerName) {
        let Some(entry) = self.entries.get_mut(server) else { return };
        if has_hook(entry) {
            entry.upkeep.repeats.reset();
            let pause = entry.upkeep.repeats.fail();
            self.begin_round(server, pause);
        } else if entry.upkeep.version.is_some() {
            self.begin_round(server, Duration::ZERO);
        }
    }

    /// Applies the addresses of the entry's spec, which has this version.
    pub(super) fn change_addresses(&mut self, server: &ServerName, version: u64) {
        let Some(entry) = self.entries.get_mut(server) else { return };
        entry.upkeep.version = Some(version);
        match has_hook(entry) {
            // Such an instance was started with these addresses.
            true => self.report_addresses(server, Vec::new()),
            false => self.begin_round(server, Duration::ZERO),
        }
    }

    /// Ends the work on the addresses of a run that stops or has ended.
    pub(super) fn leave_addresses(&mut self, server: &ServerName) {
        if let Some(entry) = self.entries.get_mut(server) {
            entry.upkeep.cancel();
        }
        self.set_address_warning(server, None);
    }

    fn begin_round(&mut self, server: &ServerName, pause: Duration) {
        let Some(resources) = self.resources_of(server) else { return };
        let Some(entry) = self.entries.get_mut(server).filter(|entry| !entry.is_stopping()) else { return };
        let State::Running { ready: was_ready, .. } = entry.state else { return };
        let (run, has_hook, claimed) = (entry.run, has_hook(entry), Arc::clone(&entry.upkeep.claimed));
        let (round, mut until) = entry.upkeep.begin(entry.deadline);
        self.send_later(server, run, async move {
            let is_cancelled = timeout(pause, until.wait_for(|at| *at == BootInstant(0))).await.is_ok();
            let kept = match has_hook {
                _ if is_cancelled => Kept::default(),
                true => resources.repeat_address_add(&until).await,
                false => resources.change_addresses(&claimed, was_ready, &until).await,
            };
            Notice::AddressesKept { round, was_ready, kept }
        });
    }

    pub(super) fn addresses_kept(&mut self, server: &ServerName, round: u64, was_ready: bool, kept: Kept) {
        let Some(entry) = self.entries.get_mut(server) else { return };
        // The announcement for the server's readiness may have missed an address of this round.
        if !was_ready && !has_hook(entry) && matches!(entry.state, State::Running { ready: true, .. }) {
            self.addresses.announce(server);
        }
        if !entry.upkeep.is_current(round) {
            return;
        }

        let Kept { unclaimed, problem } = kept;
        if problem.is_some() {
            entry.upkeep.repeats.reset();
        }
        let pause = match has_hook(entry) {
            true => Some(entry.upkeep.repeats.fail()),
            false => (problem.is_some() || unclaimed.is_none()).then_some(ADDRESS_CHANGE_PAUSE),
        };
        self.set_address_warning(server, problem);
        if let Some(unclaimed) = unclaimed {
            self.report_addresses(server, unclaimed);
        }
        match pause {
            Some(pause) => self.begin_round(server, pause),
            None => self.leave_addresses(server),
        }
    }

    /// Emits which addresses the server lacks, if that is news.
    fn report_addresses(&mut self, server: &ServerName, unclaimed: Vec<FloatingAddress>) {
        let Some(Entry { token, attempt, upkeep, .. }) = self.entries.get_mut(server) else { return };
        let Some(version) = upkeep.version else { return };
        if upkeep.reported.replace((version, unclaimed.clone())) != upkeep.reported {
            let what = SupervisorEventKind::AddressesChanged { version, unclaimed };
            let event = SupervisorEvent { server: server.clone(), token: *token, attempt: *attempt, what };
            self.send_event(event);
        }
    }

    fn set_address_warning(&self, server: &ServerName, problem: Option<String>) {
        let record = Files::new(&self.config.run_dir, server.as_str()).hook();
        self.leftovers.send_if_modified(|warnings| match problem.map(|problem| format!("server {server} {problem}")) {
            Some(warning) if warnings.get(&record) == Some(&warning) => false,
            Some(warning) => {
                warn!("{warning}; retrying");
                warnings.insert(record, warning);
                true
            }
            None => warnings.remove(&record).inspect(|_| info!(%server, "the address warning is cleared")).is_some(),
        });
    }
}

fn has_hook(entry: &Entry) -> bool {
    entry.spec.hooks.contains_key(&HookStep::AddressAdd)
}
