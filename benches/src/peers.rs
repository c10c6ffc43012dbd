//! Compares leases and keys in Leaseward, etcd and ZooKeeper (`docs/benchmarks.md` gives the method).
//!
//! One system runs at a time, as three nodes on loopback that sync their logs to the same disk. The code in `rows`
//! measures all of them. They take turns for several rounds, and a ratio compares figures of one round, so that a
//! machine whose speed drifts cannot fake a gain.

mod distance;
mod etcd;
mod kernel;
mod keys;
mod ours;
mod rows;
mod slow_disk;
mod system;
mod usage;
#[cfg(feature = "peers")]
mod zookeeper;

use std::time::Duration;

use serde_json::{Value, json};

use self::rows::{DISTANT_ROWS, KEY_ROWS, LEASE_ROWS, SCALE_ROWS, SLOW_ROWS, Workload, measure};
use crate::figures::{percentile, ratio};
use crate::floor;
use crate::holder::{Http, Library, Result};

const OURS: [&str; 3] = ["library", "http", "grpc"];
const PEERS: [&str; 2] = ["etcd", "zookeeper"];

/// The compared figures, by row and key.
const FIGURES: [(&str, &str); 20] = [
    ("acquire-rate", "per_second"),
    ("acquire-latency", "p50_us"),
    ("acquire-latency", "p99_us"),
    ("renewal-rate", "per_second"),
    ("leader-kill", "p50_ms"),
    ("leader-kill", "max_ms"),
    ("slow-acquire-rate", "per_second"),
    ("slow-acquire-latency", "p50_us"),
    ("slow-acquire-latency", "p99_us"),
    ("distant-acquire-rate", "per_second"),
    ("put-rate", "per_second"),
    ("get-rate", "per_second"),
    ("put-latency", "p50_us"),
    ("put-latency", "p99_us"),
    ("watch-delay", "p50_us"),
    ("watch-delay", "p99_us"),
    ("follower-watch-delay", "p50_us"),
    ("follower-watch-delay", "p99_us"),
    ("put-leader-kill", "p50_ms"),
    ("put-leader-kill", "max_ms"),
];

/// Measures every row.
pub(crate) async fn all() -> Value {
    compare(&[&OURS[..], &PEERS[..]].concat(), &[LEASE_ROWS, SLOW_ROWS, DISTANT_ROWS, KEY_ROWS, SCALE_ROWS].concat(), 7)
        .await
}

/// Measures only the key-value rows, with fewer leader kills.
pub(crate) async fn key_value() -> Value {
    compare(&["grpc", "etcd"], &[KEY_ROWS, SCALE_ROWS].concat(), 5).await
}

/// Measures those of the systems and rows that the environment selects.
async fn compare(systems: &[&'static str], rows: &[&'static str], trials: u32) -> Value {
    let (mut names, workload, rounds) = match settings(systems, rows, trials) {
        Ok(settings) => settings,
        Err(error) => return json!({ "failed": true, "error": error.to_string() }),
    };
    let floor = floor::fdatasync();
    let (mut results, mut failed) = (Vec::new(), false);
    for _ in 0..rounds {
        let mut systems = json!({});
        for name in &names {
            let mut figures = measure_system(name, &workload).await;
            // ZooKeeper sometimes stops responding under this load. That says nothing about Leaseward.
            if let Some(error) = figures.as_ref().err().filter(|_| PEERS.contains(name)) {
                eprintln!("{name}: {error}; measuring it again");
                figures = measure_system(name, &workload).await;
            }
            failed |= figures.is_err();
            systems[*name] = figures.unwrap_or_else(|error| json!({ "error": error.to_string() }));
        }
        results.push(systems);
        names.reverse();
    }

    let ratios: Vec<_> = results.iter().map(ratios).collect();
    let median = |values: &[f64]| json!(percentile(values, 0.5));
    json!({
        "failed": failed,
        "floor": floor,
        "warm_up_seconds": workload.warm_up.as_secs_f64(),
        "rounds": rounds,
        "ratio_to_faster_peer": combine(&ratios, &median),
        "ratio_range": combine(&ratios, &|values| json!([percentile(values, 0.0), percentile(values, 1.0)])),
        "systems": combine(&results, &median),
    })
}

