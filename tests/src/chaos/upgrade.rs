//! Graceful rolling restarts of all agents, on the same release or a newer one.
//!
//! A host keeps its original release until its turn, even across other restarts, so old agents also start among new
//! ones. An upgrade that begins always completes, and leaves the cluster at the newest feature level.

use std::time::Duration;

use leaseward_state::feature::FEATURE_LEVEL;
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use super::faults::{Faults, REJOIN_TIMEOUT};
use super::nemesis::Fault;
use crate::history::number;
use crate::hosts::Hosts;

/// An agent that does not stop within this time is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// An upgrade must finish within this time after the last host has its release, or after all faults end, because every
/// node must respond.
const FINISHED_WITHIN: Duration = Duration::from_secs(20);

/// The interval between retries.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The result of an upgrade.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Upgraded {
    /// The cluster's feature level before.
    pub from: u64,
    /// And after.
    pub to: u64,
    /// How often an agent of the older release was started while others were newer.
    pub mixed_version_starts: usize,
}

impl Faults<'_> {
    /// Restarts the agents one at a time, each once there is a leader again. Skips those that another fault holds.
    /// Returns how many were restarted.
    pub(super) async fn restart_all(&self, fault: &Fault) -> usize {
        let mut restarted = 0;
        for host in fault.order.iter().copied() {
            if !self.reserved_hosts.borrow_mut().insert(host) {
                println!("{} is not restarted: it has its fault", self.names[host]);
                continue;
            }
            self.restart(host).await;
            self.reserved_hosts.borrow_mut().remove(&host);
            restarted += 1;
        }
        restarted
    }

    /// Upgrades and restarts the hosts one at a time, each as soon as no other fault holds it. Then finishes the
    /// upgrade, and returns a description.
    pub(super) async fn upgrade_all(&self, fault: &Fault) -> String {
        let before = self.feature_level().await;
        let mut left = fault.order.clone();
        let mut done = Vec::new();
        while !left.is_empty() {
            let free = left.iter().position(|host| !self.reserved_hosts.borrow().contains(host));
            let Some(free) = free else {
                // Every fault ends eventually.
                sleep(Duration::from_millis(50)).await;
                continue;
            };
            let host = left.remove(free);
            self.reserved_hosts.borrow_mut().insert(host);
            self.hosts.borrow_mut().set_binary(host, crate::binary());
            self.restart(host).await;
            self.reserved_hosts.borrow_mut().remove(&host);
            done.push(self.names[host]);
        }
        let deadline = Instant::now() + FINISHED_WITHIN;
        let reason = loop {
            let mut command = self.hosts.borrow().cli_command(&FINISH);
            // Other faults continue meanwhile.
            let output = tokio::task::spawn_blocking(move || command.output().expect("the binary starts"));
            let output = output.await.expect("it does not panic");
            if output.status.success() {
                break None;
            }
            if Instant::now() > deadline {
                break Some(String::from_utf8_lossy(&output.stderr).trim().to_owned());
            }
            sleep(RETRY_INTERVAL).await;
        };
        let after = self.feature_level().await;
        self.upgraded.set(Some(Upgraded { from: before, to: after, mixed_version_starts: 0 }));
        let ended =
            reason.map_or_else(|| format!("and is at level {after}"), |reason| format!("not ended yet: {reason}"));
        format!("{} in this order; the cluster was at level {before}, {ended}", done.join(", "))
    }

    /// Stops a host's agent gracefully, and starts it again. The caller has reserved the host.
    async fn restart(&self, host: usize) {
        self.expected_exits.borrow_mut().insert(host);
        self.signal_agent(host, Signal::TERM);
        let exits = async {
            while self.hosts.borrow_mut().is_agent_alive(host) {
                sleep(Duration::from_millis(20)).await;
            }
        };
        if timeout(STOP_TIMEOUT, exits).await.is_err() {
            self.exits.borrow_mut().record_problem(format!("{} did not stop on request", self.names[host]));
        }
        self.exits.borrow_mut().check_exit(&mut self.hosts.borrow_mut(), host);
        self.hosts.borrow_mut().kill_agent(host);
        self.hosts.borrow_mut().start_agent(host);
        self.expected_exits.borrow_mut().remove(&host);
        self.until_up(self.names.len(), REJOIN_TIMEOUT).await;
    }

    /// Returns the highest feature level to which any node knows that the cluster was raised; 0 if those events are
    /// gone.
    async fn feature_level(&self) -> u64 {
        let responses = self.observer.get_json(LEVELS).await;
        responses.iter().map(|(_, events)| raised_to(events)).max().unwrap_or(0)
    }
}

const FINISH: [&str; 6] = ["node", "upgrade", "--finish", "--yes", "--timeout", "5s"];
const LEVELS: &str = "/v1/events?kinds=cluster&limit=1000";

fn raised_to(events: &Value) -> u64 {
    let items = events["items"].as_array().into_iter().flatten();
    let raised = items.filter(|item| item["data"]["event"] == "feature_level_raised");
    raised.filter_map(|item| number(&item["data"]["level"])).max().unwrap_or(0)
}

/// Finishes an upgrade after all faults have ended. Returns its result, and any problems with it.
pub(super) fn finish(hosts: &Hosts, during_faults: Option<Upgraded>) -> (Option<Upgraded>, Vec<String>) {
    let Some(mut upgraded) = during_faults else {
        return (None, vec!["the run ended before the upgrade".to_owned()]);
    };
    upgraded.mixed_version_starts = hosts.mixed_version_starts();
    // It may be ended already; then nothing is left to do, and that is no error.
    let output = hosts.cli(&FINISH);
    upgraded.to = upgraded.to.max(hosts.get(LEVELS).as_ref().map_or(0, raised_to));
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return (Some(upgraded), vec![format!("the upgrade cannot be ended: {stderr}")]);
    }
    let newest = u64::from(FEATURE_LEVEL);
    let mismatch =
        (upgraded.to != newest).then(|| format!("the cluster is at level {}, and not {newest}", upgraded.to));
    (Some(upgraded), mismatch.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_cluster_is_at_the_greatest_level_that_it_was_raised_to() {
        let raised = |level: u64| json!({ "data": { "event": "feature_level_raised", "level": level } });
        let other = json!({ "data": { "event": "policy_changed", "level": 9 } });
        assert_eq!(raised_to(&json!({ "items": [raised(2), other, raised(3)] })), 3);
        assert_eq!(raised_to(&json!({ "items": [] })), 0);
    }
}
