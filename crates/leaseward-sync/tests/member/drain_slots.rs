//! Tests when a member waits for a drain slot, and when it stays out of its load balancer.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leaseward_state::config::SyncState;
use leaseward_state::config::spec::{DrainRule, DriftRule};
use leaseward_state::name::SetName;
use leaseward_state::server::Hook;
use leaseward_sync::member::{DrainFuture, DrainSlot, DrainSlotFuture, Gate};
use leaseward_test_support::wait::until;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::fixture::*;
use super::script;

/// A load balancer with one drain slot. As in the agent, a machine that is out of service needs no slot.
struct Balancer {
    slot: Arc<Semaphore>,
    is_out: AtomicBool,
    is_slot_awaited: AtomicBool,
}

struct Slot {
    _permit: OwnedSemaphorePermit,
}

impl DrainSlot for Slot {
    fn lost(&self) -> DrainFuture<'_> {
        Box::pin(std::future::pending())
    }
}

impl Balancer {
    fn new() -> Arc<Self> {
        let slot = Arc::new(Semaphore::new(1));
        Arc::new(Self { slot, is_out: AtomicBool::new(false), is_slot_awaited: AtomicBool::new(false) })
    }

    fn is_out(&self) -> bool {
        self.is_out.load(Ordering::Relaxed)
    }

    /// Takes the slot, as another machine would.
    async fn take_slot(&self) -> OwnedSemaphorePermit {
        let permit = tokio::time::timeout(BOUND, Arc::clone(&self.slot).acquire_owned()).await;
        permit.expect("the member frees the drain slot").unwrap()
    }

    async fn until_slot_is_awaited(&self) {
        until("the member waits for the drain slot", || self.is_slot_awaited.load(Ordering::Relaxed)).await;
    }

    async fn until_in_service(&self) {
        until("the machine serves", || !self.is_out()).await;
    }
}

impl Gate for Balancer {
    fn lacks(&self, _: &SetName) -> bool {
        self.is_out.store(true, Ordering::Relaxed);
        false
    }

    fn acquire_slot<'a>(&'a self, _: &'a SetName, _: u32) -> DrainSlotFuture<'a> {
        Box::pin(async move {
            if self.is_out() {
                return None;
            }
            self.is_slot_awaited.store(true, Ordering::Relaxed);
            let permit = Arc::clone(&self.slot).acquire_owned().await.unwrap();
            self.is_slot_awaited.store(false, Ordering::Relaxed);
            let slot: Arc<dyn DrainSlot> = Arc::new(Slot { _permit: permit });
            Some(slot)
        })
    }

    fn leave<'a>(&'a self, _: &'a SetName, _: Duration) -> DrainFuture<'a> {
        self.is_out.store(true, Ordering::Relaxed);
        Box::pin(async {})
    }

    fn come_back(&self, _: &SetName) {
        self.is_out.store(false, Ordering::Relaxed);
    }
}

/// A reload that counts its runs. It blocks while the file `hangs` exists, and fails if `fails` does.
struct Reload {
    runs: PathBuf,
    hangs: PathBuf,
    fails: PathBuf,
}

impl Reload {
    fn hook(&self) -> Option<Hook> {
        let (runs, hangs, fails) = (self.runs.display(), self.hangs.display(), self.fails.display());
        let text = format!("printf x >> {runs}; while test -e {hangs}; do sleep 0.05; done; ! test -e {fails}");
        script(&text).map(|hook| Hook { timeout_ms: 3_600_000, ..hook })
    }

    fn times(&self) -> usize {
        fs::read(&self.runs).map_or(0, |runs| runs.len())
    }

    async fn has_begun(&self, times: usize) {
        until("the member reloads", || self.times() >= times).await;
    }
}

