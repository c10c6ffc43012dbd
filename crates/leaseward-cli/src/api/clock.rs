//! Reads the wall clocks of nodes from the `Date` header of their responses.

use std::ops::RangeInclusive;

use futures_util::future::join_all;
use jiff::fmt::rfc2822::DateTimeParser;
use leaseward_raft::runtime::clock::wall_millis;

use super::Api;

/// One node's wall clock. Times are Unix milliseconds.
pub(crate) struct ClockSample {
    pub(crate) address: String,
    /// The start and end of the request, on the local clock.
    pub(crate) request: RangeInclusive<u64>,
    pub(crate) date: u64,
}

impl Api {
    /// Samples the configured nodes and, if the caller may list them, all others. Leaves out those that do not respond.
    pub(crate) async fn clocks(&self) -> Vec<ClockSample> {
        let listed = self.nodes().await.unwrap_or_default().into_iter().map(|node| node.api_address);
        let mut addresses: std::collections::BTreeSet<_> = listed.chain(self.target.api.clone()).collect();
        addresses.retain(|address| !address.is_empty() && !address.starts_with("unix:"));
        join_all(addresses.into_iter().map(|address| self.clock(address))).await.into_iter().flatten().collect()
    }

    async fn clock(&self, address: String) -> Option<ClockSample> {
        let (http, host) = self.link_to(&address);
        let sent = wall_millis();
        let response = tokio::time::timeout(self.target.timeout, http.probe(host)).await.ok()??;
        let request = sent..=wall_millis();
        let date = DateTimeParser::new().parse_timestamp(response.headers().get("date")?.as_bytes()).ok()?;
        Some(ClockSample { address, request, date: date.as_millisecond().try_into().ok()? })
    }
}
