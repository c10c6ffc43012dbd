//! Percentiles in human-readable units.

use std::time::Duration;

use serde_json::{Value, json};

/// Returns count, p50, p99 and maximum of some durations, in microseconds.
pub(crate) fn micros(mut all: Vec<Duration>) -> Value {
    all.sort_unstable();
    let at = |share: f64| {
        let place = ((all.len() as f64 - 1.0) * share).round() as usize;
        all.get(place).map_or(0, |duration| duration.as_micros() as u64)
    };
    json!({ "count": all.len(), "p50_us": at(0.5), "p99_us": at(0.99), "max_us": at(1.0) })
}

/// Returns [`micros`] of the requests that completed in `elapsed`, and their rate.
pub(crate) fn throughput(took: Vec<Duration>, elapsed: Duration) -> Value {
    let rate = per_second(took.len(), elapsed);
    let mut figures = micros(took);
    figures["per_second"] = json!(rate);
    figures
}

pub(crate) fn per_second(count: usize, elapsed: Duration) -> u64 {
    (count as f64 / elapsed.as_secs_f64()).round() as u64
}

/// Returns count, minimum, p50, p99 and maximum of some milliseconds.
pub(crate) fn millis(all: &[f64]) -> Value {
    let at = |share: f64| (at_share(all, share) * 100.0).round() / 100.0;
    json!({ "count": all.len(), "min_ms": at(0.0), "p50_ms": at(0.5), "p99_ms": at(0.99), "max_ms": at(1.0) })
}

/// Returns the value below which this share lies; 0 of nothing.
pub(crate) fn at_share(all: &[f64], share: f64) -> f64 {
    let mut all = all.to_vec();
    all.sort_unstable_by(f64::total_cmp);
    let place = ((all.len() as f64 - 1.0) * share).round() as usize;
    all.get(place).copied().unwrap_or(0.0)
}

/// Returns `figure / base` to two decimals, or `None` if either is missing.
pub(crate) fn ratio(figure: Option<f64>, base: Option<f64>) -> Option<f64> {
    Some((figure? / base? * 100.0).round() / 100.0)
}
