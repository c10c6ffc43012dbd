//! Workloads that a scenario can add to its leases, registers and servers. They report what they observe to the
//! checker.

pub(crate) mod backups;
pub(crate) mod canaries;
pub(crate) mod keys;
pub(crate) mod links;
pub(crate) mod liveness;
pub(crate) mod notifications;
pub(crate) mod pair;
pub(crate) mod placement;
pub(crate) mod services;
pub(crate) mod store;
pub(crate) mod tokens;
pub(crate) mod transfers;
pub(crate) mod units;
pub(crate) mod work;

use std::fmt::Debug;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use leaseward_raft::Replica;
use leaseward_raft::runtime::random::between;
use leaseward_state::State;
use tokio::sync::watch;
use tokio::time::sleep;

/// An optional workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    /// Every client handles one timer.
    Timers,
    /// Every client competes for a lease, and works in `Lease::hold`.
    Holds,
    /// One service may be active in any server.
    Services,
    /// The servers have the relations in `WITH` and `AFTER`.
    Groups,
    /// Access control is on, and a token is used, revoked and replaced in a loop. Clients cannot write registers then.
    Tokens,
    /// A replicated store runs on every machine, with a service for its primary and an address beside that.
    Store,
    /// The servers have priorities, anti-affinity, a standby check and a unit.
    Placement,
    /// Every agent reports whether its neighbours answer.
    Links,
    /// The leader rolls out a config set that the servers read.
    Canaries,
    /// Every voter serves transactions, locks and a watcher of the key-value store.
    Keys,
    /// The leader delivers notifications.
    Notifications,
    /// Every voter takes scheduled backups.
    Backups,
    /// Each voter reports when it is ready, as a deploy would ask it.
    Readiness,
    /// The liveness mode: the script defines the servers, some faults never end, and no operator repairs anything.
    Liveness,
    /// A voter sends content to the other nodes, while a script asks for that.
    Transfers,
}

/// Each server, and the one whose machine it shares.
pub(crate) const WITH: &[(&str, &str)] = &[("s1", "s0"), ("s3", "s2")];

/// Each dependent, and its prerequisite.
pub(crate) const AFTER: &[(&str, &str)] = &[("s2", "s0"), ("s3", "s2")];

/// Parses a name that the simulation itself has chosen.
pub(crate) fn name<T: FromStr<Err: Debug>>(text: &str) -> T {
    text.parse().expect("the name is valid")
}

/// Follows a voter's state, as the leader's loops do.
fn states(replica: &Replica) -> watch::Receiver<Arc<State>> {
    let mut published = replica.published();
    let (publish, states) = watch::channel(Arc::clone(&published.borrow_and_update().state));
    tokio::spawn(async move {
        while published.changed().await.is_ok() {
            publish.send_replace(Arc::clone(&published.borrow_and_update().state));
        }
    });
    states
}

async fn pause(low_ms: u64, high_ms: u64) {
    sleep(between(Duration::from_millis(low_ms), Duration::from_millis(high_ms))).await;
}
