//! Pure checks of the writes that the clients of a replicated database recorded.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use super::writer::Write;

/// Returns the numbers of the confirmed writes that an instance lacks. It may also have unconfirmed ones.
pub fn missing(confirmed: &[Write], stored: &BTreeSet<u64>) -> Vec<u64> {
    confirmed.iter().map(|write| write.number).filter(|number| !stored.contains(number)).collect()
}

/// Returns the indexes of two probes whose instances accepted writes at the same time.
///
/// An instance that accepted consecutive attempts was writable from the first confirmation until the last request.
pub fn two_primaries(probes: &[Vec<Write>]) -> Option<[usize; 2]> {
    let mut spans = Vec::new();
    for (probe, writes) in probes.iter().enumerate() {
        for run in writes.chunk_by(|a, b| a.number + 1 == b.number) {
            let (from, to) = (run[0].acknowledged, run[run.len() - 1].sent);
            if let Some((other, ..)) = spans.iter().find(|(_, start, end)| *start <= to && from <= *end) {
                return Some([*other, probe]);
            }
            spans.push((probe, from, to));
        }
    }
    None
}

/// Returns the longest time without a confirmation within a period.
pub fn longest_outage(confirmed: &[Write], period: Range<Instant>) -> Duration {
    let within = confirmed.iter().map(|write| write.acknowledged).filter(|at| period.contains(at));
    let times: Vec<_> = [period.start].into_iter().chain(within).chain([period.end]).collect();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Write `n` is sent after `n` seconds, and confirmed 1 ms later.
    fn writes(start: Instant, numbers: &[u64]) -> Vec<Write> {
        let write = |&number| {
            let sent = start + Duration::from_secs(number);
            Write { number, sent, acknowledged: sent + Duration::from_millis(1) }
        };
        numbers.iter().map(write).collect()
    }

    #[test]
    fn lost_write_is_found() {
        let confirmed = writes(Instant::now(), &[1, 2, 4]);
        assert_eq!(missing(&confirmed, &[1, 3, 4].into()), [2]);
        assert!(missing(&confirmed, &[1, 2, 3, 4].into()).is_empty(), "an unconfirmed write may take effect");
    }

    #[test]
    fn simultaneous_primaries_are_found() {
        let start = Instant::now();
        let first = writes(start, &[1, 2, 3, 8, 9]);
        assert_eq!(two_primaries(&[first.clone(), writes(start, &[4, 5, 6])]), None);
        assert_eq!(two_primaries(&[first.clone(), Vec::new(), writes(start, &[2, 3, 4])]), Some([0, 2]));
        assert_eq!(two_primaries(&[first, writes(start, &[2])]), Some([0, 1]));
    }

    #[test]
    fn outage_that_has_not_ended_counts() {
        let start = Instant::now();
        let (confirmed, at) = (writes(start, &[1, 4, 5]), |seconds| start + Duration::from_secs(seconds));
        assert_eq!(longest_outage(&confirmed, at(0)..at(6)).as_secs(), 3);
        assert_eq!(longest_outage(&confirmed, at(7)..at(20)).as_secs(), 13);
    }
}
