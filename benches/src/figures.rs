//! Percentiles in human-readable units.

use std::time::Duration;

use serde_json::{Value, json};

/// Returns count, p50, p99 and maximum of some durations, in microseconds.
pub(crate) fn micros(mut samples: Vec<Duration>) -> Value {
    samples.sort_unstable();
    let value_at = |fraction: f64| {
        let index = ((samples.len() as f64 - 1.0) * fraction).round() as usize;
        samples.get(index).map_or(0, |duration| duration.as_micros() as u64)
    };
    json!({ "count": samples.len(), "p50_us": value_at(0.5), "p99_us": value_at(0.99), "max_us": value_at(1.0) })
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
pub(crate) fn millis(samples: &[f64]) -> Value {
    let value_at = |fraction: f64| (percentile(samples, fraction) * 100.0).round() / 100.0;
    json!({ "count": samples.len(), "min_ms": value_at(0.0), "p50_ms": value_at(0.5), "p99_ms": value_at(0.99), "max_ms": value_at(1.0) })
}

/// Returns the value below which `fraction` of the samples lie, or 0 if there are none.
pub(crate) fn percentile(samples: &[f64], fraction: f64) -> f64 {
    let mut samples = samples.to_vec();
    samples.sort_unstable_by(f64::total_cmp);
    let index = ((samples.len() as f64 - 1.0) * fraction).round() as usize;
    samples.get(index).copied().unwrap_or(0.0)
}

/// Returns `figure / base` to two decimals, or `None` if either is missing.
pub(crate) fn ratio(figure: Option<f64>, base: Option<f64>) -> Option<f64> {
    Some((figure? / base? * 100.0).round() / 100.0)
}
