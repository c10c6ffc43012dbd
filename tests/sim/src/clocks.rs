//! The clocks of a simulated host, as functions of true time.
//!
//! Readings are exact, independent of the host's timers. The raw and disciplined clocks have their own rates. During
//! suspend both stop while the boot clock runs on. In a paused virtual machine all clocks stop.

use std::time::Duration;

use leaseward_raft::runtime::clock::ClockKind;

/// True time since the world began, in nanoseconds.
pub type WorldTime = u64;

/// One millisecond of true time.
pub const MS: WorldTime = 1_000_000;

/// One second of true time.
pub const SECOND: WorldTime = 1_000 * MS;

/// A clock.
#[derive(Debug, Clone, Copy)]
struct Clock {
    reading: i128,
    since: WorldTime,
    /// How much faster than true time, in parts per million.
    ppm: i64,
    stopped: bool,
}

impl Clock {
    const fn new(reading: i128) -> Self {
        Self { reading, since: 0, ppm: 0, stopped: false }
    }

    fn at(&self, now: WorldTime) -> i128 {
        if self.stopped {
            return self.reading;
        }
        let passed = i128::from(now.saturating_sub(self.since));
        self.reading + passed + passed * i128::from(self.ppm) / 1_000_000
    }

    fn change(&mut self, now: WorldTime, change: impl FnOnce(&mut Self)) {
        self.reading = self.at(now);
        self.since = now;
        change(self);
    }
}

/// The four clocks of a host.
#[derive(Debug, Clone, Copy)]
pub struct Clocks {
    raw: Clock,
    monotonic: Clock,
    boot: Clock,
    wall: Clock,
}

impl Clocks {
    /// Returns clocks that begin somewhere; wall clocks of different hosts are a little apart.
    #[must_use]
    pub fn new(offset: WorldTime) -> Self {
        let begin = i128::from(offset);
        Self {
            raw: Clock::new(begin),
            monotonic: Clock::new(begin),
            boot: Clock::new(begin),
            wall: Clock::new(1_790_000_000 * i128::from(SECOND) + begin / 1_000),
        }
    }

    /// Reads one.
    #[must_use]
    pub fn read(&self, kind: ClockKind, now: WorldTime) -> Duration {
        let clock = match kind {
            ClockKind::Raw => &self.raw,
            ClockKind::Monotonic => &self.monotonic,
            ClockKind::Boot => &self.boot,
            ClockKind::Wall => &self.wall,
        };
        let nanos = u128::try_from(clock.at(now)).unwrap_or(0);
        Duration::new((nanos / 1_000_000_000) as u64, (nanos % 1_000_000_000) as u32)
    }

    /// From now on the raw clock and the others run so much faster than true time, in parts per million.
    pub fn set_rates(&mut self, now: WorldTime, raw: i64, others: i64) {
        self.raw.change(now, |clock| clock.ppm = raw);
        for clock in [&mut self.monotonic, &mut self.boot, &mut self.wall] {
            clock.change(now, |clock| clock.ppm = others);
        }
    }

    /// Suspends or resumes the machine.
    pub fn suspend(&mut self, now: WorldTime, asleep: bool) {
        for clock in [&mut self.raw, &mut self.monotonic] {
            clock.change(now, |clock| clock.stopped = asleep);
        }
    }

    /// Pauses or resumes the virtual machine. None of its clocks notices.
    pub fn pause(&mut self, now: WorldTime, paused: bool) {
        for clock in [&mut self.raw, &mut self.monotonic, &mut self.boot, &mut self.wall] {
            clock.change(now, |clock| clock.stopped = paused);
        }
    }

    /// Steps the wall clock.
    pub fn step_wall(&mut self, now: WorldTime, offset: i64) {
        self.wall.change(now, |clock| clock.reading += i128::from(offset));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how far each clock went in ten seconds, after `change` at their beginning: raw, monotonic, boot, wall.
    fn ten_seconds(change: impl FnOnce(&mut Clocks)) -> [u64; 4] {
        let mut clocks = Clocks::new(5 * SECOND);
        let read = |clocks: &Clocks, at| {
            [ClockKind::Raw, ClockKind::Monotonic, ClockKind::Boot, ClockKind::Wall]
                .map(|kind| clocks.read(kind, at).as_millis() as u64)
        };
        let before = read(&clocks, SECOND);
        change(&mut clocks);
        let after = read(&clocks, 11 * SECOND);
        [0, 1, 2, 3].map(|kind| after[kind] - before[kind])
    }

    #[test]
    fn pause_stops_all_clocks_and_suspend_stops_two() {
        assert_eq!(ten_seconds(|_| {}), [10_000; 4]);
        assert_eq!(ten_seconds(|clocks| clocks.pause(SECOND, true)), [0; 4]);
        let for_a_while = |clocks: &mut Clocks| {
            clocks.pause(SECOND, true);
            clocks.pause(4 * SECOND, false);
        };
        assert_eq!(ten_seconds(for_a_while), [7_000; 4], "no clock knows of it afterwards");
        assert_eq!(ten_seconds(|clocks| clocks.suspend(SECOND, true)), [0, 0, 10_000, 10_000]);
        let five_percent = |clocks: &mut Clocks| clocks.set_rates(SECOND, 50_000, -50_000);
        assert_eq!(ten_seconds(five_percent), [10_500, 9_500, 9_500, 9_500]);
    }
}
