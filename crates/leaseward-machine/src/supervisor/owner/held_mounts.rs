//! Passes the mounts that a dead instance cannot release on to the server's next instance on this machine.
//!
//! The agent reports such mounts, and the cluster decides. If it agrees, the stuck teardown continues under the next
//! token, until a start under that token takes the mounts over.
//!
//! Invariants:
//! - Mounts are taken over only with the cluster's consent, and never during an attempt to release them.
//! - They always belong to an entry, so no certificate is given while they remain.

use std::collections::BTreeMap;

use leaseward_state::Failure;
use leaseward_state::name::ServerName;
use leaseward_state::token::FencingToken;
use tracing::info;

use super::Owner;
use crate::error::Error;
use crate::files::Files;
use crate::limits::HELD_MOUNTS_PATIENCE;
use crate::os::clock::BootInstant;
use crate::resources::StepFailure;
use crate::supervisor::SupervisorEventKind;
use crate::supervisor::entry::{Entry, ExitReport, MountsFate, State};
use crate::supervisor::state_file::NodeManagerState;

/// The mounts that are all that remains of an instance, and that its successor may get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldMounts {
    /// The token of the instance.
    pub token: FencingToken,
    /// Why they cannot be released, once that has lasted long enough to report it.
    pub why: Option<Failure>,
    /// Set if the instance ended by a failure.
    pub failure: Option<Failure>,
}

fn held_mounts(entry: &Entry) -> Option<HeldMounts> {
    let State::Ending { exit_report, stuck, mounts_left_since: Some(since), .. } = &entry.state else { return None };
    let is_due = match entry.mounts_fate {
        // No instance can use a dead file system.
        _ if entry.dead_end.obstacle().is_some() => return None,
        MountsFate::Stale => return None,
        MountsFate::Passed if entry.stop.is_none() => false,
        MountsFate::Passed | MountsFate::Undecided => *since + HELD_MOUNTS_PATIENCE <= BootInstant::now(),
    };
    let why = stuck.as_ref().filter(|_| is_due).map(|StepFailure { why, .. }| why.clone());
    Some(HeldMounts { token: entry.token, why, failure: failure(entry, exit_report) })
}

/// Returns the failure that the end of the teardown would report.
fn failure(entry: &Entry, exit_report: &ExitReport) -> Option<Failure> {
    if !entry.start_waiters.is_empty() && entry.stop.is_none() {
        return Some((exit_report.refuse)().to_string().into());
    }
    exit_report.events.iter().find_map(|event| match event {
        SupervisorEventKind::GaveUp { why, .. } => Some(why.clone()),
        _ => None,
    })
}

impl Owner {
    pub(in crate::supervisor) fn publish_held_mounts(&self) {
        let held = self.entries.iter().filter_map(|(server, entry)| Some((server.clone(), held_mounts(entry)?)));
        let held: BTreeMap<_, _> = held.collect();
        self.held_mounts.send_if_modified(|old| std::mem::replace(old, held) != *old);
    }

    /// Applies the cluster's decision on an instance's mounts: the token that gets them, or `None` if none may.
    pub(super) fn pass_mounts(&mut self, server: &ServerName, token: FencingToken, successor: Option<FencingToken>) {
        let Some(entry) = self.entries.get_mut(server).filter(|entry| entry.token == token) else { return };
        let State::Ending { exit_report, mounts_left_since: Some(_), .. } = &mut entry.state else { return };
        let Some(successor) = successor else {
            entry.mounts_fate = MountsFate::Stale;
            return;
        };
        info!(%server, %token, %successor, "passing the mounts that cannot be released on to the next instance");

        // The cluster has ended the old token, so nothing that is reported under it has an effect.
        let name = server.to_string();
        let refuse = Box::new(move || Error::Stopping { server: name.clone() });
        entry.start_waiters.drain(..).for_each(|waiter| drop(waiter.send(Err(refuse()))));
        *exit_report = ExitReport { events: Vec::new(), refuse, manager_state: Some(NodeManagerState::Shutdown) };
        if let Some(certificate) = entry.certificate.clone() {
            entry.notify_stopped(&certificate);
        }

        entry.certificate.iter_mut().for_each(|certificate| certificate.token = successor);
        (entry.token, entry.stop, entry.mounts_fate) = (successor, None, MountsFate::Passed);
    }

    /// Drops the warning about a teardown that a start has replaced.
    pub(super) fn forget_stuck_teardown(&self, server: &ServerName) {
        let record = Files::new(&self.config.run_dir, server.as_str()).resources_record();
        self.leftovers.send_if_modified(|leftovers| leftovers.remove(&record).is_some());
    }
}
