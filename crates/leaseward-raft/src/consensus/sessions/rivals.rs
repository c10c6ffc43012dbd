//! Notices that a machine still renews its session after another agent has claimed its name. That agent then runs on
//! another host, and its boot ID proves nothing about the machine.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_state::{MachineName, Revision};

use crate::runtime::clock::Reading;

/// Two renewals count if they are the TTL divided by this apart. Those of a machine that has since rebooted may have
/// been delayed on their way, but they arrive together.
const SPACING_DIVISOR: u32 = 8;

#[derive(Default)]
pub(super) struct Rivals {
    /// The newest unconfirmed claim to each name, and the first renewal after it. `None` once the claim is due.
    renewed: BTreeMap<MachineName, (Revision, Option<Reading>)>,
    /// The claims whose confirmation is to be proposed.
    pub(super) due: Vec<(MachineName, Revision)>,
}

impl Rivals {
    /// Records a machine's renewal. `claim` is the newest unconfirmed claim that was applied before it.
    pub(super) fn observe(&mut self, machine: &MachineName, claim: Option<Revision>, now: Reading, ttl: Duration) {
        let Some(claim) = claim else {
            self.renewed.remove(machine);
            return;
        };
        match self.renewed.get_mut(machine).filter(|(tracked, _)| *tracked == claim) {
            None => _ = self.renewed.insert(machine.clone(), (claim, Some(now))),
            Some((_, first)) => {
                if first.take_if(|first| now.since(*first) >= ttl / SPACING_DIVISOR).is_some() {
                    self.due.push((machine.clone(), claim));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_is_confirmed_once_and_only_by_renewals_that_are_apart() {
        let (mut rivals, machine) = (Rivals::default(), MachineName::new("m1").unwrap());
        let mut confirmed = |claim, ms| {
            let now = Reading::default().after(Duration::from_millis(ms));
            rivals.observe(&machine, Some(Revision(claim)), now, Duration::from_secs(3));
            rivals.due.pop().map(|(_, claim)| claim.0)
        };
        assert_eq!([confirmed(7, 0), confirmed(7, 5)], [None, None]);
        assert_eq!([confirmed(7, 750), confirmed(7, 1_500)], [Some(7), None]);
        assert_eq!([confirmed(9, 2_250), confirmed(9, 3_000)], [None, Some(9)]);
    }
}
