//! Waits for a publish while its node copies the content to the other voters, which may take minutes on a slow link.

use std::time::Duration;

use reqwest::Method;
use serde_json::Value;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Api;
use crate::output::printer::note;

/// A publish that takes less is not watched.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The bytes between two polls that count as progress. The pings of idle connections are far below it.
const PROGRESS_BYTES_MIN: u64 = 2 << 10;

const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Returns whether the response to a request may have to wait for a transfer between voters.
pub(super) fn replicates(method: &Method, path: &str) -> bool {
    *method != Method::GET && (path.starts_with("/v1/configs/") || path.starts_with("/v1/transaction"))
}

impl Api {
    /// Completes at `deadline`, or one timeout after the node last sent content, if that is later. Shows the progress.
    pub(super) async fn until_replication_stalls(&self, address: &str, mut deadline: Instant) {
        let (mut last, mut total, mut reported_at) = (None, 0, Instant::now());
        while Instant::now() + POLL_INTERVAL < deadline {
            sleep(POLL_INTERVAL).await;
            let left = deadline.saturating_duration_since(Instant::now());
            let Ok(Some(sent)) = timeout(left, self.sent_bytes(address)).await else { continue };
            let growth = last.replace(sent).map_or(0, |last| sent.saturating_sub(last));
            if growth < PROGRESS_BYTES_MIN {
                continue;
            }

            (total, deadline) = (total + growth, Instant::now() + self.target.timeout);
            if reported_at.elapsed() >= REPORT_INTERVAL {
                reported_at = Instant::now();
                note!("  copying the content to the other voters: {:.1} MB sent", total as f64 / 1e6);
            }
        }
        sleep_until(deadline).await;
    }

    /// Returns `None` if the node does not respond.
    async fn sent_bytes(&self, address: &str) -> Option<u64> {
        let (http, host) = self.link_to(address);
        let response = self.send_to(address, http.request(Method::GET, host, "/v1/blobs/replication")).await.ok()?;
        serde_json::from_slice::<Value>(&response.bytes().await.ok()?).ok()?["sent_bytes"].as_u64()
    }
}
