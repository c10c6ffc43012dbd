//! The state of the work on a running server's addresses, which `owner/addresses.rs` drives.

use std::sync::Arc;

use leaseward_os::Backoff;
use leaseward_state::server::{FloatingAddress, ServerSpec};
use tokio::sync::{Mutex, watch};

use crate::limits::{ADDRESS_REPEAT_FIRST, ADDRESS_REPEAT_MAX};
use crate::os::clock::BootInstant;
use crate::resources::DeadlineWatch;

/// One instance's rounds of work on its addresses.
pub(super) struct Upkeep {
    /// The deadline of the round that is waiting or in progress, if there is one.
    until: Option<watch::Sender<BootInstant>>,
    /// The number of that round. The results of other rounds are ignored.
    round: u64,
    /// The version of the spec whose addresses the server is to have, once they change in place.
    pub(super) version: Option<u64>,
    /// The version and the unclaimed addresses that were reported last.
    pub(super) reported: Option<(u64, Vec<FloatingAddress>)>,
    /// The addresses with the settings under which they were claimed. An adopted server may no longer hold them all.
    pub(super) claimed: Arc<Mutex<Vec<FloatingAddress>>>,
    /// The pauses between the runs of `address_add`.
    pub(super) repeats: Backoff,
}

impl Upkeep {
    pub(super) fn new(spec: &ServerSpec) -> Self {
        Self {
            until: None,
            round: 0,
            version: None,
            reported: None,
            claimed: Arc::new(Mutex::new(spec.addresses.clone())),
            repeats: Backoff::new(ADDRESS_REPEAT_FIRST, ADDRESS_REPEAT_MAX),
        }
    }

    /// Replaces the current round. Returns the number and the deadline of the new one.
    pub(super) fn begin(&mut self, deadline: BootInstant) -> (u64, DeadlineWatch) {
        self.cancel();
        (self.round, self.until.insert(watch::Sender::new(deadline)).subscribe())
    }

    pub(super) fn is_current(&self, round: u64) -> bool {
        self.round == round
    }

    /// Passes the instance's latest deadline on to the current round.
    pub(super) fn extend(&self, deadline: BootInstant) {
        if let Some(until) = &self.until {
            until.send_replace(deadline);
        }
    }

    /// Ends the current round. That kills its hook, and lets no further claim begin.
    pub(super) fn cancel(&mut self) {
        self.extend(BootInstant(0));
        (self.until, self.round) = (None, self.round + 1);
    }
}