/// Returns a member that serves v1 of a set that always drains.
async fn serving() -> (Fixture, Arc<Balancer>, Reload) {
    let (mut fixture, balancer) = (Fixture::new(), Balancer::new());
    fixture.stop().await;
    fixture.start_behind(fixture.config(), Arc::clone(&balancer) as _);

    let [runs, hangs, fails] = ["runs", "hangs", "fails"].map(|name| fixture.temp.path().join(name));
    let reload = Reload { runs, hangs, fails };
    fixture.set_policy("app", |spec| (spec.drain, spec.reload) = (DrainRule::Always, reload.hook()));
    fixture.want("app", fixture.voter.publish(1, &[("page", "v1")]));
    fixture.applied("app", 1).await;
    balancer.until_in_service().await;
    (fixture, balancer, reload)
}

/// Stops the member, and leaves its state as a crash during the reload of v2 would.
async fn crash_during_a_reload(fixture: &mut Fixture, reload: &Reload) {
    fs::write(&reload.hangs, "").unwrap();
    fixture.want("app", fixture.voter.publish(2, &[("page", "v2")]));
    reload.has_begun(2).await;
    let state = fixture.temp.path().join("state/sets/app");
    let markers = ["reload-due", "reload-out"].map(|name| (name, fs::read(state.join(name)).unwrap()));

    // A member that stops completes its reload, and removes the markers.
    fs::remove_file(&reload.hangs).unwrap();
    fixture.applied("app", 2).await;
    fixture.stop().await;
    for (name, content) in markers {
        fs::write(state.join(name), content).unwrap();
    }
}

#[tokio::test]
async fn current_version_is_reloaded_in_a_slot_after_a_failed_rollback() {
    let (mut fixture, balancer, reload) = serving().await;
    fixture.set_policy("app", |spec| spec.scan_each_ms = 200);
    fs::write(&reload.fails, "").unwrap();
    fixture.want("app", fixture.voter.publish(2, &[("page", "v2")]));
    // The reloads of v1, v2 and the rollback.
    reload.has_begun(3).await;

    let other_slot = balancer.take_slot().await;
    balancer.until_slot_is_awaited().await;
    assert!(!balancer.is_out(), "the machine serves between the retries");
    let before = reload.times();
    fs::write(&reload.hangs, "").unwrap();
    drop(other_slot);
    reload.has_begun(before + 1).await;
    assert!(balancer.is_out());
    fixture.ends_with(|last| last.applied == 1 && matches!(last.state, SyncState::Rejected { version: 2, .. })).await;
    fs::remove_file(&reload.hangs).unwrap();
}

#[tokio::test]
async fn interrupted_reload_keeps_the_machine_drained_whether_the_next_version_is_applied_or_refused() {
    for (next, live) in [("v3", "v3"), ("bad", "v2")] {
        let (mut fixture, _, reload) = serving().await;
        crash_during_a_reload(&mut fixture, &reload).await;
        fixture.set_policy("app", |spec| spec.check = script("! grep -q bad {tree}/page"));
        fixture.want("app", fixture.voter.publish(3, &[("page", next)]));
        fs::write(&reload.hangs, "").unwrap();

        // A member that returned to service while partly loaded would wait for this slot, and never reload.
        let balancer = Balancer::new();
        let _other_slot = balancer.take_slot().await;
        fixture.start_behind(fixture.config(), Arc::clone(&balancer) as _);
        reload.has_begun(3).await;
        assert!(balancer.is_out(), "{next}");
        assert_eq!(fixture.read("app/page"), live);
        fs::remove_file(&reload.hangs).unwrap();
        balancer.until_in_service().await;
    }
}

#[tokio::test]
async fn waiting_repair_uses_the_current_policy() {
    let (mut fixture, balancer, _reload) = serving().await;
    let other_slot = balancer.take_slot().await;
    fixture.set_policy("app", |spec| spec.drift = DriftRule::Repair);
    fs::write(fixture.path("app/state.db"), "its own").unwrap();
    fixture.until(|report| matches!(report.state, SyncState::Drifted { .. })).await;
    balancer.until_slot_is_awaited().await;

    fixture.set_policy("app", |spec| spec.ignore = vec!["*.db".into()]);
    fixture.applied("app", 1).await;
    drop(other_slot);
    fixture.want("app", fixture.voter.publish(2, &[("page", "v2")]));
    fixture.applied("app", 2).await;
    assert_eq!(fixture.read("app/state.db"), "its own");
}
