//! Compares leases in Leaseward, etcd and ZooKeeper (`docs/benchmarks.md` gives the method).
//!
//! One system runs at a time, as three nodes on loopback that sync their logs to the same disk. The code in `rows`
//! measures all of them.

mod etcd;
mod grpc;
mod ours;
mod processes;
mod rows;
mod system;
mod zookeeper;

use std::time::Duration;

use serde_json::{Value, json};

use self::rows::{ROWS, Workload, measure};
use crate::figures::ratio;
use crate::floor;
use crate::holder::{Http, Library, Result};

const OURS: [&str; 2] = ["library", "http"];
const PEERS: [&str; 2] = ["etcd", "zookeeper"];

/// The compared figures, by row and key.
const FIGURES: [(&str, &str); 6] = [
    ("acquire-rate", "per_second"),
    ("acquire-latency", "p50_us"),
    ("acquire-latency", "p99_us"),
    ("renewal-rate", "per_second"),
    ("leader-kill", "p50_ms"),
    ("leader-kill", "max_ms"),
];

/// Measures the systems and rows that the environment selects.
pub(crate) async fn compare() -> Value {
    let (names, workload) = match settings() {
        Ok(settings) => settings,
        Err(error) => return json!({ "failed": true, "error": error.to_string() }),
    };
    let floor = floor::fdatasync();
    let (mut systems, mut failed) = (json!({}), false);
    for name in names {
        let figures = match name {
            "library" => measure::<ours::Voters<Library>>(name, &workload).await,
            "http" => measure::<ours::Voters<Http>>(name, &workload).await,
            "etcd" => measure::<etcd::Etcd>(name, &workload).await,
            _ => measure::<zookeeper::ZooKeeper>(name, &workload).await,
        };
        failed |= figures.is_err();
        systems[name] = figures.unwrap_or_else(|error| json!({ "error": error.to_string() }));
    }
    json!({
        "failed": failed,
        "floor": floor,
        "warm_up_seconds": workload.warm_up.as_secs_f64(),
        "ratio_to_faster_peer": ratios(&systems),
        "systems": systems,
    })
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

fn settings() -> Result<(Vec<&'static str>, Workload)> {
    let span = duration("LEASEWARD_FOR", Duration::from_secs(4))?;
    let trials = std::env::var("LEASEWARD_TRIALS").map_or(Some(7), |text| text.parse().ok());
    let workload = Workload {
        rows: selection("LEASEWARD_ROWS", &ROWS)?,
        span: Some(span).filter(|span| !span.is_zero()).ok_or("LEASEWARD_FOR must be longer than zero")?,
        warm_up: duration("LEASEWARD_WARM_UP", Duration::from_secs(15))?,
        trials: trials.filter(|trials| *trials > 0).ok_or("LEASEWARD_TRIALS must be a positive number")?,
    };
    Ok((selection("LEASEWARD_SYSTEMS", &[OURS, PEERS].concat())?, workload))
}

fn duration(variable: &str, default: Duration) -> Result<Duration> {
    let Ok(text) = std::env::var(variable) else { return Ok(default) };
    let parsed = text.parse::<leaseward_http::model::Duration>();
    Ok(parsed.map_err(|error| format!("{variable}: {error}"))?.into())
}

/// Reads a comma-separated subset of `known`. The default is all of them.
fn selection(variable: &str, known: &[&'static str]) -> Result<Vec<&'static str>> {
    let Ok(text) = std::env::var(variable) else { return Ok(known.to_vec()) };
    if let Some(unknown) = text.split(',').find(|name| !known.contains(name)) {
        return Err(format!("{variable}: unknown name `{unknown}`; choose from {}", known.join(",")).into());
    }
    Ok(known.iter().copied().filter(|known| text.split(',').any(|name| name == *known)).collect())
}
