//! Watches this machine's links and publishes its network report.
//!
//! Invariant: a netlink event only triggers a new reading of all interfaces, so a lost event is harmless.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_state::limits::NETWORK_ENTRIES_MAX;
use leaseward_state::network::{FaultyLink, LinkFault, NetworkReport, Route};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

use super::link::{Link, Links, Subnet, host_prefix_len};
use super::link_health::{LinkHealth, Observation};
use super::netlink::Changes;
use super::{Addresses, neighbours, read_links};

/// The shortest time between two readings, so that a burst of events costs one.
const READ_PAUSE: Duration = Duration::from_millis(20);

/// Delay before a failed reading is repeated.
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Delay before a failed job starts again.
const JOB_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A background task on one interface.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    Conflicts { is_ipv4: bool },
    Gateway { source: Option<IpAddr>, gateway: IpAddr },
}

/// Identifies a running job. A new interface index or hardware address restarts the job.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct JobKey {
    index: u32,
    mac: [u8; 6],
    job: Job,
}

struct Monitor<'a> {
    addresses: &'a Addresses,
    gateways: &'a BTreeMap<String, IpAddr>,
    health: LinkHealth,
    tasks: TaskSet<()>,
    jobs: BTreeMap<JobKey, AbortHandle>,
    /// The faults of the needed interfaces at the previous reading.
    faults: BTreeMap<String, LinkFault>,
}

impl Addresses {
    /// Publishes this machine's network problems whenever they change, until cancelled. `gateways` maps interfaces to
    /// the addresses that must answer on them. Run at most one monitor. Cancel safe.
    ///
    /// # Errors
    /// The kernel's link events cannot be received.
    pub async fn monitor(
        &self,
        gateways: &BTreeMap<String, IpAddr>,
        publish: &watch::Sender<Option<NetworkReport>>,
    ) -> io::Result<()> {
        let changes = Changes::subscribe()?;
        let started = Instant::now();
        let mut monitor = Monitor {
            addresses: self,
            gateways,
            health: LinkHealth::default(),
            tasks: TaskSet::new(),
            jobs: BTreeMap::new(),
            faults: BTreeMap::new(),
        };
        monitor.tasks.spawn(self.clone().review_alerts());

        loop {
            let links = match read_links().await {
                Ok(links) => links,
                Err(error) => {
                    warn!(%error, "cannot read the link state; retrying");
                    sleep(READ_RETRY_DELAY).await;
                    continue;
                }
            };
            let now = started.elapsed();
            let report = monitor.update(&links, now);
            publish.send_if_modified(|published| published.replace(report.clone()) != Some(report));

            sleep(READ_PAUSE).await;
            let due = monitor.health.next_change(now);
            tokio::select! {
                changed = changes.next() => changed?,
                () = self.inner.changed.notified() => {}
                () = sleep_until(started + due.unwrap_or_default()), if due.is_some() => {}
            }
        }
    }

    fn record_gateway(&self, interface: &str, is_reachable: bool) {
        let silent = &mut self.state().silent_gateways;
        let has_changed = if is_reachable { silent.remove(interface) } else { silent.insert(interface.to_owned()) };
        if has_changed {
            self.inner.changed.notify_one();
        }
    }

    /// Runs a job until cancelled, and restarts it after an error. A link that goes down and up between two readings
    /// fails the job's socket, although the monitor sees no change.
    async fn run_job(self, link: Link, job: Job) {
        let interface = &link.name;
        let mut last_error = None;
        let mut is_new = |error: &io::Error| last_error.replace(error.to_string()) != last_error;
        loop {
            match job {
                Job::Conflicts { is_ipv4 } => {
                    if let Some(error) = self.watch_conflicts(&link, is_ipv4).await.err().filter(&mut is_new) {
                        warn!(interface, %error, "cannot watch for address conflicts");
                    }
                }
                Job::Gateway { source, gateway } => {
                    let report = |is_reachable| self.record_gateway(interface, is_reachable);
                    let outcome = neighbours::probe_gateway(&link, source, gateway, report).await;
                    if let Some(error) = outcome.err().filter(&mut is_new) {
                        warn!(interface, %gateway, %error, "cannot probe the gateway; only the link state counts");
                    }
                    report(true);
                }
            }
            sleep(JOB_RETRY_DELAY).await;
        }
    }
}

