//! Asks systemd before a unit's start or health check is judged to have taken too long.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_os::spawn_blocking;
use leaseward_state::server::InheritedTimeouts;
use leaseward_state::unit::UnitTimeouts;
use tokio::sync::watch;

use crate::unit::downtime::is_package_manager_running;
use crate::unit::systemd::{
    Properties, {self},
};

/// The timeouts that the specs leave to their units, by unit.
pub(crate) type Inherited = BTreeMap<String, InheritedTimeouts>;

/// A unit whose timeouts may count. The spec can change that during a run.
pub(in crate::supervisor) struct TimedUnit {
    pub(in crate::supervisor) name: String,
    pub(in crate::supervisor) inherited: watch::Receiver<Inherited>,
}

/// What systemd knows of a unit that fails its health check.
pub(super) enum Condition {
    /// systemd is stopping or starting it, and may take its time.
    InTransition,
    /// It is hung, and its stop would have no timeout.
    HungWithEndlessStop,
    Hung,
}

impl TimedUnit {
    pub(super) fn inherited(&self) -> InheritedTimeouts {
        self.inherited.borrow().get(&self.name).copied().unwrap_or_default()
    }

    async fn show(&self) -> Option<Properties> {
        let name = self.name.clone();
        spawn_blocking(move || systemd::show(&name).ok()).await.ok()?
    }

    /// Returns how long the check of an active unit may fail at first, if the unit decides that. Some units are active
    /// while their daemon still recovers.
    pub(super) async fn warm_up(&self) -> Option<Duration> {
        if !self.inherited().start {
            return None;
        }
        Some(Duration::from_millis(self.show().await?.timeouts().start_ms))
    }

    pub(super) async fn condition(&self) -> Condition {
        let (inherited, Some(properties)) = (self.inherited(), self.show().await) else { return Condition::Hung };
        let is_timed_by_unit =
            if properties.get("ActiveState") == "deactivating" { inherited.stop } else { inherited.start };
        let is_in_transition = !properties.is_active() || properties.has_job();
        if is_in_transition && (is_timed_by_unit || spawn_blocking(is_package_manager_running).await.unwrap_or(false)) {
            return Condition::InTransition;
        }
        match inherited.stop && properties.timeouts().stop_ms == UnitTimeouts::INFINITY {
            true => Condition::HungWithEndlessStop,
            false => Condition::Hung,
        }
    }
}
