//! Reports a node's measurements to its peers and to the metrics endpoint.

use prometheus::Histogram;

use crate::net::wire::RpcResponse;
use crate::replica::Replica;
use crate::replica::shared::Shared;
use crate::runtime::clock::wall_millis;

impl Replica {
    /// Returns this node's histograms. Hidden, because the metrics library is not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn histograms(&self) -> [Histogram; 5] {
        let times = self.shared.core.get().map(|core| (core.batcher.times.clone(), core.sessions.times().clone()));
        let (commits, renewals) = times.unwrap_or_default();
        let syncs = self.shared.log.writer().sync_times.all.clone();
        [syncs, commits.commit, commits.acquire, renewals.renew, renewals.margin]
    }

    /// Returns the 99th percentile of this node's last 256 disk syncs in microseconds, or `None` before the first.
    #[must_use]
    pub fn fsync_p99_us(&self) -> Option<u64> {
        self.shared.log.writer().sync_times.recent_p99_us()
    }
}

impl Shared {
    pub(crate) fn stats(&self) -> RpcResponse {
        RpcResponse::Stats { wall_ms: wall_millis(), fsync_p99_us: self.log.writer().sync_times.recent_p99_us() }
    }
}