impl Monitor<'_> {
    fn update(&mut self, links: &Links, now: Duration) -> NetworkReport {
        // Copy all three under one lock, and release it: `record_change` locks the state again.
        let (held, silent, alerts): (Vec<_>, _, _) = {
            let state = self.addresses.state();
            let held = state.held.iter().map(|(ip, held)| Route {
                network: *ip,
                prefix: host_prefix_len(*ip),
                interface: held.record.interface.clone(),
                lost: false,
            });
            let alerts = state.alerts.values().map(|alert| alert.text.clone()).take(NETWORK_ENTRIES_MAX);
            (held.collect(), state.silent_gateways.clone(), alerts.collect())
        };
        self.reconcile_jobs(links, &held);

        let mut explicit_routes: Vec<_> =
            held.into_iter().chain(self.addresses.inner.subnets.iter().map(Subnet::route)).collect();
        explicit_routes.sort_by_key(|route| Reverse(route.prefix));
        let needed: BTreeSet<_> =
            explicit_routes.iter().map(|route| &route.interface).chain(self.gateways.keys()).collect();
        let mut observations = links.observe();
        for name in needed {
            let link = observations.entry(name.clone()).or_insert_with(Observation::missing);
            link.needed = true;
            link.fault = link.fault.or(silent.contains(name).then_some(LinkFault::NoGateway));
            self.record_change(name, link.fault);
        }

        self.health.update(observations, now);
        NetworkReport { alerts, ..self.health.report(explicit_routes) }
    }

    fn record_change(&mut self, interface: &str, fault: Option<LinkFault>) {
        if let Some(fault) = fault {
            if self.faults.insert(interface.to_owned(), fault) != Some(fault) {
                warn!("{}", FaultyLink { interface, fault });
            }
        } else if self.faults.remove(interface).is_some() {
            info!(interface, "link recovered");
            // Neighbours may have given up on the addresses meanwhile.
            let held: Vec<_> = self.addresses.state().held.values().cloned().collect();
            for held in held.iter().filter(|held| held.record.interface == interface && held.announcer_task.is_some()) {
                self.addresses.announce_one(held.record.ip);
            }
        }
    }

    fn reconcile_jobs(&mut self, links: &Links, held: &[Route]) {
        let conflicts = held.iter().filter_map(|route| {
            let link = links.get(&route.interface).filter(|link| link.mac.is_some())?;
            Some((link, Job::Conflicts { is_ipv4: route.network.is_ipv4() }))
        });
        let probes = self.gateways.iter().filter_map(|(name, &gateway)| {
            Some((links.get(name)?, Job::Gateway { source: links.source(name, gateway), gateway }))
        });
        let desired = conflicts.chain(probes).filter(|(link, _)| link.fault.is_none());
        let desired: BTreeMap<_, _> =
            desired.map(|(link, job)| (JobKey { index: link.index, mac: link.mac_or_zero().0, job }, link)).collect();

        self.jobs.extract_if(.., |key, _| !desired.contains_key(key)).for_each(|(_, task)| task.abort());
        while self.tasks.try_join_next().is_some() {}
        for (key, link) in desired {
            self.jobs
                .entry(key)
                .or_insert_with(|| self.tasks.spawn(self.addresses.clone().run_job(link.clone(), key.job)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failed_job_is_restarted() {
        let dir = tempfile::tempdir().unwrap();
        let addresses = Addresses::new(dir.path().to_owned(), [].into());
        let loopback = read_links().await.unwrap().get("lo").unwrap().clone();
        // Without a source address, each run fails at once and reports the gateway as reachable.
        let job = Job::Gateway { source: None, gateway: [127, 0, 0, 2].into() };
        tokio::spawn(addresses.clone().run_job(loopback, job));

        let deadline = Instant::now() + 30 * JOB_RETRY_DELAY;
        for run in 1..=2 {
            addresses.record_gateway("lo", false);
            while !addresses.state().silent_gateways.is_empty() {
                assert!(Instant::now() < deadline, "run {run} did not start");
                sleep(READ_PAUSE).await;
            }
        }
    }
}
