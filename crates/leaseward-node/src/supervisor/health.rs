//! Periodic health checks of one server.
//!
//! A server is ready after its first successful check. It is hung after `misses` consecutive failures, or if no check
//! succeeds within `start_timeout_ms`. The verdict is pure; the loop around it only sleeps and probes.

use std::time::Duration;

use leaseward_state::server::HealthCheck;
use tokio::time::{Instant, sleep, timeout};

use crate::limits::STARTING_PAUSE;
use crate::supervisor::probe::{self, ProbeContext};

/// What a look means.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Its first good look, or the first after bad ones.
    Good,
    /// As before.
    Same,
    /// The first bad look after a good one.
    Ailing(String),
    /// It must be killed; said at each bad look from then on.
    Hung(String),
}

/// Turns a sequence of check results into verdicts.
#[derive(Debug)]
pub(crate) struct HealthTracker {
    misses_max: u32,
    start_timeout: Duration,
    ready: bool,
    misses: u32,
}

impl HealthTracker {
    pub(crate) fn new(check: &HealthCheck, start_timeout: Duration) -> Self {
        Self { misses_max: check.misses.max(1), start_timeout, ready: false, misses: 0 }
    }

    /// Takes in one look, at `age` since its start.
    pub(crate) fn saw(&mut self, look: Result<(), String>, age: Duration) -> Verdict {
        match look {
            Ok(()) => {
                let news = !self.ready || self.misses > 0;
                (self.ready, self.misses) = (true, 0);
                if news { Verdict::Good } else { Verdict::Same }
            }
            Err(why) if !self.ready => {
                if age < self.start_timeout {
                    return Verdict::Same;
                }
                Verdict::Hung(format!(
                    "timed out after {} ms waiting for the server to become ready: {why}",
                    self.start_timeout.as_millis()
                ))
            }
            Err(why) => {
                self.misses += 1;
                match self.misses {
                    n if n >= self.misses_max => Verdict::Hung(format!("{n} consecutive health checks failed: {why}")),
                    1 => Verdict::Ailing(why),
                    _ => Verdict::Same,
                }
            }
        }
    }
}

/// Looks again and again until `told` says enough. `told` gets the look and its meaning. One that hangs and is left alone is
/// looked at still: it may recover, or be left alone no longer.
pub(crate) async fn watch(
    check: HealthCheck,
    start_timeout: Duration,
    scene: ProbeContext,
    mut told: impl AsyncFnMut(Result<(), String>, Verdict) -> bool,
) {
    let began = Instant::now();
    let mut patient = HealthTracker::new(&check, start_timeout);
    let interval = Duration::from_millis(check.interval_ms.max(1));
    // A server that is starting is looked at more often: nobody should be out of service for an interval's sake.
    let mut pause = STARTING_PAUSE.min(interval);
    loop {
        let limit = Duration::from_millis(check.timeout_ms.max(1));
        let look = timeout(limit, probe::look(&check.probe, &scene)).await;
        let look = look.unwrap_or_else(|_| Err(format!("health check timed out after {} ms", limit.as_millis())));
        let verdict = patient.saw(look.clone(), began.elapsed());
        if !told(look, verdict).await {
            return;
        }
        pause = if patient.ready { interval } else { (pause * 2).min(interval) };
        sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use leaseward_state::server::Probe;

    use super::*;

    #[test]
    fn it_is_ready_once_ailing_at_the_first_miss_and_hung_at_the_last() {
        let check = HealthCheck { probe: Probe::Process, interval_ms: 1, timeout_ms: 1, misses: 3 };
        let mut patient = HealthTracker::new(&check, Duration::from_secs(1));
        let bad = || Err("no".to_owned());
        let early = Duration::ZERO;
        assert_eq!(patient.saw(bad(), early), Verdict::Same);
        assert_eq!(patient.saw(Ok(()), early), Verdict::Good);
        assert_eq!(patient.saw(Ok(()), early), Verdict::Same);
        assert_eq!(patient.saw(bad(), early), Verdict::Ailing("no".to_owned()));
        assert_eq!(patient.saw(bad(), early), Verdict::Same);
        assert_eq!(patient.saw(Ok(()), early), Verdict::Good);
        assert_eq!(patient.saw(bad(), early), Verdict::Ailing("no".to_owned()));
        assert_eq!(patient.saw(bad(), early), Verdict::Same);
        assert!(matches!(patient.saw(bad(), early), Verdict::Hung(_)));
        let mut late = HealthTracker::new(&check, Duration::from_secs(1));
        assert!(matches!(late.saw(bad(), Duration::from_secs(1)), Verdict::Hung(_)));
    }
}
