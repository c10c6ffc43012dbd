//! Jepsen's lock-set workload: under a lease, clients read a non-transactional set, pause, and write it back with a new
//! element. Concurrent holders lose elements.
//!
//! In the unguarded variant, the resource accepts every write and the client checks its lease just before writing. In
//! the guarded variant, the client never checks, and the resource rejects tokens below the highest it has seen. That
//! includes reads, so a read fences all earlier holders.
//!
//! A client considers its lease valid when its library says so. Each check is timed by the boot clock, read before the
//! check. Every lock service gets the same workers, set and timing.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward::client::Client;
use leaseward::{Cluster, Lease};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::ClientContext;
use crate::history::{History, Record, op};
use crate::stamps::boot_ns;

/// How long a client waits for the lease before it retries.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// How often a client checks whether its lease is valid.
const POLL_INTERVAL: Duration = Duration::from_millis(3);

/// The part of a lock's validity that a client reserves for the write itself.
const WRITE_MARGIN: Duration = Duration::from_millis(20);

/// A service of locks.
pub(super) trait Locks {
    /// A lock that is held.
    type Held: Held;

    /// Waits for a lock; `None` if it was not to be had in this time.
    async fn acquire(&self, lease: &str, owner: &str, within: Duration) -> Option<Self::Held>;
}

/// A lock that is held, as far as its holder knows.
pub(super) trait Held {
    /// The fencing token.
    fn token(&self) -> u64;

    /// For how long the holder may still consider the lock valid; zero once it may not.
    fn remaining(&self) -> Duration;

    /// Gives it back.
    async fn release(self);
}

/// Our leases.
#[derive(Clone)]
pub(super) struct Ours {
    cluster: Cluster,
    ttl: Duration,
}

impl Ours {
    pub(super) fn new(client: Client, ttl: Duration) -> Self {
        Self { cluster: Cluster::with_client(client), ttl }
    }
}

impl Locks for Ours {
    type Held = Lease;

    async fn acquire(&self, lease: &str, owner: &str, within: Duration) -> Option<Lease> {
        let request = self.cluster.lease(lease).expect("a name").ttl(self.ttl).owner(owner);
        request.acquire_timeout(within).await.ok()
    }
}

impl Held for Lease {
    fn token(&self) -> u64 {
        Self::token(self).0
    }

    fn remaining(&self) -> Duration {
        Self::remaining(self)
    }

    async fn release(self) {
        Self::release(self).await.ok();
    }
}

/// A resource that a lease guards.
#[derive(Debug, Default)]
struct Resource {
    elements: Vec<u64>,
    /// The highest token so far, if the resource checks tokens.
    greatest: u64,
}

impl Resource {
    /// Returns whether the resource accepts a request with this token.
    fn accepts(&mut self, guarded: bool, token: u64) -> bool {
        if guarded && token < self.greatest {
            return false;
        }
        self.greatest = self.greatest.max(token);
        true
    }
}

/// The resources of a run.
#[derive(Clone)]
pub(super) struct Resources {
    by_name: Arc<HashMap<&'static str, Mutex<Resource>>>,
    next_element: Arc<AtomicU64>,
}

pub(super) const GUARDED: &str = "guarded";
pub(super) const UNGUARDED: &str = "unguarded";

/// Returns the name of the resource that checks tokens, or of the one that does not.
pub(super) fn name(guarded: bool) -> &'static str {
    if guarded { GUARDED } else { UNGUARDED }
}

/// Returns resources that have nothing yet.
pub(super) fn resources() -> Resources {
    let by_name = [GUARDED, UNGUARDED].map(|name| (name, Mutex::default())).into();
    Resources { by_name: Arc::new(by_name), next_element: Arc::default() }
}

/// Records the final elements of the resources.
pub(super) fn record_final(resources: &Resources, history: &History) {
    for (name, resource) in resources.by_name.iter() {
        let resource = resource.lock().expect("no holder of this lock panics");
        let now = boot_ns();
        let last = Record::begin(op::FINAL, 0, "harness", name, now);
        history.add(last.done(now, json!({ "elements": resource.elements })));
    }
}

/// One client.
pub(super) struct Worker {
    history: History,
    should_stop: Arc<AtomicBool>,
    resources: Resources,
    name: &'static str,
    host: &'static str,
    client: u32,
    random: SmallRng,
    /// The maximum time for which the worker normally holds the lock.
    work_time: Duration,
    slow_work_time: Duration,
    /// Whether the worker should work slowly from its next acquisition on.
    pub(super) is_slow: Arc<AtomicBool>,
    /// Whether the worker holds its lock and has begun to work slowly.
    pub(super) is_holding: Arc<AtomicBool>,
}

/// The times at which a client considered its lock valid.
#[derive(Default)]
struct ValiditySpan {
    span: Option<(u64, u64)>,
}

impl ValiditySpan {
    /// Checks the lock, and returns whether at least this much time is left.
    fn check(&mut self, held: &impl Held, min_remaining: Duration) -> bool {
        let now = boot_ns();
        let remaining = held.remaining();
        if !remaining.is_zero() {
            self.span = Some((self.span.map_or(now, |span| span.0), now));
        }
        remaining > min_remaining
    }
}

impl Worker {
    pub(super) fn new(
        context: &ClientContext,
        resources: &Resources,
        guarded: bool,
        host: &'static str,
        ttl: Duration,
    ) -> Self {
        let client = context.next_client();
        Self {
            history: context.history.clone(),
            should_stop: Arc::clone(&context.should_stop),
            resources: resources.clone(),
            name: name(guarded),
            host,
            client,
            random: SmallRng::seed_from_u64(context.seed ^ (u64::from(client) << 32)),
            // Longer than the TTL, so that the lease must be renewed.
            work_time: ttl * 4,
            slow_work_time: Duration::ZERO,
            is_slow: Arc::default(),
            is_holding: Arc::default(),
        }
    }

