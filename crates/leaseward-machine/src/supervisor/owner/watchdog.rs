//! Tells the watchdog's feeder which instances this machine holds.
//!
//! Invariant: an instance is listed from before its setup until its teardown is complete.

use std::path::PathBuf;
use std::time::Duration;

use leaseward_state::server::FenceLevel;
use tokio::sync::oneshot;

use super::Owner;
use crate::feeder::{FeederLink, HeldInstance, HeldInstances, Release, Setting};
use crate::resources;
use crate::supervisor::entry::{Entry, State};

/// Returns what must follow the death of an instance's processes before another machine may run the server.
fn release(entry: &Entry) -> Release {
    let spec = &entry.spec;
    let may_outlive = !spec.mounts.is_empty()
        || !spec.hooks.is_empty()
        || spec.requires_fence >= FenceLevel::F4
        || spec.survivor().is_some();
    match entry.state {
        _ if !may_outlive => Release::Exit,
        _ if resources::has_resources(spec, entry.unit.as_deref()) => Release::Teardown,
        State::Waiting => Release::Exit,
        _ => Release::Report,
    }
}

impl Owner {
    pub(super) fn guard(
        &mut self,
        watchdog: Option<(PathBuf, Duration)>,
        reply: oneshot::Sender<Result<Option<Duration>, String>>,
    ) {
        let setting = watchdog.map(|(device, timeout)| Setting {
            device,
            timeout: Duration::from_secs(timeout.as_secs().max(1)),
            real_time: self.config.real_time,
        });
        let (run_dir, shim) = (self.config.run_dir.clone(), self.shim_pool.program.clone());
        self.feeder = Some(FeederLink::open(run_dir, shim, setting, self.holdings(), reply));
    }

    pub(super) fn publish_holdings(&self) {
        self.feeder.iter().for_each(|feeder| feeder.publish(|| self.holdings()));
    }

    fn holdings(&self) -> HeldInstances {
        let holding =
            |entry: &Entry| HeldInstance { token: entry.token, deadline: entry.deadline, release: release(entry) };
        self.active_entries().map(|(server, entry)| (server.to_string(), holding(entry))).collect()
    }
}
