//! Lets a node that was set up by release 0.1.2 or earlier use a database that it cannot authenticate, so that its
//! upgrade stops no server. `node upgrade --finish` is refused while any node is exempt.
//!
//! Invariants:
//! - Only a data directory of a PostgreSQL cluster that lacks [`FILE`] is exempt. Every new one gets that file.
//! - The exemption ends for good when the node can do without it, and the file is durable before the node says so.

use std::io;
use std::path::Path;
use std::time::Duration;

use leaseward_postgres::{Database, can_authenticate, exemption, set_exempt};
use leaseward_state::feature::SAFE_DEFAULTS;
use tokio::time::sleep;
use tracing::{info, warn};

use super::Node;
use crate::runtime::background;
use crate::storage::identity::{Backend, Identity, write_durably};

const FILE: &str = "database-authenticated";

/// How soon a node notices that the operator has enabled TLS.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Gives `database` the exemption of the node in `dir`, if that has one, and returns whether it has. Only reads.
#[must_use]
pub fn inherit_exemption(dir: &Path, database: &Database) -> bool {
    let is_older = matches!(dir.join(FILE).try_exists(), Ok(false))
        && matches!((Identity::read(dir), Backend::of(dir)), (Ok(Some(_)), Ok(Backend::Postgres)));
    set_exempt(database, is_older)
}

/// As [`inherit_exemption`], for the owner of the directory. A node that needs no exemption now never gets one.
pub(crate) fn settle(dir: &Path, database: &Database) -> io::Result<()> {
    if inherit_exemption(dir, database) || dir.join(FILE).exists() { Ok(()) } else { write_durably(dir, FILE, b"") }
}

/// Ends the node's exemption as soon as it can.
pub(super) async fn end(node: &Node) {
    // Without the file, a node of a finished cluster has had its directory edited or rolled back.
    let is_finished = || node.published.borrow().state.feature_level() >= SAFE_DEFAULTS;
    let mut logged = exemption(&node.database);
    while logged.is_some() {
        if is_finished() || can_authenticate(&node.database).await {
            let dir = node.settings.data.clone();
            if matches!(background::blocking(move || write_durably(&dir, FILE, b"")).await, Ok(Ok(()))) {
                _ = set_exempt(&node.database, false);
                info!("this node authenticates the leasing database from now on");
                return;
            }
        }
        let why = exemption(&node.database);
        if why.is_some() && why != logged {
            warn!(why, "the leasing database is not authenticated, so the upgrade cannot be finished");
        }
        logged = why;
        sleep(CHECK_INTERVAL).await;
    }
}