    /// Sets the maximum normal work time, and the exact slow work time.
    pub(super) fn with_work_times(mut self, work_time: Duration, slow_work_time: Duration) -> Self {
        (self.work_time, self.slow_work_time) = (work_time, slow_work_time);
        self
    }

    /// Works until the run is over.
    pub(super) async fn work(mut self, service: impl Locks) {
        let owner = format!("{}-{}", self.host, self.client);
        let lease = format!("lock-set/{}", self.name);
        while !self.should_stop.load(Ordering::Relaxed) {
            let Some(held) = service.acquire(&lease, &owner, WAIT_MAX).await else {
                sleep(Duration::from_millis(50)).await;
                continue;
            };
            let mut validity = ValiditySpan::default();
            self.add(&held, &mut validity).await;
            validity.check(&held, Duration::ZERO);
            self.is_holding.store(false, Ordering::Relaxed);
            if let Some((from, to)) = validity.span {
                let hold = Record::begin(op::HOLD, self.client, self.host, &lease, from);
                self.history.add(hold.done(to, json!({ "token": held.token().to_string() })));
            }
            held.release().await;
            sleep(Duration::from_millis(self.random.random_range(0..60))).await;
        }
    }

    /// Reads the set, works, and writes the set with one more.
    async fn add(&mut self, held: &impl Held, validity: &mut ValiditySpan) {
        let element = self.resources.next_element.fetch_add(1, Ordering::Relaxed);
        let record = Record::begin(op::ADD, self.client, self.host, self.name, boot_ns());
        let record = record.with_input(json!({ "element": element, "token": held.token().to_string() }));
        let refused = |record: Record, reason: &str| record.failed(boot_ns(), json!({ "why": reason }));
        let guarded = self.name == GUARDED;
        let resource = &self.resources.by_name[self.name];
        let read = {
            let is_valid = validity.check(held, WRITE_MARGIN);
            let mut resource = resource.lock().expect("no holder of this lock panics");
            ((guarded || is_valid) && resource.accepts(guarded, held.token())).then(|| resource.elements.clone())
        };
        let Some(mut elements) = read else {
            self.history.add(refused(record, "refused at reading"));
            return;
        };
        let is_slow = self.is_slow.load(Ordering::Relaxed);
        let work_time = self.work_time.mul_f64(self.random.random_range(0.0..1.0));
        let until = Instant::now() + if is_slow { self.slow_work_time } else { work_time };
        self.is_holding.store(is_slow, Ordering::Relaxed);
        while Instant::now() < until {
            // A careful client stops when its lock is no longer valid. A careless one continues.
            if !validity.check(held, WRITE_MARGIN) && !guarded {
                self.history.add(refused(record, "the lease was lost"));
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
        elements.push(element);
        let is_valid = validity.check(held, WRITE_MARGIN);
        let written = {
            let mut resource = resource.lock().expect("no holder of this lock panics");
            let is_accepted = (guarded || is_valid) && resource.accepts(guarded, held.token());
            if is_accepted {
                resource.elements = elements;
                if guarded {
                    let at = boot_ns();
                    let effect = Record::begin(op::EFFECT, self.client, self.host, self.name, at);
                    self.history.add(effect.done(at, json!({ "token": held.token().to_string() })));
                }
            }
            is_accepted
        };
        let done = if written { record.done(boot_ns(), json!({})) } else { refused(record, "refused at writing") };
        self.history.add(done);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::judge::{Expected, judge};

    /// A service that grants its lock to every caller. The workload must detect that.
    struct GrantAll(AtomicU64);

    struct FakeLock(u64);

    impl Locks for &GrantAll {
        type Held = FakeLock;

        async fn acquire(&self, _: &str, _: &str, _: Duration) -> Option<FakeLock> {
            Some(FakeLock(self.0.fetch_add(1, Ordering::Relaxed)))
        }
    }

    impl Held for FakeLock {
        fn token(&self) -> u64 {
            self.0
        }

        fn remaining(&self) -> Duration {
            Duration::from_secs(1)
        }

        async fn release(self) {}
    }

    /// Runs the workload, and returns the checkers that found an anomaly.
    async fn found(guarded: bool) -> Vec<&'static str> {
        let dir = tempfile::tempdir().expect("a directory");
        let history = History::create(&dir.path().join("history")).expect("written");
        let should_stop = Arc::<AtomicBool>::default();
        let context = ClientContext {
            history: history.clone(),
            apis: Vec::new(),
            peers: Vec::new(),
            seed: 1,
            clients: Arc::default(),
            writing: Arc::default(),
            should_stop: Arc::clone(&should_stop),
        };
        let (resources, service) = (resources(), GrantAll(AtomicU64::new(1)));
        let worker = || Worker::new(&context, &resources, guarded, "c", Duration::from_millis(20)).work(&service);
        let stop_when_done = async {
            let count = || history.records().iter().filter(|record| record.op == op::ADD).count();
            crate::eventually("elements are added", async || count() >= 60).await;
            should_stop.store(true, Ordering::Relaxed);
        };
        tokio::join!(worker(), worker(), worker(), stop_when_done);
        record_final(&resources, &history);
        let found = judge(&history.records(), &Expected::default());
        let mut checkers: Vec<&str> = found.iter().map(|anomaly| anomaly.checker).collect();
        checkers.dedup();
        checkers
    }

    #[tokio::test]
    async fn broken_lock_loses_elements_unless_the_resource_checks_tokens() {
        assert_eq!(found(false).await, ["exclusive", "lock-set"]);
        assert_eq!(found(true).await, ["exclusive"], "two holders, and the resource loses nothing");
    }
}
