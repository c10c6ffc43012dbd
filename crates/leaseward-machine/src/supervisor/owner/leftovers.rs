//! Stops the OCF resources that may have survived a reboot. Their servers may already run elsewhere.
//!
//! Invariant: a resource stays on record until its agent reports it as stopped, or an operator deletes the record.
//! Meanwhile its server does not start on this machine.

use std::collections::BTreeMap;
use std::fs;
use std::io::{
    ErrorKind, {self},
};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leaseward_os::{Backoff, Durability, Replacement};
use leaseward_state::Failure;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{error, info};

use super::Owner;
use crate::address::Addresses;
use crate::files::{
    DURABLE_LINK, Files, {self},
};
use crate::limits::{STUCK_PAUSE, STUCK_PAUSE_MAX};
use crate::os::stall;
use crate::resources::ServerResources;
use crate::shim::launch::Program;
use crate::shim::ocf::Cleanup;
use crate::shim::protocol::{Order, Work};

/// A warning for each resource that may still be active, by the path of one of its server's records.
pub(super) type Leftovers = watch::Sender<BTreeMap<PathBuf, String>>;

struct Leftover {
    files: Files,
    boot_id: String,
    addresses: Addresses,
    shim: Program,
}

impl Leftover {
    async fn stop(&self, cleanup: Cleanup) -> Result<(), Failure> {
        let record = self.files.ocf();
        let mut order = match files::read::<Order>(&record) {
            Ok(order) if order.boot_id == self.boot_id => return Ok(()),
            Ok(order) => order,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(format!("stop it by hand and delete {}: {error}", record.display()).into()),
        };
        // The record outlives a change of the run directory.
        if let (Work::Server { run_dir, .. }, Some(current)) = (&mut order.work, self.files.live().parent()) {
            current.clone_into(run_dir);
        }
        if cleanup == Cleanup::AfterReboot {
            // Its process IDs are those of the earlier boot.
            let _ = stall::remove_file(self.files.hook());
        }
        let resources = ServerResources::new(order, Arc::default(), self.addresses.clone(), self.shim.clone());
        let resources = resources.ok_or_else(|| format!("{} names no server", record.display()))?;
        resources.stop_ocf_resource(cleanup).await.map_err(|failure| failure.why)
    }
}

/// Moves the OCF records to the durable directory, under the names that this run directory gives their servers.
pub(super) fn gather_records(run_dir: &Path) -> io::Result<()> {
    let link = run_dir.join(DURABLE_LINK);
    let durable = if link.is_symlink() { &*link } else { run_dir };
    // A record in the run directory is the newer one, so it comes last.
    for entry in fs::read_dir(durable)?.chain(fs::read_dir(run_dir)?).collect::<io::Result<Vec<_>>>()? {
        let path = entry.path();
        if path.extension().is_none_or(|suffix| suffix != "ocf") {
            continue;
        }
        // A running shim may have just removed it. An unreadable one stays, and is reported as a leftover.
        let Ok(text) = fs::read(&path) else { continue };
        let Ok(order) = serde_json::from_slice::<Order>(&text) else { continue };
        let target = durable.join(format!("{}.ocf", Files::new(run_dir, &order.server).stem()));
        if target != path {
            Replacement::new(&target, Durability::Durable).mode(0o600).write(&text)?;
            fs::remove_file(&path).or_else(|error| if path.exists() { Err(error) } else { Ok(()) })?;
        }
    }
    Ok(())
}

impl Owner {
    /// Stops a server's resource from an earlier boot. After a failure, it warns and retries in the background.
    pub(super) async fn stop_leftover(&mut self, files: &Files, server: &str) {
        let (addresses, shim) = (self.addresses.clone(), self.shim_pool.program.clone());
        let leftover = Leftover { files: files.clone(), boot_id: self.boot_id.clone(), addresses, shim };
        let Err(why) = leftover.stop(Cleanup::AfterReboot).await else { return };
        error!(server, why = why.public(), "an OCF resource may have survived the reboot; retrying its stop");
        let (leftovers, record, server) = (self.leftovers.clone(), files.live(), server.to_owned());
        let warning = format!("the OCF resource of {server} may still be active after the reboot: {why}");
        leftovers.send_modify(|leftovers| drop(leftovers.insert(record.clone(), warning)));
        self.tasks.spawn(async move {
            let mut backoff = Backoff::new(STUCK_PAUSE, STUCK_PAUSE_MAX);
            loop {
                sleep(backoff.fail()).await;
                // Without the probe, which may be what hangs.
                if leftover.stop(Cleanup::AfterKill).await.is_ok() {
                    break;
                }
            }
            info!(server, "the OCF resource of the earlier boot is stopped");
            leftovers.send_modify(|leftovers| drop(leftovers.remove(&record)));
        });
    }
}
