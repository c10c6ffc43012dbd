//! Detects growth during a soak, as a pure function of the samples.
//!
//! The first quarter is warm-up. The 10th, 50th and 90th percentiles of the second quarter are compared with those of
//! the last; unbounded growth raises all three. Growth is reported if the smallest rise exceeds the allowance, which is
//! the larger of a relative and an absolute amount.
//!
//! Noise and sawtooth patterns shorter than a quarter pass, because they raise at most one percentile. A leak fails if
//! it exceeds the allowance within half the run, so longer runs find smaller leaks.

use serde_json::{Value, json};

use crate::figures::percentile;

/// The minimum number of samples in a quarter for a verdict.
const SAMPLES_MIN: usize = 6;

/// The samples of one metric.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Series {
    pub(crate) name: String,
    pub(crate) allowed: Allowance,
    /// Seconds since the beginning, and the value.
    pub(crate) samples: Vec<(f64, f64)>,
}

/// How much a metric may grow from the second quarter to the last.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Allowance {
    /// A fraction of the second quarter's median.
    pub(crate) share: f64,
    /// In its own unit: caches that are still being filled, one segment of a log.
    pub(crate) floor: f64,
}

/// The result of checking one series.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Verdict {
    /// The medians of the second quarter and the last.
    pub(crate) medians: (f64, f64),
    /// The smallest rise among the compared percentiles.
    pub(crate) growth: f64,
    pub(crate) allowed: f64,
    pub(crate) per_hour: f64,
}

impl Verdict {
    pub(crate) fn grew(&self) -> bool {
        self.growth > self.allowed
    }

    pub(crate) fn line(&self) -> Value {
        let short = |value: f64| (value * 10.0).round() / 10.0;
        json!({
            "second_quarter": short(self.medians.0), "last_quarter": short(self.medians.1), "rose": short(self.growth),
            "allowed": short(self.allowed), "per_hour": short(self.per_hour),
        })
    }
}

/// Checks a series for growth. Returns `None` if there are too few samples.
pub(crate) fn judge(series: &Series, seconds: f64) -> Option<Verdict> {
    let quarter = |n: f64| -> Option<[f64; 3]> {
        let (from, to) = (seconds * (n - 1.0) / 4.0, seconds * n / 4.0);
        let values: Vec<f64> =
            series.samples.iter().filter(|(at, _)| *at >= from && *at <= to).map(|(_, value)| *value).collect();
        (values.len() >= SAMPLES_MIN).then(|| [0.1, 0.5, 0.9].map(|share| percentile(&values, share)))
    };
    let (second, last) = (quarter(2.0)?, quarter(4.0)?);
    let growth = second.iter().zip(last).map(|(before, after)| after - before).fold(f64::INFINITY, f64::min);
    let allowed = (second[1] * series.allowed.share).max(series.allowed.floor);
    Some(Verdict { medians: (second[1], last[1]), growth, allowed, per_hour: growth / (seconds / 2.0) * 3_600.0 })
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const HOUR: f64 = 3_600.0;
    const MEMORY: Allowance = Allowance { share: 0.05, floor: 8.0 };

    /// An hour with a sample every five seconds.
    fn hour(value: impl Fn(f64, &mut SmallRng) -> f64) -> Series {
        let mut random = SmallRng::seed_from_u64(7);
        let samples = (0..720).map(|n| f64::from(n) * 5.0).map(|at| (at, value(at, &mut random))).collect();
        Series { name: "rss_mb".into(), allowed: MEMORY, samples }
    }

    fn grew(series: &Series) -> bool {
        judge(series, HOUR).expect("there are enough samples").grew()
    }

    #[test]
    fn flat_noisy_series_passes() {
        assert!(!grew(&hour(|_, random| 150.0 + random.random_range(-40.0..40.0))));
        // Filled within the first quarter.
        assert!(!grew(&hour(|at, random| 50.0 + 100.0 * (at / 600.0).min(1.0) + random.random_range(-5.0..5.0))));
        // Occasional spikes.
        assert!(!grew(&hour(|_, random| if random.random_bool(0.05) { 900.0 } else { 150.0 })));
        assert!(!grew(&hour(|at, _| 150.0 - at / 60.0)));
    }

    #[test]
    fn rise_in_only_peaks_or_troughs_passes() {
        assert!(!grew(&hour(|at, random| if random.random_bool(0.02 + at / HOUR * 0.3) { 900.0 } else { 150.0 })));
        assert!(!grew(&hour(|at, _| if at % 60.0 < 30.0 { 100.0 + at / HOUR * 60.0 } else { 200.0 })));
    }

    #[test]
    fn a_slow_leak_fails_under_the_same_noise() {
        let leak = hour(|at, random| 150.0 + at / HOUR * 40.0 + random.random_range(-10.0..10.0));
        assert!(grew(&leak), "{:?}", judge(&leak, HOUR));
        // In steps.
        assert!(grew(&hour(|at, _| 150.0 + (at / 900.0).floor() * 15.0)));
    }

    #[test]
    fn sawtooth_fails_only_if_it_rises() {
        let sawtooth = |at: f64, period: f64| at % period / period * 64.0;
        for period in [60.0, 250.0, 420.0, 700.0] {
            assert!(!grew(&hour(|at, _| sawtooth(at, period))), "teeth of {period} s");
            assert!(grew(&hour(|at, _| sawtooth(at, period) + at / HOUR * 60.0)), "teeth of {period} s that rise");
        }
    }

    #[test]
    fn leak_within_the_allowance_passes() {
        let series = hour(|at, _| 150.0 + at / HOUR * 40.0);
        let verdict = judge(&series, 600.0).expect("there are enough samples");
        assert!(!verdict.grew());
        assert!((verdict.per_hour - 40.0).abs() < 1.0, "{verdict:?}");
    }

    #[test]
    fn too_few_samples_give_no_verdict() {
        let mut series = hour(|_, _| 1.0);
        series.samples.retain(|(at, _)| *at < HOUR * 0.75);
        assert_eq!(judge(&series, HOUR), None);
    }
}
