//! Human-readable results and totals. Each failure ends with the command that replays it.

use std::collections::BTreeMap;
use std::process::Output;

use leaseward_test_support::tolerated::Kind;
use serde_json::{Value, json};

use crate::chaos::FAULTS;

/// The number of output lines that are shown for a failed run.
const LINES_SHOWN: usize = 12;

/// Returns the command that replays a seed.
#[must_use]
pub fn replay(seed: u64, scenario: &str, broken: Option<&str>) -> String {
    let broken = broken.map(|rule| format!(" --break {rule}")).unwrap_or_default();
    format!("cargo xtask sim --seed {seed} --scenario {scenario}{broken} --trace")
}

/// Describes a failed run, however it ended: the end of its output, and last its seed with the command that replays it.
#[must_use]
pub fn describe_failure(seed: u64, scenario: &str, broken: Option<&str>, output: &Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr);
    let lines: Vec<&str> = stderr.lines().filter(|line| !line.starts_with("replay it: ")).collect();
    let newest = lines[lines.len().saturating_sub(LINES_SHOWN)..].join("\n");
    format!("{newest}\nseed {seed} of {scenario}, {}: {}", output.status, replay(seed, scenario, broken))
}

/// Totals over runs.
#[derive(Debug, Clone, Default)]
pub struct Totals {
    /// Runs.
    pub runs: u64,
    /// Simulated milliseconds, summed over all hosts.
    pub steps: u64,
    /// Simulated seconds.
    pub simulated_s: f64,
    /// CPU seconds.
    pub cpu_s: f64,
    counts: BTreeMap<String, u64>,
}

impl Totals {
    /// Adds a run, from its last line of output. A run without output counts too.
    pub fn add(&mut self, output: &Output) {
        let text = String::from_utf8_lossy(&output.stdout);
        let figures: Value = serde_json::from_str(text.lines().last().unwrap_or_default()).unwrap_or_default();
        self.runs += 1;
        self.steps += figures["steps"].as_u64().unwrap_or_default();
        self.simulated_s += figures["simulated_s"].as_f64().unwrap_or_default();
        self.cpu_s += figures["cpu_s"].as_f64().unwrap_or_default();
        for (counter, count) in figures["counts"].as_object().into_iter().flatten() {
            *self.counts.entry(counter.clone()).or_default() += count.as_u64().unwrap_or_default();
        }
    }

    /// Returns how often something was counted, such as a kind of fault.
    #[must_use]
    pub fn counted(&self, counter: &str) -> u64 {
        self.counts.get(counter).copied().unwrap_or_default()
    }

    /// Returns them as JSON, for runs that took so many seconds together.
    #[must_use]
    pub fn figures(&self, took_s: f64) -> Value {
        let per = |divisor: f64| if divisor > 0.0 { self.simulated_s / divisor } else { 0.0 };
        let tolerated = Kind::ALL.map(Kind::name);
        json!({
            "runs": self.runs,
            "steps": self.steps,
            "simulated_hours": self.simulated_s / 3_600.0,
            "simulated_hours_per_minute": per(took_s * 60.0),
            "simulated_s_per_cpu_s": per(self.cpu_s),
            "took_s": took_s,
            "faults": FAULTS.iter().chain(&tolerated).map(|kind| self.counted(kind)).sum::<u64>(),
        })
    }
}
