//! Measures for how long the leader has had no quorum, so that key leases do not count that time (rule R6).
//!
//! A leader without a quorum refuses every renewal, but keeps its term. A server or a program of the library has
//! stopped by its own deadline then, so its session should end. An etcd client relies on its lease outlasting the
//! outage instead.
//!
//! Invariant: the extensions of one outage add up to its length, plus at most [`STEP`].

use std::time::Duration;

use crate::runtime::clock::Reading;

/// While there are key leases, the leader has a quorum confirm it this often.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// The silence that counts as an outage. A client that renews the shortest lease in time has twice as long left.
const SILENT_AFTER: Duration = Duration::from_millis(650);

/// Deadlines move this far ahead of the outage, because moving them visits every key lease.
const STEP: Duration = Duration::from_millis(500);

/// What one leadership knows of its quorum.
#[derive(Default)]
pub(super) struct Outage {
    confirmed: Option<Reading>,
    /// The deadlines already allow for an outage until then.
    covered: Option<Reading>,
    /// When the last probe began. It may still run.
    probed: Option<Reading>,
    is_probing: bool,
}

impl Outage {
    /// Records that a renewal could have been acknowledged, or that no earlier time needs to be made up for.
    pub(super) fn confirm(&mut self, now: Reading) {
        self.confirmed = Some(now);
    }

    /// Returns whether to start a confirmation round. Report its end to [`Outage::probe_ended`].
    pub(super) fn starts_probe(&mut self, now: Reading) -> bool {
        let is_old = |at: Option<Reading>| at.is_none_or(|at| now.since(at) >= PROBE_INTERVAL);
        let starts = !self.is_probing && is_old(self.confirmed) && is_old(self.probed);
        if starts {
            (self.is_probing, self.probed) = (true, Some(now));
        }
        starts
    }

    pub(super) fn probe_ended(&mut self, confirmed: Option<Reading>) {
        (self.is_probing, self.confirmed) = (false, confirmed.or(self.confirmed));
    }

    /// Returns by how much the deadlines of key leases must move now.
    pub(super) fn extension(&mut self, now: Reading) -> Option<Duration> {
        let confirmed = *self.confirmed.get_or_insert(now);
        let from = self.covered.map_or(confirmed, |covered| covered.max(confirmed));
        if now.since(confirmed) < SILENT_AFTER || !now.until(from).is_zero() {
            return None;
        }
        Some(self.covered.insert(now.after(STEP)).since(from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Reading {
        Reading::default().after(Duration::from_millis(ms))
    }

    #[test]
    fn extensions_add_up_to_the_outage() {
        let mut outage = Outage::default();
        outage.confirm(at(1_000));
        let total: Duration = (1_000..=11_000).step_by(25).filter_map(|ms| outage.extension(at(ms))).sum();
        assert!((10_000..=10_500).contains(&total.as_millis()), "{total:?}");

        for ms in (11_025..20_000).step_by(25) {
            if outage.starts_probe(at(ms)) {
                outage.probe_ended(Some(at(ms)));
            }
            assert_eq!(outage.extension(at(ms)), None);
        }
    }
}
