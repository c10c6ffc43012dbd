//! A timer whose attempts write timestamps, which must not overlap, and whose runs record their IDs, which must be
//! complete.
//!
//! On an overloaded machine, the timer can reach two documented limits: it catches up on only the latest runs, and
//! gives a run up after its last attempt. Such a run is excused if the timer's history reports it and the limit was
//! reached.

use std::collections::BTreeSet;
use std::fs;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use leaseward_http::model::{Time, TimerAttempt, TimerHistory};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::limits::{TIMER_CATCH_UP_MAX, TIMER_LOSSES_MAX};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::observer::Observer;
use crate::hosts::Hosts;
use crate::stamps::Stamps;
use crate::victim;

pub(super) const NAME: &str = "tick";

/// A timer that is due every second and catches up on missed runs.
pub(super) struct Ticker {
    pub(super) stamps: Stamps,
    completed: PathBuf,
    /// The due times of the excused runs, in seconds.
    excused: watch::Receiver<BTreeSet<u64>>,
}

impl Ticker {
    pub(super) fn define(hosts: &Hosts) -> Self {
        let (stamps, completed) = (Stamps::at(&hosts.dir().join("stamps-tick")), hosts.dir().join("ticks"));
        let script = "$0 stamp $1 --ignore-term --for 250 && echo $LEASEWARD_RUN_ID >>$2";
        let command = json!(["sh", "-c", script, victim(), stamps.path(), completed]);
        let spec = json!({ "every": "1s", "misfire": "run-all", "retries": TIMER_LOSSES_MAX, "command": command });
        hosts.must(&["api", "PUT", &format!("/v1/timers/{NAME}"), &spec.to_string()]);
        let (publish, excused) = watch::channel(BTreeSet::new());
        tokio::spawn(follow_history(Observer::open(hosts), publish));
        Self { stamps, completed, excused }
    }

    /// Waits until every run from the first to now has completed, and otherwise names the missing ones.
    pub(super) async fn lost_runs(&self) -> Option<String> {
        let (now, mut left, mut progressed) = (wall_millis() / 1_000, usize::MAX, Instant::now());
        loop {
            let mut lost = missing(&fs::read_to_string(&self.completed).unwrap_or_default(), now);
            lost.retain(|due| !self.excused.borrow().contains(due));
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

/// Collects the excused runs while the ticker exists. The history reaches back at least 12 s.
async fn follow_history(observer: Observer, all: watch::Sender<BTreeSet<u64>>) {
    while !all.is_closed() {
        for (_, page) in observer.pages(&format!("/v1/timers/{NAME}/history")).await {
            let entries = serde_json::from_str::<TimerHistory>(&page).map(|history| history.items).unwrap_or_default();
            let runs = entries.iter().filter_map(|entry| excused(entry, wall_millis() / 1_000)).flatten();
            all.send_modify(|all| all.extend(runs));
        }
        sleep(Duration::from_secs(2)).await;
    }
}

/// Returns the due times of the runs that a history entry drops rightly. All times are in seconds.
fn excused(entry: &TimerAttempt, now: u64) -> Option<RangeInclusive<u64>> {
    let second = |time: Time| time.unix_millis() as u64 / 1_000;
    let first = second(entry.due?);
    match entry.skipped_until.map(second) {
        Some(last) => (last + TIMER_CATCH_UP_MAX as u64 <= now).then_some(first..=last),
        None => (entry.result != "succeeded" && !entry.retried && entry.attempt? >= TIMER_LOSSES_MAX)
            .then_some(first..=first),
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
    use super::{Time, TimerAttempt, excused};

    #[test]
    fn only_runs_beyond_a_documented_limit_are_excused() {
        let mut entry = TimerAttempt::default();
        (entry.due, entry.attempt) = (Some(Time::from_unix_millis(1_000)), Some(9));
        assert_eq!(excused(&entry, 500), None);
        entry.attempt = Some(10);
        assert_eq!(excused(&entry, 500), Some(1..=1));
        entry.skipped_until = Some(Time::from_unix_millis(12_000));
        assert_eq!((excused(&entry, 111), excused(&entry, 112)), (None, Some(1..=12)));
    }

    #[test]
    fn gaps_and_a_stopped_timer_count_as_lost_runs() {
        assert_eq!(super::missing("tick@1970-01-01T00:00:01Z\ntick@1970-01-01T00:00:03Z\n", 4), [2, 4]);
        assert_eq!(super::missing("", 4), [4]);
    }
}
