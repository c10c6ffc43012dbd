//! Derives each server's downtime, restarts and failovers from its events.
//!
//! Invariant: no duration subtracts the leader's wall clock from this node's. A finished outage is measured between two
//! events, and an open one grows by this node's monotonic clock.

use std::collections::BTreeMap;

use leaseward_state::event::RecordedEvent;
use leaseward_state::server::{Cause, ServerStatus, Wanted};
use leaseward_state::{Event, Revision, ServerName, State};
use prometheus::core::Collector;
use prometheus::{Counter, CounterVec, HistogramOpts, HistogramVec, IntCounterVec};
use tokio::time::Instant;

use super::page::{counter, options};
use crate::server::events::cause_name;

const REASONS: [Cause; 4] = [Cause::MachineLost, Cause::MachineRestarted, Cause::Crashed, Cause::NetworkLost];
const PHASES: [&str; 3] = ["detect", "grace", "start"];

/// Few, because each adds three series for every server.
const BUCKETS: [f64; 5] = [0.5, 2.0, 5.0, 15.0, 60.0];

pub(super) struct Servers {
    tracked: BTreeMap<ServerName, Tracked>,
    downtime: CounterVec,
    restarts: IntCounterVec,
    failovers: IntCounterVec,
    phases: HistogramVec,
}

/// Times are those of events, in milliseconds, without the steps of the wall clock.
struct Tracked {
    is_wanted: bool,
    /// When the previous outage ended. The next one cannot begin earlier.
    recovered: u64,
    outage: Option<Outage>,
    downtime: Counter,
}

struct Outage {
    /// `None` if this node did not see it begin.
    began: Option<u64>,
    /// When this node learned of it, and how many seconds it had lasted by then.
    noticed: (Instant, f64),
    /// The seconds that the counter already includes.
    counted: f64,
    /// When the latest instance lost or gave up its lease.
    detected: Option<u64>,
    /// When the latest failover assigned the server.
    assigned: Option<u64>,
}

fn seconds(from_ms: u64, to_ms: u64) -> f64 {
    to_ms.saturating_sub(from_ms) as f64 / 1e3
}

impl Outage {
    fn new(began: Option<u64>, lasted: f64) -> Self {
        Self { began, noticed: (Instant::now(), lasted), counted: 0.0, detected: None, assigned: None }
    }

    fn length_at(&self, now: Instant) -> f64 {
        let (noticed_at, length_then) = self.noticed;
        length_then + now.saturating_duration_since(noticed_at).as_secs_f64()
    }

    fn count_up_to(&mut self, length: f64, downtime: &Counter) {
        downtime.inc_by((length - self.counted).max(0.0));
        self.counted = self.counted.max(length);
    }
}

impl Tracked {
    /// Starts or continues an outage. `has_ended` says that the instance stopped or expired, so a failover may follow.
    fn interrupt(&mut self, at: u64, silent_ms: u64, has_ended: bool) {
        if self.is_wanted {
            let began = at.saturating_sub(silent_ms).max(self.recovered.min(at));
            let outage = self.outage.get_or_insert_with(|| Outage::new(Some(began), seconds(began, at)));
            outage.detected = has_ended.then_some(at);
        }
    }

    fn end_outage(&mut self, at: u64) -> Option<Outage> {
        let mut outage = self.outage.take()?;
        let length = outage.began.map_or_else(|| outage.length_at(Instant::now()), |began| seconds(began, at));
        outage.count_up_to(length, &self.downtime);
        self.recovered = at;
        Some(outage)
    }
}

impl Servers {
    pub(super) fn new() -> Self {
        let phases = HistogramOpts::from(options("failover_seconds", "Duration of each phase of a failover"));
        Self {
            tracked: BTreeMap::new(),
            downtime: counter("server_downtime_seconds_total", "Time out of service while wanted running", &["server"]),
            restarts: counter("server_restarts_total", "Restarts in place after a failure", &["server"]),
            failovers: counter("failover_total", "New assignments after a failure", &["server", "reason"]),
            phases: HistogramVec::new(phases.buckets(BUCKETS.into()), &["server", "phase"])
                .expect("the names are valid"),
        }
    }

    fn track(&mut self, server: &ServerName) -> &mut Tracked {
        self.tracked.entry(server.clone()).or_insert_with(|| {
            let name = server.as_str();
            // Looking a series up creates it at zero.
            REASONS.iter().for_each(|cause| drop(self.failovers.with_label_values(&[name, cause_name(*cause)])));
            PHASES.iter().for_each(|phase| drop(self.phases.with_label_values(&[name, phase])));
            self.restarts.with_label_values(&[name]);
            Tracked { is_wanted: true, recovered: 0, outage: None, downtime: self.downtime.with_label_values(&[name]) }
        })
    }

    fn remove(&mut self, server: &ServerName) {
        let name = server.as_str();
        REASONS.iter().for_each(|cause| drop(self.failovers.remove_label_values(&[name, cause_name(*cause)])));
        PHASES.iter().for_each(|phase| drop(self.phases.remove_label_values(&[name, phase])));
        self.restarts.remove_label_values(&[name]).ok();
        self.downtime.remove_label_values(&[name]).ok();
        self.tracked.remove(server);
    }

    /// Adopts a state whose events this node has not all seen.
    pub(super) fn reconcile(&mut self, state: &State) {
        let removed: Vec<_> = self.tracked.keys().filter(|name| state.server(name).is_none()).cloned().collect();
        removed.iter().for_each(|name| self.remove(name));
        for (name, server) in state.servers() {
            let tracked = self.track(name);
            tracked.is_wanted = server.wanted == Wanted::Running;
            let is_interrupted = server.assignment().map_or(server.last_token.is_some(), |at| {
                !matches!(at.status, ServerStatus::Running { .. })
                    && (at.ready || at.restarts > 0 || at.cause != Cause::Started)
            });
            let outage = tracked.outage.take().unwrap_or_else(|| Outage::new(None, 0.0));
            tracked.outage = (tracked.is_wanted && is_interrupted).then_some(outage);
        }
    }

