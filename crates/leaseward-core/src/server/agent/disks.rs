//! Watches the disks that the agent needs to start a server.

use std::path::PathBuf;
use std::time::Duration;

use leaseward_machine::disk_faults;
use leaseward_os::spawn_blocking;
use leaseward_state::machine::{DiskFaults, ReportDisks};
use leaseward_state::{Command, MachineName, SessionId};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{error, info};

use crate::machine::reporter::Problems;

const CHECK_EVERY: Duration = Duration::from_secs(3);

/// Publishes the faults of the directories' disks, until cancelled.
pub(crate) async fn monitor(directories: Vec<PathBuf>, publish: watch::Sender<Option<DiskFaults>>) {
    let mut reported = DiskFaults::new();
    loop {
        let (directories, before) = (directories.clone(), reported.clone());
        let Ok(faults) = spawn_blocking(move || disk_faults(&directories, &before)).await else { return };
        match faults.is_empty() {
            _ if faults == reported => {}
            true => info!("the agent's disks are usable again"),
            false => error!(?faults, "a disk of the agent is unusable; servers may fail to start on this machine"),
        }
        reported = faults;
        publish.send_if_modified(|last| last.replace(reported.clone()).as_ref() != Some(&reported));
        sleep(CHECK_EVERY).await;
    }
}

impl Problems for DiskFaults {
    fn command(self, machine: MachineName, session: SessionId, sequence: u64) -> Command {
        ReportDisks { machine, session, sequence, faults: self }.into()
    }
}
