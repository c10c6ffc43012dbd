//! Decides which clients of a server's floating addresses are reported, so that the next owner can wake them.
//!
//! Each report is an entry in every voter's log, and only a connection that lasts gains from it. So a connection must
//! reach a certain age first, and that age doubles whenever reported connections turn out to be short.
//!
//! Invariant: a connection that closes causes no report. Waking a client that has left is harmless.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_state::limits::CLIENTS_KEPT_MAX;
use leaseward_state::server::Connection;
use tokio::time::Instant;

/// The age that a connection needs after the first reported one has closed.
const AGE_FIRST: Duration = Duration::from_secs(10);

/// The highest age that is required. A pool of connections that are replaced twice an hour is still reported.
const AGE_MAX: Duration = Duration::from_mins(10);

/// The open connections of one instance.
#[derive(Default)]
pub(super) struct Clients {
    first_seen: BTreeMap<Connection, Instant>,
    reported: Vec<Connection>,
    reported_at: Option<Instant>,
    /// Whether a connection of the last report has closed.
    is_outdated: bool,
    /// The age that a connection needs, and the least time between two reports.
    age: Duration,
}

impl Clients {
    /// Takes the connections that are open now. Returns a report, if one is due.
    pub(super) fn update(&mut self, now: Instant, open: Vec<Connection>) -> Option<Vec<Connection>> {
        let first_seen = |connection| (connection, self.first_seen.get(&connection).copied().unwrap_or(now));
        self.first_seen = open.into_iter().map(first_seen).collect();

        let before = self.reported.len();
        self.reported.retain(|connection| self.first_seen.contains_key(connection));
        if self.reported.len() < before && !std::mem::replace(&mut self.is_outdated, true) {
            self.age = (self.age * 2).clamp(AGE_FIRST, AGE_MAX);
        }

        // A report that is still half full is nearly as good as a new one.
        if self.reported.len() >= CLIENTS_KEPT_MAX / 2 || self.reported_at.is_some_and(|at| now < at + self.age) {
            return None;
        }
        let lasting = self.first_seen.iter().filter(|(_, since)| now >= **since + self.age);
        let mut oldest: Vec<_> = lasting.map(|(connection, since)| (*since, *connection)).collect();
        oldest.sort_unstable();
        oldest.truncate(CLIENTS_KEPT_MAX);
        if oldest.iter().all(|(_, connection)| self.reported.contains(connection)) {
            return None;
        }

        self.reported = oldest.into_iter().map(|(_, connection)| connection).collect();
        (self.reported_at, self.is_outdated) = (Some(now), false);
        Some(self.reported.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(number: u64) -> Connection {
        let peer = (std::net::Ipv4Addr::from_bits(number as u32), 40_000).into();
        Connection { local: "10.0.0.1:80".parse().unwrap(), peer }
    }

    /// Scans every 3 s for a day. Returns the second and the content of each report.
    fn reports(open_at: impl Fn(u64) -> Vec<u64>) -> Vec<(u64, Vec<Connection>)> {
        let (mut clients, start) = (Clients::default(), Instant::now());
        let scan = |second| {
            let open = open_at(second).into_iter().map(client).collect();
            Some((second, clients.update(start + Duration::from_secs(second), open)?))
        };
        (0..86_400).step_by(3).filter_map(scan).collect()
    }

    #[test]
    fn changing_clients_soon_cause_no_more_reports() {
        for (lifetime, reports_max) in [(1, 1), (6, 1), (60, 4), (300, 7)] {
            let reports = reports(|second| (second..second + lifetime).filter(|it| it % 3 == 0).collect());
            assert!(reports.len() <= reports_max, "{lifetime} s: {} reports", reports.len());
        }
    }

    #[test]
    fn lasting_connection_is_reported_at_once_and_also_among_changing_ones() {
        assert_eq!(reports(|second| Vec::from_iter((second >= 30).then_some(7))), [(30, vec![client(7)])]);

        let reports = reports(|second| [100 + second].into_iter().chain((second >= 600).then_some(7)).collect());
        assert_eq!(reports[1..], [(612, vec![client(7)])]);
    }

    #[test]
    fn pool_that_is_replaced_twice_an_hour_is_always_reported() {
        assert_eq!(reports(|second| vec![second / 1_800]).len(), 48);
    }
}
