//! Keeps the cluster informed of this machine's network problems and alerts.
//!
//! Invariants:
//! - Only the newest report is sent, and only if the cluster may have a different one.
//! - A node of an earlier release never gets a report, because it could not decode it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use leaseward_node::BootInstant;
use leaseward_node::address::Addresses;
use leaseward_state::feature::SERVER_OPTIONS;
use leaseward_state::limits::{NETWORK_ENTRIES_MAX, NETWORK_TEXT_BYTES_MAX};
use leaseward_state::network::NetworkReport;
use leaseward_state::{Code, Command, MachineName, Refusal, SessionId};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{debug, warn};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::limits::REPORTED_AGAIN_AFTER;

/// Interval at which a report is retried while the cluster's upgrade is unfinished.
const UPGRADE_POLL: Duration = Duration::from_secs(5);

/// Watches the machine's links, and its leftover OCF resources, until cancelled.
pub(crate) async fn monitor(
    addresses: Addresses,
    mut leftovers: watch::Receiver<BTreeMap<PathBuf, String>>,
    gateways: BTreeMap<String, IpAddr>,
    publish: watch::Sender<Option<NetworkReport>>,
) {
    let (of_links, mut links) = watch::channel(None);
    let watch_links = async {
        if let Err(error) = addresses.monitor(&gateways, &of_links).await {
            warn!(%error, "cannot watch the network links; this machine counts as connected to all networks");
            of_links.send_replace(Some(NetworkReport::default()));
        }
    };
    let merge = async {
        loop {
            tokio::select! {
                Ok(()) = links.changed() => {}
                Ok(()) = leftovers.changed() => {}
                else => return,
            }
            let Some(mut report) = links.borrow().clone() else { continue };
            let cut = |text: &String| text[..text.floor_char_boundary(NETWORK_TEXT_BYTES_MAX)].to_owned();
            report.alerts.splice(..0, leftovers.borrow().values().map(cut));
            report.alerts.truncate(NETWORK_ENTRIES_MAX);
            publish.send_replace(Some(report));
        }
    };
    tokio::join!(watch_links, merge);
}

/// Sends the reports of one session.
pub(crate) struct Reporter {
    pub(crate) client: Client,
    pub(crate) machine: MachineName,
    pub(crate) session: SessionId,
}

impl Reporter {
    /// Runs until cancelled. A resumed session may still have the previous agent's report.
    pub(crate) async fn run(self, mut reports: watch::Receiver<Option<NetworkReport>>, is_resumed: bool) {
        let mut delivered = (!is_resumed).then(NetworkReport::default);
        loop {
            let newest = reports.borrow_and_update().clone();
            if let Some(report) = newest.filter(|report| delivered.as_ref() != Some(report)) {
                delivered = None;
                tokio::select! {
                    () = self.deliver(&report) => delivered = Some(report),
                    Ok(()) = reports.changed() => {}
                }
            } else if reports.changed().await.is_err() {
                return;
            }
        }
    }

    async fn deliver(&self, report: &NetworkReport) {
        loop {
            match self.send(report).await {
                Ok(()) | Err(Error::Refused(Refusal::NoSession { .. })) => return,
                Err(error) if error.code() == Code::FeatureLevelTooLow => {
                    if *report == NetworkReport::default() {
                        return;
                    }
                    sleep(UPGRADE_POLL).await;
                }
                Err(Error::Refused(refusal)) => return warn!(%refusal, "the cluster refused the network report"),
                Err(error) => {
                    debug!(%error, "failed to deliver the network report; retrying");
                    sleep(REPORTED_AGAIN_AFTER).await;
                }
            }
        }
    }

    async fn send(&self, report: &NetworkReport) -> Result<()> {
        let level = self.client.status().await?.feature_level;
        if level < SERVER_OPTIONS {
            return Err(Error::Refused(Refusal::FeatureLevel { needs: SERVER_OPTIONS, level }));
        }
        // A session can outlive an agent, but not a boot.
        let (machine, session, sequence) = (self.machine.clone(), self.session, BootInstant::now().0);
        self.client
            .write(Command::ReportNetwork { machine, session, sequence, report: report.clone().into() })
            .await
            .map(drop)
    }
}
