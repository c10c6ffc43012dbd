//! The file in which a node records the last entry that it applied, to notice a database that was rolled back while
//! the node was down. Commits do not wait for it, so it can lag by [`WRITE_INTERVAL`].
//!
//! A second file keeps the wait that a recovery needs, in case the tables are emptied.

use std::path::Path;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::codec::{self, Kind};
use crate::runtime::background;
use crate::storage::identity::write_durably;
use crate::stored::LogPosition;
use crate::timings::SyncTimes;

pub(crate) const FILE: &str = "database-mark";
pub(crate) const WAIT_FILE: &str = "database-wait";
const MARK: Kind = Kind { name: "database mark", code: 0x13, version: 1, max: 256 };
const WRITE_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the mark. Without a readable one, the stored state is the only evidence.
pub(crate) fn read(dir: &Path, cluster: u128) -> Option<LogPosition> {
    let bytes = std::fs::read(dir.join(FILE)).ok()?;
    let (stored_cluster, position): (u128, _) = codec::decode(MARK.name, codec::open(MARK, &bytes).ok()?).ok()?;
    (stored_cluster == cluster).then_some(position)
}

/// Returns whether it succeeded.
pub(super) async fn write(dir: &Path, cluster: u128, position: Option<LogPosition>) -> bool {
    let Some(position) = position else { return true };
    let (dir, bytes) = (dir.to_owned(), codec::seal(MARK, &codec::encode(&(cluster, position))));
    matches!(background::blocking(move || write_durably(&dir, FILE, &bytes)).await, Ok(Ok(())))
}

pub(super) async fn persist(
    dir: &Path,
    cluster: u128,
    mut mark: watch::Receiver<Option<LogPosition>>,
    times: &SyncTimes,
) {
    let mut has_failed = false;
    while has_failed || mark.changed().await.is_ok() {
        let position = *mark.borrow_and_update();
        let began = Instant::now();
        let is_written = write(dir, cluster, position).await;
        if is_written && position.is_some() {
            times.observe(began.elapsed());
        }

        if !is_written && !has_failed {
            warn!(file = %dir.join(FILE).display(), "cannot record the last applied entry; retrying");
        }
        has_failed = !is_written;
        sleep(WRITE_INTERVAL).await;
    }
}

/// Returns the greatest recovery wait that this node has seen in its generation.
pub(crate) fn read_wait(dir: &Path) -> Duration {
    let text = std::fs::read_to_string(dir.join(WAIT_FILE)).unwrap_or_default();
    Duration::from_millis(text.trim().parse().unwrap_or(0))
}

pub(super) async fn persist_wait(dir: &Path, mut wait: watch::Receiver<Duration>) {
    let mut saved = read_wait(dir);
    while let Ok(longer) = wait.wait_for(|wait| *wait > saved).await.map(|wait| *wait) {
        let (dir, text) = (dir.to_owned(), format!("{}\n", longer.as_millis()));
        match background::blocking(move || write_durably(&dir, WAIT_FILE, text.as_bytes())).await {
            Ok(Ok(())) => saved = longer,
            _ => sleep(WRITE_INTERVAL).await,
        }
    }
}
