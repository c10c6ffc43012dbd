//! A timer whose attempts write timestamps, which must not overlap, and whose runs record their IDs, which must be
//! complete.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use leaseward_http::model::Time;
use leaseward_raft::runtime::clock::wall_millis;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::hosts::Hosts;
use crate::stamps::Stamps;
use crate::victim;

pub(super) const NAME: &str = "tick";

/// A timer that is due every second and catches up on missed runs.
pub(super) struct Ticker {
    pub(super) stamps: Stamps,
    completed: PathBuf,
}

impl Ticker {
    pub(super) fn define(hosts: &Hosts) -> Self {
        let (stamps, completed) = (Stamps::at(&hosts.dir().join("stamps-tick")), hosts.dir().join("ticks"));
        let script = "$0 stamp $1 --ignore-term --for 250 && echo $LEASEWARD_RUN_ID >>$2";
        let command = json!(["sh", "-c", script, victim(), stamps.path(), completed]);
        let spec = json!({ "every": "1s", "misfire": "run-all", "retries": 10, "command": command });
        hosts.must(&["api", "PUT", &format!("/v1/timers/{NAME}"), &spec.to_string()]);
        Self { stamps, completed }
    }

    /// Waits until every run from the first to now has completed, and otherwise names the missing ones.
    pub(super) async fn lost_runs(&self) -> Option<String> {
        let (now, mut left, mut progressed) = (wall_millis() / 1_000, usize::MAX, Instant::now());
        loop {
            let lost = missing(&fs::read_to_string(&self.completed).unwrap_or_default(), now);
            let first = Time::from_unix_millis(lost.first()? * 1_000);
            if lost.len() < left {
                (left, progressed) = (lost.len(), Instant::now());
            } else if progressed.elapsed() > super::HEALED_WITHIN {
                return Some(format!("timer {NAME} lost {} runs, the first due at {first}", lost.len()));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Returns the seconds up to `last` that the run IDs lack.
fn missing(ids: &str, last: u64) -> Vec<u64> {
    let due = |id: &str| serde_json::from_value::<Time>(id.split_once('@')?.1.into()).ok();
    let seconds: BTreeSet<_> = ids.lines().filter_map(due).map(|due| due.unix_millis() as u64 / 1_000).collect();
    (seconds.first().copied().unwrap_or(last)..=last).filter(|second| !seconds.contains(second)).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn gaps_and_a_stopped_timer_count_as_lost_runs() {
        assert_eq!(super::missing("tick@1970-01-01T00:00:01Z\ntick@1970-01-01T00:00:03Z\n", 4), [2, 4]);
        assert_eq!(super::missing("", 4), [4]);
    }
}
