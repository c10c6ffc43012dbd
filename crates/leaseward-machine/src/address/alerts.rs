//! Raises and clears the alerts for address conflicts, missing addresses and routes, and a flushed network fence.
//!
//! Invariant: a conflict is only reported. Announcing over the other host would start a fight that neither wins.

use std::io;
use std::time::Duration;

use leaseward_state::name::ServerName;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::link::Link;
use super::neighbours::Listener;
use super::record::AddressId;
use super::{Addresses, nft, wire};

/// How long an alert stays visible after its cause was last seen.
const ALERT_TTL: Duration = Duration::from_secs(60);

/// Interval at which alerts expire and the fence's rules are read.
const REVIEW_EVERY: Duration = Duration::from_secs(5);

/// What an alert is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Fence,
    Conflict(AddressId),
    Vanished(AddressId),
    Routes(ServerName),
}

#[derive(Debug)]
pub(super) struct Alert {
    pub(super) text: String,
    until: Instant,
}

impl Addresses {
    pub(super) fn raise(&self, subject: Subject, text: String) {
        let until = Instant::now() + ALERT_TTL;
        let mut state = self.state();
        // A router with proxy ARP cannot be distinguished from a host that has the address.
        if matches!(&subject, Subject::Conflict(id) if state.unprobed.contains(&id.ip)) {
            return;
        }
        // Two hosts that claim an address must not make its alert alternate.
        let keeps_text = matches!(subject, Subject::Conflict(_));
        match state.alerts.get_mut(&subject) {
            Some(alert) if keeps_text || alert.text == text => alert.until = until,
            _ => {
                warn!("{text}");
                state.alerts.insert(subject, Alert { text, until });
                self.inner.changed.notify_one();
            }
        }
    }

    pub(super) fn clear(&self, subject: &Subject) {
        if self.state().alerts.remove(subject).is_some() {
            self.inner.changed.notify_one();
        }
    }

    fn relies_on_fence(&self) -> bool {
        self.state().held.values().any(|held| held.record.network_fence)
    }

    /// Raises an alert if the fence had to be set up although an address relied on it.
    pub(super) fn alert_if_fence_missing(&self, was_missing: bool) {
        if was_missing && self.relies_on_fence() {
            let text = "the network fence was flushed and has been restored; make the firewall keep the nftables \
                        tables named leaseward";
            self.raise(Subject::Fence, text.to_owned());
        }
    }

    /// Reports other hosts that claim an address held on this link, until cancelled.
    pub(super) async fn watch_conflicts(&self, link: &Link, is_ipv4: bool) -> io::Result<()> {
        let listener = Listener::open(link, is_ipv4)?;
        loop {
            let (ip, mac) = listener.next_claim().await?;
            let id = AddressId::new(ip, &link.name);
            let is_held = self.state().held.get(&id).is_some_and(|held| held.record.interface == link.name);
            // Linux answers for an address on each of its interfaces.
            if is_held && self.links().await.is_ok_and(|links| !links.has_mac(mac) && links.with_address(&id).is_some())
            {
                let text =
                    format!("address conflict: {mac} also claims {ip} on {}; remove it from that host", link.name);
                self.raise(Subject::Conflict(id), text);
            }
        }
    }

    /// Repairs the fence's rules and expires alerts, until cancelled.
    pub(super) async fn review_alerts(self) {
        loop {
            sleep(REVIEW_EVERY).await;
            // A renewal notices a deleted table, but not an emptied one.
            if self.relies_on_fence() && nft::lacks_rules().await {
                match nft::check().await {
                    Ok(()) => self.alert_if_fence_missing(true),
                    Err(error) => warn!(%error, "cannot restore the network fence"),
                }
            }

            // A conflicting host may just have been quiet, so probe before clearing its alert.
            let is_due =
                |(subject, alert): (&Subject, &Alert)| (alert.until <= Instant::now()).then(|| subject.clone());
            let due: Vec<_> = self.state().alerts.iter().filter_map(is_due).collect();
            for subject in due {
                if matches!(&subject, Subject::Conflict(id) if self.is_contested(id).await) {
                    self.state().alerts.entry(subject).and_modify(|alert| alert.until = Instant::now() + ALERT_TTL);
                } else {
                    self.clear(&subject);
                }
            }
        }
    }

    async fn is_contested(&self, id: &AddressId) -> bool {
        let Ok(links) = self.links().await else { return false };
        let Some(link) = links.with_address(id).filter(|_| self.state().held.contains_key(id)) else { return false };
        matches!(wire::holder(link, id.ip).await, Ok(Some(mac)) if !links.has_mac(mac))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unprobed_address_has_no_conflict_alert() {
        let (dir, ip) = (tempfile::tempdir().unwrap(), [10, 0, 0, 1].into());
        let addresses = Addresses::new(dir.path().to_owned(), [].into());
        for (unprobed, alerts) in [(None::<std::net::IpAddr>, 1), (Some(ip), 0)] {
            let mut spec = leaseward_state::server::ServerSpec::new(["true"]);
            spec.unprobed.extend(unprobed);
            addresses.set_settings(&[(&"web".parse().unwrap(), &spec)]);
            addresses.raise(Subject::Conflict(AddressId::new(ip, "eth0")), String::new());
            assert_eq!(addresses.state().alerts.len(), alerts);
        }
    }
}
