//! Chooses the reply to HAProxy's agent check.
//!
//! `ready` ends our `drain`, but also an operator's drain or maintenance. So it is sent only to a load balancer that
//! may still hold our `drain`. An unknown one may: an older agent, or one whose data is lost, could have drained it.
//!
//! Each backend probes separately from the same address, so `ready` is repeated for [`LOAD_BALANCER_TIMEOUT`].

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::net::IpAddr;
use std::ops::Range;
use std::path::PathBuf;

use tokio::time::Instant;
use tracing::{debug, warn};

use crate::limits::LOAD_BALANCER_TIMEOUT;

#[derive(Debug, Default)]
pub(super) struct AgentCheck {
    /// Has an empty file for each address that holds no `drain` of ours.
    dir: PathBuf,
    /// The times of the first and the latest `ready` in an unbroken series.
    resuming: BTreeMap<IpAddr, Range<Instant>>,
}

impl AgentCheck {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir, resuming: BTreeMap::new() }
    }

    /// Returns the reply to `request`, which is HAProxy's `agent-send` text.
    pub(super) fn reply(&mut self, from: IpAddr, request: &str, drain: bool) -> &'static str {
        if request == "weight" {
            return if drain { "0%\n" } else { "up 100%\n" };
        }

        let marker = self.dir.join(from.to_string());
        if drain {
            self.resuming.remove(&from);
            // Synced, because a marker that reappeared after a power loss would leave the machine drained.
            // Even a failing removal waits for a frozen file system.
            if marker.exists()
                && let Err(error) = fs::remove_file(&marker).and_then(|()| File::open(&self.dir)?.sync_all())
                && error.kind() != ErrorKind::NotFound
            {
                warn!(path = %marker.display(), %error, "failed to record a drain; remove this file to let it end");
            }
            return "drain\n";
        }
        if marker.exists() {
            return "up\n";
        }

        // Without a marker, the load balancer may still hold a `drain` for any of its backends.
        let now = Instant::now();
        self.resuming.retain(|_, series| now - series.end < LOAD_BALANCER_TIMEOUT);
        let series = self.resuming.entry(from).or_insert(now..now);
        series.end = now;
        if now - series.start < LOAD_BALANCER_TIMEOUT {
            return "ready up\n";
        }

        if let Err(error) = fs::create_dir_all(&self.dir).and_then(|()| fs::write(&marker, "")) {
            debug!(path = %marker.display(), %error, "failed to record the end of a drain");
        }
        "up\n"
    }
}
