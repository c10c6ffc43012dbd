//! Counts what the event history and the timers' histories record.
//!
//! Invariants: an event is counted at most once, and none from before [`Counters::start_at`]. An object's series exist
//! from its definition to its removal.

use std::collections::{BTreeMap, BTreeSet};

use leaseward_state::lease::GrantEnd;
use leaseward_state::service::ServiceChange;
use leaseward_state::timer::HistoryEntry;
use leaseward_state::{Event, Revision, ServiceName, State, TimerName};
use prometheus::core::Collector;
use prometheus::{IntCounter, IntCounterVec};
use tokio::time::Instant;

use super::page::{counter, options};
use super::servers::Servers;
use crate::timer::view::result_name;

const RESULTS: [&str; 6] = ["succeeded", "failed", "timed-out", "stopped", "interrupted", "lost"];

/// How far the history of one timer has been counted.
struct TimerCursor {
    /// The revision that created the timer, which tells it from an earlier timer with the same name.
    created: Revision,
    counted_entries: u64,
}

/// Creates a series at zero, so that a scraper sees its first increment as an increase.
fn init_series(counter: &IntCounterVec, labels: &[&str]) {
    counter.with_label_values(labels);
}

pub(super) struct Counters {
    /// The last revision that was counted. `None` until the node has caught up.
    counted: Option<Revision>,
    /// The last term in which this node knew a leader.
    term: Option<u64>,
    servers: Servers,
    services: BTreeSet<ServiceName>,
    timers: BTreeMap<TimerName, TimerCursor>,
    leader_changes: IntCounter,
    gaps: IntCounter,
    expired: IntCounterVec,
    kills: IntCounterVec,
    activations: IntCounterVec,
    attempts: IntCounterVec,
}

impl Counters {
    pub(super) fn new() -> Self {
        let plain = |name, help| IntCounter::with_opts(options(name, help)).expect("the name is valid");
        let zeroed = |name, help, label, values: &[&str]| {
            let counter: IntCounterVec = counter(name, help, &[label]);
            values.iter().for_each(|value| init_series(&counter, &[*value]));
            counter
        };
        Self {
            counted: None,
            term: None,
            servers: Servers::new(),
            services: BTreeSet::new(),
            timers: BTreeMap::new(),
            leader_changes: plain("raft_leader_changes_total", "Times that this node saw a leader in a new term"),
            gaps: plain("event_gaps_total", "Times that events left the history before this node counted them"),
            expired: zeroed(
                "lease_expired_total",
                "Leases that ended because their session was not renewed",
                "kind",
                &["client", "server", "service", "timer"],
            ),
            kills: zeroed(
                "shim_kills_total",
                "Server instances that lost their session, which the shim kills unless they are already dead",
                "reason",
                &["lease_expired", "session_ended"],
            ),
            activations: counter("service_activations_total", "Successful activations of the service", &["service"]),
            attempts: counter("timer_attempts_total", "Finished attempts of the timer", &["timer", "result"]),
        }
    }

    pub(super) fn start_at(&mut self, state: &State) {
        self.servers.reconcile(state);
        self.reconcile_services(state);
        self.count_attempts(state);
        self.counted = Some(state.revision());
    }

    /// Compares terms, because a node can lose and regain leadership between two samples.
    pub(super) fn observe_leader(&mut self, term: u64) {
        if self.counted.is_some() && self.term.replace(term).is_some_and(|previous| previous != term) {
            self.leader_changes.inc();
        }
    }

    pub(super) fn advance(&mut self, state: &State) {
        let Some(counted) = self.counted.filter(|counted| *counted < state.revision()) else { return };
        for recorded in state.events_after(counted.max(state.compacted())).into_iter().flatten() {
            self.servers.count(state, recorded);
            self.count(state, &recorded.event);
        }
        if counted < state.compacted() {
            self.gaps.inc();
            self.servers.reconcile(state);
        }
        self.reconcile_services(state);
        self.count_attempts(state);
        self.counted = Some(state.revision());
    }

    fn count(&self, state: &State, event: &Event) {
        let (counter, label) = match event {
            Event::LeaseEnded { lease, why: GrantEnd::Expired, .. } => {
                let kind = match lease.server() {
                    Some(_) => "server",
                    None if state.service_of(lease).is_some() => "service",
                    None if state.timer_of(lease).is_some() => "timer",
                    None => "client",
                };
                (&self.expired, kind)
            }
            // A session that was ended, and did not time out, records no silence.
            Event::ServerExpired { silent_ms: 0, .. } => (&self.kills, "session_ended"),
            Event::ServerExpired { .. } => (&self.kills, "lease_expired"),
            Event::Service(event)
                if event.change == ServiceChange::Activated && state.service(&event.service).is_some() =>
            {
                (&self.activations, event.service.as_str())
            }
            _ => return,
        };
        counter.with_label_values(&[label]).inc();
    }

    fn reconcile_services(&mut self, state: &State) {
        for name in self.services.extract_if(.., |name| state.service(name).is_none()) {
            self.activations.remove_label_values(&[name.as_str()]).ok();
        }
        for (name, _) in state.services() {
            if self.services.insert(name.clone()) {
                init_series(&self.activations, &[name.as_str()]);
            }
        }
    }

    fn count_attempts(&mut self, state: &State) {
        let created = |name: &TimerName| state.timer(name).map(|timer| timer.created);
        for (name, _) in self.timers.extract_if(.., |name, known| created(name) != Some(known.created)) {
            RESULTS.iter().for_each(|result| drop(self.attempts.remove_label_values(&[name.as_str(), result])));
        }

        for (name, timer) in state.timers() {
            let cursor = self.timers.entry(name.clone()).or_insert_with(|| {
                RESULTS.into_iter().for_each(|result| init_series(&self.attempts, &[name.as_str(), result]));
                // Skip the history from before counting began. A timer that appears later is counted in full.
                let counted_entries = if self.counted.is_some() { 0 } else { timer.entries };
                TimerCursor { created: timer.created, counted_entries }
            });

            let new = timer.entries.saturating_sub(std::mem::replace(&mut cursor.counted_entries, timer.entries));
            if new == 0 {
                continue;
            }
            for entry in state.timer_history(name).rev().take(new as usize) {
                if let HistoryEntry::Attempt { attempt, result, .. } = entry {
                    let label = result_name(state, name, attempt, result.outcome);
                    self.attempts.with_label_values(&[name.as_str(), label]).inc();
                }
            }
        }
    }

    /// Returns every metric. `as_of` is when the counted state was last known to be current.
    pub(super) fn collectors(&mut self, as_of: Option<Instant>) -> Vec<Box<dyn Collector>> {
        let mut all = self.servers.collectors(as_of);
        all.extend([&self.leader_changes, &self.gaps].map(|counter| Box::new(counter.clone()) as _));
        let labelled = [&self.expired, &self.kills, &self.activations, &self.attempts];
        all.extend(labelled.map(|counter| Box::new(counter.clone()) as _));
        all
    }
}