    pub(super) fn count(&mut self, state: &State, recorded: &RecordedEvent) {
        // Subtract the steps of the wall clock, so that they do not distort durations.
        let at = recorded.at.0.saturating_sub_signed(state.stepped_ms(Revision(0), recorded.revision));
        match &recorded.event {
            Event::ServerDefined { server, .. } => _ = self.track(server),
            Event::ServerRemoved { server } => self.remove(server),
            Event::ServerWanted { server, wanted } => {
                let tracked = self.track(server);
                tracked.is_wanted = *wanted == Wanted::Running;
                if !tracked.is_wanted {
                    tracked.end_outage(at);
                }
            }
            Event::ServerExpired { server, silent_ms, .. } => self.track(server).interrupt(at, *silent_ms, true),
            Event::ServerStopped { server, .. } => self.track(server).interrupt(at, 0, true),
            Event::ServerFailed { server, .. } => self.track(server).interrupt(at, 0, false),
            Event::ServerAssigned { server, cause, .. } if REASONS.contains(cause) => {
                let Some(outage) = &mut self.track(server).outage else { return };
                let (failed, detected) = (outage.assigned.replace(at).or(outage.began), outage.detected.take());
                self.failovers.with_label_values(&[server.as_str(), cause_name(*cause)]).inc();
                self.observe(server, "detect", failed, detected);
                self.observe(server, "grace", detected, Some(at));
            }
            Event::ServerReported { server, status, .. } => match status {
                ServerStatus::Running { .. } => {
                    let assigned = self.track(server).end_outage(at).and_then(|outage| outage.assigned);
                    self.observe(server, "start", assigned, Some(at));
                }
                ServerStatus::Restarting { .. } => {
                    self.track(server).interrupt(at, 0, false);
                    self.restarts.with_label_values(&[server.as_str()]).inc();
                }
                ServerStatus::Unhealthy { .. } | ServerStatus::Idle { .. } | ServerStatus::Stopping => {
                    self.track(server).interrupt(at, 0, false);
                }
                _ => {}
            },
            _ => {}
        }
    }

    fn observe(&self, server: &ServerName, phase: &str, from: Option<u64>, to: Option<u64>) {
        if let Some((from, to)) = from.zip(to) {
            self.phases.with_label_values(&[server.as_str(), phase]).observe(seconds(from, to));
        }
    }

    /// Counts open outages up to `as_of`, after which they may have ended, and returns every metric.
    pub(super) fn collectors(&mut self, as_of: Option<Instant>) -> Vec<Box<dyn Collector>> {
        for tracked in self.tracked.values_mut() {
            if let Some((outage, now)) = tracked.outage.as_mut().zip(as_of) {
                outage.count_up_to(outage.length_at(now), &tracked.downtime);
            }
        }
        vec![
            Box::new(self.downtime.clone()),
            Box::new(self.restarts.clone()),
            Box::new(self.failovers.clone()),
            Box::new(self.phases.clone()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use leaseward_state::{FencingToken, UnixMillis};

    use super::*;

    fn replay(servers: &mut Servers, events: &[(u64, &str)]) -> f64 {
        for (second, kind) in events {
            let (server, machine, token) = ("s".parse().unwrap(), "m".parse().unwrap(), FencingToken(1));
            let event = match *kind {
                "expired" => Event::ServerExpired { server, machine, token, silent_ms: 3_000 },
                "failover" => Event::ServerAssigned { server, machine, token, cause: Cause::MachineLost, fence: None },
                "moved" => Event::ServerAssigned { server, machine, token, cause: Cause::Moved, fence: None },
                "stopped" => Event::ServerStopped { server, machine, token, why: "".into() },
                "unwanted" => Event::ServerWanted { server, wanted: Wanted::Stopped },
                _ => Event::ServerReported { server, machine, token, status: ServerStatus::Running { pid: 1 } },
            };
            servers.count(
                &State::default(),
                &RecordedEvent { revision: Revision(1), part: 0, at: UnixMillis(second * 1_000), event },
            );
        }
        servers.downtime.with_label_values(&["s"]).get()
    }

    fn phases(servers: &Servers) -> [f64; 3] {
        PHASES.map(|phase| servers.phases.with_label_values(&["s", phase]).get_sample_sum())
    }

    #[test]
    fn failover_phases_add_up_to_the_downtime_which_grows_during_the_outage() {
        let mut servers = Servers::new();
        replay(&mut servers, &[(1, "running"), (10, "expired")]);
        servers.collectors(Some(Instant::now() + Duration::from_secs(1)));
        assert!(replay(&mut servers, &[(12, "failover")]) >= 4.0);
        assert!((replay(&mut servers, &[(112, "running")]) - 105.0).abs() < 1e-6);
        assert_eq!(phases(&servers), [3.0, 2.0, 100.0]);
    }

    #[test]
    fn move_is_downtime_but_no_failover_and_a_stop_is_neither() {
        let mut servers = Servers::new();
        assert_eq!(replay(&mut servers, &[(10, "stopped"), (11, "moved"), (12, "running")]), 2.0);
        assert_eq!(replay(&mut servers, &[(20, "unwanted"), (21, "stopped"), (90, "running")]), 2.0);
        assert_eq!(phases(&servers), [0.0; 3]);
    }
}
