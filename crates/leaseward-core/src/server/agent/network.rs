//! Collects this machine's network problems and alerts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use leaseward_machine::address::Addresses;
use leaseward_state::limits::{NETWORK_ENTRIES_MAX, NETWORK_TEXT_BYTES_MAX};
use leaseward_state::network::NetworkReport;
use leaseward_state::{Command, MachineName, SessionId};
use tokio::sync::watch;
use tracing::warn;

use crate::machine::reporter::Problems;

/// Watches the machine's links, and the warnings about its servers' resources, until cancelled.
pub(crate) async fn monitor(
    addresses: Addresses,
    mut warnings: watch::Receiver<BTreeMap<PathBuf, String>>,
    gateways: BTreeMap<String, IpAddr>,
    publish: watch::Sender<Option<NetworkReport>>,
) {
    let (link_reports, mut links) = watch::channel(None);
    let watch_links = async {
        if let Err(error) = addresses.monitor(&gateways, &link_reports).await {
            warn!(%error, "cannot watch the network links; this machine counts as connected to all networks");
            link_reports.send_replace(Some(NetworkReport::default()));
        }
    };

    let merge = async {
        loop {
            tokio::select! {
                Ok(()) = links.changed() => {}
                Ok(()) = warnings.changed() => {}
                else => return,
            }

            // Nothing is published before the links are known, because an empty report means that they are healthy.
            let Some(mut report) = links.borrow().clone() else { continue };
            let truncate = |text: &String| text[..text.floor_char_boundary(NETWORK_TEXT_BYTES_MAX)].to_owned();
            // Warnings come first, so the limit drops the alerts of links before them.
            report.alerts.splice(..0, warnings.borrow().values().map(truncate));
            report.alerts.truncate(NETWORK_ENTRIES_MAX);
            publish.send_replace(Some(report));
        }
    };

    tokio::join!(watch_links, merge);
}

impl Problems for NetworkReport {
    fn command(self, machine: MachineName, session: SessionId, sequence: u64) -> Command {
        Command::ReportNetwork { machine, session, sequence, report: self.into() }
    }
}
