//! The lease holder's clock. It must never run slow, so it takes the fastest of three kernel clocks (rule R1 in
//! `docs/explanation/leases.md`).
//!
//! Invariant: elapsed time includes suspend (boot clock), is not slowed by slewing (raw clock), and includes forward
//! steps (wall clock). The leader needs the opposite: a clock that never runs fast.
//!
//! A forward step is either a correction, or the only sign that a virtual machine was paused. So the keepalive defers
//! it for a short time, in which a renewal tells the two apart. Without a running keepalive, the step counts.
//!
//! Pausing a virtual machine stops all three clocks. Only fencing tokens protect against that.

use std::time::Duration;

use leaseward_raft_proto::rules::{Rule, broken};
use leaseward_raft_proto::runtime::clock::{ClockKind, read};

use crate::limits::{CLOCK_STEP_CHECK, CLOCK_STEP_CONFIRM, CLOCK_STEP_MIN};

/// A reading of the raw monotonic, boot and wall clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Moment {
    raw: Duration,
    boot: Duration,
    wall: Duration,
}

impl Moment {
    /// Reads the three clocks. Takes about 100 ns.
    #[must_use]
    pub fn now() -> Self {
        Self { raw: read(ClockKind::Raw), boot: read(ClockKind::Boot), wall: read(ClockKind::Wall) }
    }

    /// Returns the longest time that any of the clocks measured from `self` to `later`. Saturates at zero.
    #[must_use]
    pub fn until(&self, later: &Self) -> Duration {
        let wall = if broken(Rule::R1Clock) { Duration::ZERO } else { later.wall.saturating_sub(self.wall) };
        self.steady_until(later).max(wall)
    }

    /// As [`Moment::until`], by the clocks that cannot be set.
    fn steady_until(&self, later: &Self) -> Duration {
        let raw = later.raw.saturating_sub(self.raw);
        if broken(Rule::R1Clock) { raw } else { raw.max(later.boot.saturating_sub(self.boot)) }
    }

    /// Returns how much the wall clock gained on the other clocks from `self` to `later`.
    pub(super) fn wall_gain(&self, later: &Self) -> Duration {
        self.until(later).saturating_sub(self.steady_until(later))
    }

    /// Returns the reading after `elapsed` and a forward `step` of the wall clock.
    #[cfg(test)]
    pub(super) fn after(&self, elapsed: Duration, step: Duration) -> Self {
        Self { raw: self.raw + elapsed, boot: self.boot + elapsed, wall: self.wall + elapsed + step }
    }

    /// Returns the longest time that any of the clocks has measured since this reading.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.until(&Self::now())
    }
}

/// The period during which a holder may consider its session valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    sent: Moment,
    span: Duration,
    /// Until this reading of the boot clock, the wall clock does not count.
    defers_until: Duration,
}

impl Validity {
    /// Returns the validity given by an acknowledged renewal that was *sent* at `sent`. It ends at
    /// `sent + ttl·(1-r)/(1+r)`, where `r` is 0.1%, the most by which two clocks' rates differ (rule R1).
    #[must_use]
    pub fn from_send(sent: Moment, ttl: Duration) -> Self {
        let r = if broken(Rule::R1Margin) { 0.0 } else { crate::limits::CLOCK_RATE_ERROR };
        Self { sent, span: ttl.mul_f64((1.0 - r) / (1.0 + r)), defers_until: Duration::ZERO }
    }

    /// Returns the TTL, less the margin for the clocks' rates.
    pub(crate) fn ttl(&self) -> Duration {
        self.span
    }

    /// Changes the TTL. A renewal that was sent under it must follow.
    pub(super) fn set_ttl(&mut self, ttl: Duration) {
        self.span = Self::from_send(self.sent, ttl).span;
    }

    /// Counts from a later renewal. One that was sent before a step neither confirms the session nor defers the step.
    pub(super) fn renew(&mut self, sent: Moment) {
        self.sent = sent;
    }

    /// Returns whether the wall clock has stepped forward since the renewal.
    pub(super) fn has_stepped(&self, now: &Moment) -> bool {
        self.sent.wall_gain(now) > CLOCK_STEP_MIN
    }

    /// As [`Validity::has_stepped`]. If it has not, defers a step that comes before the next check.
    pub(super) fn check_step(&mut self, now: &Moment) -> bool {
        let has_stepped = self.has_stepped(now);
        if !has_stepped {
            let (min, max) = CLOCK_STEP_CONFIRM;
            self.defers_until = self.defers_until.max(now.boot + CLOCK_STEP_CHECK + (self.span / 3).clamp(min, max));
        }
        has_stepped
    }

