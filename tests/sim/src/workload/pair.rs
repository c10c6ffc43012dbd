//! Lets a script do to a voter what a drain or a signal does to the daemon's.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_raft::Replica;
use tokio::time::sleep;

/// The progress of a host that is being taken out of service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Departure {
    /// The host's API is asked to drain the machine of this voter.
    Drain(usize),
    /// The host's daemon gets SIGTERM.
    Stop,
    Done,
    Refused,
}

/// The departures, by the host that carries them out.
pub(crate) type Departures = Arc<Mutex<BTreeMap<usize, Departure>>>;

pub(crate) async fn serve(host: usize, replica: Replica, departures: Departures) {
    let lock = || departures.lock().expect("no holder of this lock panics");
    loop {
        sleep(Duration::from_millis(1)).await;
        let asked = lock().get(&host).copied();
        let is_done = match asked {
            Some(Departure::Drain(voter)) => replica.release_vote(&format!("m{voter}")).await.is_ok(),
            Some(Departure::Stop) => {
                replica.prepare_stop().await;
                true
            }
            _ => continue,
        };
        lock().insert(host, if is_done { Departure::Done } else { Departure::Refused });
    }
}
