//! Watches this machine's links and publishes its network report.
//!
//! Invariant: a netlink event only triggers a new reading of all interfaces, so a lost event is harmless.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_state::limits::{NETWORK_ENTRIES_MAX, NETWORK_TEXT_BYTES_MAX};
use leaseward_state::network::{FaultyLink, LinkFault, NetworkReport, Route};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info, warn};

use super::link::{Link, Links, Subnet, host_prefix_len};
use super::link_health::{LinkHealth, Observation};
use super::netlink::Changes;
use super::survey::{Scope, Survey};
use super::{Addresses, HeldAddress};
use crate::os::clock::BootInstant;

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
    Test { is_ipv4: bool },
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
    jobs: BTreeMap<JobKey, (AbortHandle, watch::Sender<Scope>)>,
    /// The previous reading.
    links: Links,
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
            links: Links::default(),
            faults: BTreeMap::new(),
        };
        monitor.tasks.spawn(self.clone().review_alerts());

        loop {
            let links = match self.links().await {
                Ok(links) => links,
                Err(error) => {
                    warn!(%error, "cannot read the link state; retrying");
                    sleep(READ_RETRY_DELAY).await;
                    continue;
                }
            };
            let now = started.elapsed();
            let report = monitor.update(&links, now);
            monitor.repair(links);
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

    fn record_test(&self, interface: &str, is_ipv4: bool, result: LinkFault) {
        if self.state().test_results.insert((interface.to_owned(), is_ipv4), result) != Some(result) {
            self.inner.changed.notify_one();
        }
    }

    /// Returns what the test of each link needs to know, by interface and family.
    fn scopes(&self, links: &Links) -> BTreeMap<(String, bool), Scope> {
        let (state, mut scopes) = (self.state(), BTreeMap::<_, Scope>::new());
        for address in &state.expected {
            let chosen = links.choose(address.ip, address.interface.as_deref(), &self.inner.subnets);
            let Some(link) = chosen.ok().filter(|link| !link.is_loopback) else { continue };
            let is_ipv4 = address.ip.is_ipv4();
            let new = || Scope { sources: links.sources(&link.name, is_ipv4), ..Scope::default() };
            let scope = scopes.entry((link.name.clone(), is_ipv4)).or_insert_with(new);
            scope.floating.insert(address.ip);
            scope.gateways.extend(address.gateway);
            match state.held.get(&super::AddressId::new(address.ip, &link.name)) {
                Some(held) => scope.sources.extend(held.announcer_task.is_some().then(|| held.subnet())),
                None => scope.elsewhere.push(address.ip),
            }
        }
        scopes
    }

    /// Runs a job until cancelled, and restarts it after an error. A link that goes down and up between two readings
    /// fails the job's socket, although the monitor sees no change.
    async fn run_job(self, link: Link, job: Job, scopes: watch::Receiver<Scope>) {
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
                    let outcome = self.probe_gateway(&link, source, gateway, report).await;
                    if let Some(error) = outcome.err().filter(&mut is_new) {
                        warn!(interface, %gateway, %error, "cannot probe the gateway; only the link state counts");
                    }
                    report(true);
                }
                Job::Test { is_ipv4 } => {
                    let previous = self.state().test_results.get(&(interface.clone(), is_ipv4)).copied();
                    let survey = Survey::new(matches!(previous, Some(LinkFault::Answered | LinkFault::Silent)));
                    let report = |result| self.record_test(interface, is_ipv4, result);
                    let outcome = self.test_link(&link, is_ipv4, &scopes, survey, report).await;
                    if let Some(error) = outcome.err().filter(&mut is_new) {
                        warn!(interface, %error, "cannot probe the neighbours; only the link state counts");
                    }
                    report(LinkFault::Untestable);
                }
            }
            sleep(JOB_RETRY_DELAY).await;
        }
    }
}