    /// Returns the time left if a deferred step counts too. New work starts only within it.
    pub(crate) fn confirmed(&self) -> Duration {
        self.confirmed_at(&Moment::now())
    }

    pub(super) fn confirmed_at(&self, now: &Moment) -> Duration {
        self.span.saturating_sub(self.sent.until(now))
    }

    /// Returns the time left at `now`, or zero after expiry.
    #[must_use]
    pub fn remaining_at(&self, now: &Moment) -> Duration {
        let passed = if now.boot < self.defers_until { self.sent.steady_until(now) } else { self.sent.until(now) };
        self.span.saturating_sub(passed)
    }

    /// Returns the time left, or zero after expiry.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.remaining_at(&Moment::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn moment(raw: u64, boot: u64, wall: u64) -> Moment {
        Moment { raw: Duration::from_millis(raw), boot: Duration::from_millis(boot), wall: Duration::from_millis(wall) }
    }

    #[test]
    fn validity_counts_from_the_sending_and_by_the_fastest_clock() {
        let validity = Validity::from_send(moment(0, 0, 0), Duration::from_millis(1_000));
        let left = |raw, boot, wall| validity.remaining_at(&moment(raw, boot, wall)).as_millis();
        assert_eq!(left(500, 500, 500), 498, "0.2% is the margin for clock rates");
        assert_eq!(left(100, 900, 100), 98, "only the boot clock counts a suspend");
        assert_eq!(left(100, 100, 900), 98, "a forward step of the wall clock counts");
        assert_eq!(left(500, 500, 0), 498, "a backward step of the wall clock is ignored");
        assert_eq!(left(2_000, 0, 0), 0);
    }

    #[test]
    fn a_forward_step_counts_unless_a_later_renewal_confirms_the_session_in_time() {
        const HOUR: u64 = 3_600_000;
        let stepped = |at| moment(at, at, at + 2 * HOUR);
        for (ttl, bound) in [(3, 1_250), (9, 3_250), (600, 5_250)] {
            let mut validity = Validity::from_send(moment(0, 0, HOUR), Duration::from_secs(ttl));
            assert!(!validity.check_step(&moment(0, 0, 0)), "a backward step needs no renewal");
            assert!(validity.remaining_at(&moment(1, HOUR, 2 * HOUR)).is_zero(), "a suspend is never deferred");
            validity.renew(moment(100, 100, HOUR + 100));
            assert!(validity.check_step(&stepped(500)), "that renewal was sent before the step");
            assert!(validity.remaining_at(&stepped(bound - 10)) > Duration::from_secs(ttl) / 2);
            assert!(validity.remaining_at(&stepped(bound)).is_zero());
            validity.renew(stepped(500));
            assert!(validity.remaining_at(&stepped(bound)) > Duration::from_secs(ttl) / 2);
        }
    }

    /// Breaks the rule: a holder that counted from the response would rely on a lease that another client holds.
    #[test]
    fn counting_from_the_response_would_allow_two_holders() {
        let ttl = Duration::from_millis(1_000);
        // Sent at 0, received by the leader at 10, answered at 900. The leader may grant the lease again at 1010.
        let (sent, responded) = (moment(0, 0, 0), moment(900, 900, 900));
        let regranted = moment(1_010, 1_010, 1_010);
        assert!(Validity::from_send(sent, ttl).remaining_at(&regranted).is_zero());
        let mutant = Validity::from_send(responded, ttl);
        assert!(!mutant.remaining_at(&regranted).is_zero(), "the mutant's validity is 888 ms too long");
    }

    /// Breaks the rule by omitting the rate margin: the holder's clock is slow by r, and the leader's is fast by r.
    #[test]
    fn without_the_margin_a_slow_clock_overruns_the_lease() {
        let ttl = Duration::from_secs(1_000);
        let regranted_after = ttl.mul_f64(1.0 / (1.0 + crate::limits::CLOCK_RATE_ERROR));
        let on_holders_clock = regranted_after.mul_f64(1.0 - crate::limits::CLOCK_RATE_ERROR);
        let then = Moment { raw: on_holders_clock, boot: on_holders_clock, wall: on_holders_clock };
        let with_margin = Validity::from_send(moment(0, 0, 0), ttl);
        assert!(with_margin.remaining_at(&then) <= Duration::from_micros(1));
        let mutant = Validity { span: ttl, ..with_margin };
        assert!(mutant.remaining_at(&then) > Duration::from_secs(1));
    }
}