async fn measure_system(name: &'static str, workload: &Workload) -> Result<Value> {
    match name {
        "library" => measure::<ours::Voters<Library>>(name, workload).await,
        "http" => measure::<ours::Voters<Http>>(name, workload).await,
        "grpc" => measure::<ours::Voters<etcd::Session>>(name, workload).await,
        "etcd" => measure::<etcd::Members>(name, workload).await,
        #[cfg(feature = "peers")]
        "zookeeper" => measure::<zookeeper::ZooKeeper>(name, workload).await,
        _ => Ok(json!({ "left_out": format!("{name} needs the Cargo feature `peers`") })),
    }
}

/// Merges the documents of all rounds. `numbers` combines the values of one figure, and any other value is the first.
fn combine(rounds: &[Value], numbers: &impl Fn(&[f64]) -> Value) -> Value {
    let values: Vec<f64> = rounds.iter().filter_map(Value::as_f64).collect();
    if !values.is_empty() {
        return numbers(&values);
    }
    if !rounds.iter().any(Value::is_object) {
        return rounds.iter().find(|value| !value.is_null()).cloned().unwrap_or_default();
    }
    let keys = rounds.iter().filter_map(Value::as_object).flat_map(serde_json::Map::keys);
    keys.map(|key| (key, combine(&Vec::from_iter(rounds.iter().map(|round| round[key].clone())), numbers))).collect()
}

/// Divides each of Leaseward's figures by that of the faster peer.
fn ratios(systems: &Value) -> Value {
    let mut ratios = json!({});
    for (row, key) in FIGURES {
        let figure = |system: &str| systems[system][row][key].as_f64();
        let faster = if key == "per_second" { f64::max } else { f64::min };
        let peer = PEERS.into_iter().filter_map(figure).reduce(faster);
        for system in OURS {
            if let Some(ratio) = ratio(figure(system), peer) {
                ratios[system][row][key] = json!(ratio);
            }
        }
    }
    ratios
}

fn settings(
    systems: &[&'static str],
    rows: &[&'static str],
    trials: u32,
) -> Result<(Vec<&'static str>, Workload, u32)> {
    let span = duration("LEASEWARD_FOR", Duration::from_secs(4))?;
    let trials = std::env::var("LEASEWARD_TRIALS").map_or(Some(trials), |text| text.parse().ok());
    let workload = Workload {
        rows: selection("LEASEWARD_ROWS", rows)?,
        span: Some(span).filter(|span| !span.is_zero()).ok_or("LEASEWARD_FOR must be longer than zero")?,
        warm_up: duration("LEASEWARD_WARM_UP", Duration::from_secs(15))?,
        trials: trials.filter(|trials| *trials > 0).ok_or("LEASEWARD_TRIALS must be a positive number")?,
    };
    let rounds = std::env::var("LEASEWARD_ROUNDS").map_or(Some(3), |text| text.parse().ok());
    let rounds = rounds.filter(|rounds| *rounds > 0).ok_or("LEASEWARD_ROUNDS must be a positive number")?;
    Ok((selection("LEASEWARD_SYSTEMS", systems)?, workload, rounds))
}

fn duration(variable: &str, default: Duration) -> Result<Duration> {
    let Ok(text) = std::env::var(variable) else { return Ok(default) };
    let parsed = text.parse::<leaseward_http::model::Duration>();
    Ok(parsed.map_err(|error| format!("{variable}: {error}"))?.into())
}

/// Reads a comma-separated subset of `choices`. The default is all of them.
fn selection(variable: &str, choices: &[&'static str]) -> Result<Vec<&'static str>> {
    let Ok(text) = std::env::var(variable) else { return Ok(choices.to_vec()) };
    if let Some(unknown) = text.split(',').find(|name| !choices.contains(name)) {
        return Err(format!("{variable}: unknown name `{unknown}`; choose from {}", choices.join(",")).into());
    }
    Ok(choices.iter().copied().filter(|choices| text.split(',').any(|name| name == *choices)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drift_between_rounds_does_not_change_a_ratio() {
        let round = |ours: u32, etcd: u32| json!({ "grpc": { "put-rate": { "per_second": ours } }, "etcd": { "put-rate": { "per_second": etcd } } });
        let results = [round(200, 100), round(660, 300), round(90, 50)].each_ref().map(ratios);
        let range = combine(&results, &|values| json!([0.0, 0.5, 1.0].map(|share| percentile(values, share))));
        assert_eq!(range, json!({ "grpc": { "put-rate": { "per_second": [1.8, 2.0, 2.2] } } }));
    }
}
