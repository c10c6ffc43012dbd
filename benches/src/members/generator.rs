//! Keeps the simulated members from delaying one another's renewals, and measures how far they still do.
//!
//! Real members have a machine each. Here they share one process, so their config work is throttled, and their content
//! connections are bounded and have a thread of their own.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_raft::net::Throttle;
use rustix::process::{Resource, getrlimit};
use tokio::runtime::{Builder, Handle};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};

const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// What all members share.
pub(super) struct Generator {
    pub(super) throttle: Throttle,
    pub(super) content: Handle,
    pub(super) fetching_max: usize,
    /// Whether there are enough files for every member to leave its content connections open, as an agent does.
    pub(super) keeps_connections: bool,
    pub(super) fetches: Semaphore,
    probes: Mutex<Probes>,
}

/// What the generator has observed of itself.
#[derive(Default)]
pub(super) struct Probes {
    /// How late a task like a member's keepalive ran, in milliseconds.
    pub(super) lag_ms: Vec<f64>,
    pub(super) lacked_files: bool,
}

impl Generator {
    /// Starts the content thread and the probe, which run until the process ends.
    pub(super) fn start(members: u64) -> Arc<Self> {
        // A member that reconnects may try two voters at once, and a fetch may try all three.
        let (files, reserved) = (getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX), members * 3 / 2 + 200);
        assert!(files > reserved + 3, "{members} members need more than {reserved} open files: raise `ulimit -Hn`");
        let fetching_max = ((files - reserved) / 3).min(members) as usize;
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        let generator = Arc::new(Self {
            throttle: Throttle::default(),
            content: runtime.handle().clone(),
            fetching_max,
            keeps_connections: fetching_max as u64 == members,
            fetches: Semaphore::new(fetching_max),
            probes: Mutex::default(),
        });
        std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
        tokio::spawn(Arc::clone(&generator).probe());
        generator
    }

    async fn probe(self: Arc<Self>) {
        loop {
            let due = Instant::now() + PROBE_INTERVAL;
            sleep_until(due).await;
            let mut probes = self.probes.lock().expect("the lock is not poisoned");
            probes.lag_ms.push(due.elapsed().as_secs_f64() * 1_000.0);
            probes.lacked_files |= std::fs::File::open("/dev/null").is_err();
        }
    }

    /// Returns the observations since the last call.
    pub(super) fn take_probes(&self) -> Probes {
        std::mem::take(&mut *self.probes.lock().expect("the lock is not poisoned"))
    }
}