impl Monitor<'_> {
    fn update(&mut self, links: &Links, now: Duration) -> NetworkReport {
        let scopes = self.addresses.scopes(links);
        let results = self.test_results(links, &scopes);

        // Copy these under one lock, and release it: `record_change` locks the state again.
        let (held, floating, silent, alerts): (Vec<_>, _, _, _) = {
            let state = self.addresses.state();
            let text = |text: &String| text[..text.floor_char_boundary(NETWORK_TEXT_BYTES_MAX)].to_owned();
            let alerts = state.alerts.values().map(|alert| text(&alert.text)).take(NETWORK_ENTRIES_MAX);
            (state.held.values().cloned().collect(), state.floating(), state.silent_gateways.clone(), alerts.collect())
        };
        self.reconcile_jobs(links, &held, scopes);

        let configured = self.addresses.inner.subnets.iter().map(Subnet::route);
        let mut explicit_routes: Vec<_> = self.unmapped(links, &held).into_iter().chain(configured).collect();
        explicit_routes.sort_by_key(|route| Reverse(route.prefix));
        let needed: BTreeSet<_> = (explicit_routes.iter().map(|route| &route.interface))
            .chain(held.iter().map(|held| &held.record.interface))
            .chain(self.gateways.keys().chain(results.keys()))
            .collect();
        let mut observations = links.observe();
        for name in needed {
            let link = observations.entry(name.clone()).or_insert_with(Observation::missing);
            link.needed = true;
            link.fault = (link.fault.or(silent.contains(name).then_some(LinkFault::NoGateway)))
                .or(results.get(name).copied().filter(|result| *result == LinkFault::Silent));
            self.record_change(name, link.fault);
        }

        self.health.update(observations, now);
        self.health.forget(&floating);
        NetworkReport { alerts, ..self.health.report(explicit_routes, results) }
    }

    /// Returns the result of each tested link. An answer in either family proves it.
    fn test_results(&self, links: &Links, scopes: &BTreeMap<(String, bool), Scope>) -> BTreeMap<String, LinkFault> {
        use LinkFault::{Answered, Silent, Unanswered, Untestable};
        let recorded = &mut self.addresses.state().test_results;
        recorded.retain(|key, _| scopes.contains_key(key));
        let results = scopes.keys().filter_map(|(name, _)| {
            let has =
                |result: &LinkFault| [true, false].iter().any(|it| recorded.get(&(name.clone(), *it)) == Some(result));
            let found = [Answered, Silent, Unanswered, Untestable].into_iter().find(has);
            Some((name.clone(), if links.get(name)?.mac.is_some() { found? } else { Untestable }))
        });
        results.collect()
    }

    /// Returns a route for each held address whose interface follows neither from its spec nor from a subnet.
    fn unmapped(&self, links: &Links, held: &[HeldAddress]) -> Vec<Route> {
        let state = self.addresses.state();
        let named: BTreeSet<_> = state.expected.iter().filter(|it| it.interface.is_some()).map(|it| it.ip).collect();
        let is_mapped = |ip, interface: &str| {
            named.contains(&ip)
                || links.choose(ip, None, &self.addresses.inner.subnets).is_ok_and(|it| it.name == interface)
        };
        let records = held.iter().map(|held| &held.record).filter(|it| !is_mapped(it.ip, &it.interface));
        records.map(|it| Subnet::new(it.ip, host_prefix_len(it.ip), &it.interface).route()).collect()
    }

    /// Restores at once the addresses and routes that a change has taken, instead of at the next renewal.
    fn repair(&mut self, links: Links) {
        let previous = std::mem::replace(&mut self.links, links);
        if previous == self.links {
            return;
        }
        let has_same_links = previous.has_same_links(&self.links);
        let servers: BTreeSet<_> = (self.addresses.state().held.iter())
            .filter(|(id, _)| !has_same_links || self.links.with_address(id).is_none())
            .map(|(_, held)| held.record.server.clone())
            .collect();
        if !servers.is_empty() {
            let addresses = self.addresses.clone();
            self.tasks.spawn(async move {
                if let Err(error) = addresses.extend_all(&servers, BootInstant(0)).await {
                    debug!(%error, "cannot restore an address yet");
                }
            });
        }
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
                self.addresses.announce_one(&held.record.id());
            }
        }
    }

    fn reconcile_jobs(&mut self, links: &Links, held: &[HeldAddress], scopes: BTreeMap<(String, bool), Scope>) {
        let with_neighbours = |name: &str| links.get(name).filter(|link| link.mac.is_some());
        let conflicts = held.iter().filter_map(|HeldAddress { record, .. }| {
            Some((with_neighbours(&record.interface)?, Job::Conflicts { is_ipv4: record.ip.is_ipv4() }, None))
        });
        let probes = self.gateways.iter().filter_map(|(name, &gateway)| {
            let nearest = links.sources(name, gateway.is_ipv4()).into_iter().min_by_key(|own| !own.contains(gateway));
            Some((links.get(name)?, Job::Gateway { source: nearest.as_ref().map(Subnet::address), gateway }, None))
        });
        let tests = (scopes.into_iter())
            .filter_map(|((name, is_ipv4), scope)| Some((with_neighbours(&name)?, Job::Test { is_ipv4 }, Some(scope))));
        let desired: BTreeMap<_, _> = (conflicts.chain(probes).chain(tests))
            .filter(|(link, ..)| link.fault.is_none())
            .map(|(link, job, scope)| (JobKey { index: link.index, mac: link.mac_or_zero().0, job }, (link, scope)))
            .collect();

        self.jobs.extract_if(.., |key, _| !desired.contains_key(key)).for_each(|(_, (task, _))| task.abort());
        while self.tasks.try_join_next().is_some() {}
        for (key, (link, scope)) in desired {
            let scope = scope.unwrap_or_default();
            let (_, scopes) = self.jobs.entry(key).or_insert_with(|| {
                let (sender, scopes) = watch::channel(scope.clone());
                (self.tasks.spawn(self.addresses.clone().run_job(link.clone(), key.job, scopes)), sender)
            });
            scopes.send_replace(scope);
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
        let loopback = addresses.links().await.unwrap().get("lo").unwrap().clone();
        // Without a source address, each run fails at once and reports the gateway as reachable.
        let job = Job::Gateway { source: None, gateway: [127, 0, 0, 2].into() };
        tokio::spawn(addresses.clone().run_job(loopback, job, watch::channel(Scope::default()).1));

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
