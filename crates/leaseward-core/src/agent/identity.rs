//! Tells this host from a copy of its disk, and keeps a machine's name when the host is renamed.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use leaseward_state::machine::MachineCommand;
use leaseward_state::session::Incarnation;
use leaseward_state::{Command, MachineName};
use tokio::time::sleep;
use tracing::debug;

use super::resume::SessionFile;
use crate::client::Client;
use crate::client::negotiate::is_temporary;
use crate::error::Result;

/// A hypervisor changes the first for a cloned virtual machine. The preparation of an image resets the second.
const HOST_FILES: [&str; 2] = ["/sys/class/dmi/id/product_uuid", "/etc/machine-id"];

/// The pause after a failed attempt.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// Returns a value that survives a reboot, but changes when the agent's directory `data` is copied, or its disk is used
/// by another host. It is a hash, because systemd asks programs not to reveal the machine ID.
pub(super) fn host_id(data: &Path) -> String {
    let mut hasher = blake3::Hasher::new_derive_key("leaseward host ID");
    if let Ok(dir) = fs::metadata(data) {
        let created = dir.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
        hasher.update(&dir.ino().to_le_bytes()).update(&created.as_nanos().to_le_bytes());
    }
    for file in HOST_FILES {
        hasher.update(&fs::read(file).unwrap_or_default()).update(&[0]);
    }
    hasher.finalize().to_hex()[..32].to_owned()
}

/// Returns the name under which an agent with the directory `data` last ran on this host.
#[must_use]
pub fn saved_machine_name(data: &Path) -> Option<MachineName> {
    SessionFile::in_dir(data).read().filter(|saved| saved.host == Some(host_id(data)))?.machine
}

/// Returns the command that names the host of a run.
pub(super) fn identification(machine: &MachineName, incarnation: &Incarnation, host: &str) -> Command {
    MachineCommand::Identify { machine: machine.clone(), incarnation: incarnation.clone(), host: host.to_owned() }
        .into()
}

/// Sends an [`identification`]. Fails only if a retry may help.
pub(super) async fn identify(client: &Client, command: &Command) -> Result<()> {
    match client.write(command.clone()).await {
        Err(error) if is_temporary(&error) => return Err(error),
        // A machine that the cluster does not know yet has no host to be told from.
        Err(error) => debug!(%error, "the cluster did not record this machine's host"),
        Ok(_) => {}
    }
    Ok(())
}

/// Repeats an [`identification`] until the cluster has it.
pub(super) async fn register(client: &Client, command: &Command) {
    while identify(client, command).await.is_err() {
        sleep(RETRY_AFTER).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::resume::SavedSession;

    #[tokio::test]
    async fn name_stays_with_its_directory_and_not_with_a_copy() {
        let (original, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (machine, host) = (MachineName::new("m1").ok(), Some(host_id(original.path())));
        for dir in [&original, &copy] {
            let saved = SavedSession { machine: machine.clone(), host: host.clone(), ..SavedSession::default() };
            SessionFile::in_dir(dir.path()).save(saved).await.unwrap();
        }
        assert_eq!([saved_machine_name(original.path()), saved_machine_name(copy.path())], [machine, None]);
    }
}
