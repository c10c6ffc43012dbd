//! Injects and heals tolerated faults on real hosts.

use std::collections::BTreeMap;
use std::process::Child;
use std::time::Duration;

use futures_util::future::join_all;
use leaseward_raft::limits::SEGMENT_BYTES;
use leaseward_state::value::PEER_PORT;
use leaseward_test_support::tolerated::{Fault, Kind, LOSS_PERCENT, PACKET_BYTES_MAX, SLOW_LINK_KILOBITS};
use rustix::process::Signal;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::SPARE;
use crate::WAIT_MAX;
use crate::chaos::net::{LinkFault, LinkFaults};
use crate::chaos::observer::Observer;
use crate::etcd::Client;
use crate::hosts::delay::{Delay, Latency};
use crate::hosts::dns::Mode;
use crate::hosts::filter::Filter;
use crate::hosts::{CLIENT, HOSTS, Hosts};
use crate::key_load::KeyLoad;

/// Delays each commit that changes the `head` row, which stays locked meanwhile, as it does during a slow sync.
const SLOW_COMMITS: &str = "
    CREATE TABLE public.latency AS SELECT 0::float8 AS seconds;
    CREATE FUNCTION public.delay() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
        AS 'BEGIN PERFORM pg_sleep(seconds) FROM public.latency; RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER delay AFTER UPDATE ON leaseward.head INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION public.delay()";

/// The size of each value that `disk-full` writes.
const FILLER_BYTES: usize = 512 << 10;

/// A wall clock stays within 40 years of the true time, and so after 1970.
const OFFSET_SECONDS_MAX: i64 = 40 * 365 * 86_400;

pub(super) struct Injector<'a> {
    hosts: &'a mut Hosts,
    ttl: Duration,
    observer: Observer,
    bursts: mpsc::UnboundedSender<usize>,
    links: LinkFaults,
    /// The host of the latest fault of each kind.
    targets: BTreeMap<Kind, usize>,
    /// The ID in `links` of each active fault that filters packets.
    filters: BTreeMap<Kind, u64>,
    delay: Option<Delay>,
    load: Option<KeyLoad>,
    publish: Option<Child>,
    pub(super) key_requests: usize,
}

impl<'a> Injector<'a> {
    pub(super) async fn new(hosts: &'a mut Hosts, ttl: Duration, bursts: mpsc::UnboundedSender<usize>) -> Self {
        let (links, targets, filters) = Default::default();
        let injector = Self {
            observer: Observer::open(hosts),
            hosts,
            ttl,
            bursts,
            links,
            targets,
            filters,
            delay: None,
            load: None,
            publish: None,
            key_requests: 0,
        };
        injector.sql(SLOW_COMMITS).await;
        injector
    }

    /// Returns the host that a fault hits, and moves the leadership there if the fault needs that.
    pub(super) async fn choose_target(&mut self, fault: Fault) -> Result<usize, String> {
        if let Some(host) = (0..HOSTS.len()).find(|host| !self.hosts.is_agent_alive(*host)) {
            return Err(format!("the agent on {} exited", HOSTS[host]));
        }
        let any = fault.choice % HOSTS.len();
        match fault.kind {
            Kind::LeaderTransfer => self.lead((self.leader().await.unwrap_or(any) + 1) % HOSTS.len()).await,
            Kind::LeaderLoss => {
                self.lead(SPARE).await?;
                sleep(self.ttl / 2).await;
                Ok(SPARE)
            }
            Kind::LeaderPort | Kind::LeaderBacklog | Kind::LargePackets => Ok(self.leader().await.unwrap_or(any)),
            _ if fault.choice % 2 == 1 => Ok(self.leader().await.unwrap_or(any)),
            _ => Ok(any),
        }
    }

    /// Injects a fault. Returns how much of its duration is spent outside of the schedule's wait.
    pub(super) async fn begin(&mut self, fault: Fault, host: usize) -> Duration {
        let (began, variant) = (Instant::now(), fault.choice & 2 == 0);
        self.targets.insert(fault.kind, host);
        match fault.kind {
            Kind::ClockBack | Kind::ClockForward => {
                let sign = if fault.kind == Kind::ClockBack { -1 } else { 1 };
                let clock = self.hosts.wall_clock(host);
                let ahead = clock.ahead_seconds().round() as i64 + sign * fault.size.as_secs().max(1) as i64;
                clock.set(ahead.clamp(-OFFSET_SECONDS_MAX, OFFSET_SECONDS_MAX), 0);
            }
            Kind::Loss => self.filter(fault, &HOSTS, &Filter { loss_percent: LOSS_PERCENT, ..Filter::default() }),
            Kind::Blackout => {
                // The client and the database have the next two addresses.
                let others = (0..HOSTS.len() + 2).filter(|other| *other != host);
                let blocked_sources = others.map(|other| self.hosts.address(other)).collect();
                self.filter(fault, &HOSTS[host..=host], &Filter { blocked_sources, ..Filter::default() });
                return began.elapsed();
            }
            Kind::Delay => {
                let latency = Latency { least: fault.size * 3 / 4, jitter: fault.size / 4 };
                self.delay = Some(self.hosts.network().delay(HOSTS[host], latency));
                self.settle().await;
            }
            Kind::DiskStall => self.hosts.disk(host).freeze(),
            Kind::DiskSlow => self.hosts.disk(host).slow_down(fault.size),
            Kind::DiskFull => {
                self.hosts.disk(host).fill();
                self.outgrow_log(host).await;
            }
            Kind::LogStall => self.hosts.stall_logs(true),
            Kind::PlannedRestart => {
                self.hosts.stop_agent(host, self.ttl * if variant { 1 } else { 2 }).await;
                return began.elapsed();
            }
            Kind::AllDisksStall => {
                (0..HOSTS.len()).for_each(|host| self.hosts.disk(host).freeze());
                return began.elapsed();
            }
            Kind::DatabaseLatency => self.slow_commits(fault.size).await,
            Kind::DnsOutage => self.hosts.dns().set(if variant { Mode::Silent } else { Mode::Fails }),
            // `choose_target` has done it.
            Kind::LeaderTransfer => {}
            Kind::LeaderLoss => self.hosts.cut_off(host),
            Kind::LeaderPort => self.drop_packets(fault, host, format!("tcp dport {PEER_PORT}")),
            Kind::LeaderBacklog => self.drop_packets(fault, host, format!("tcp dport {PEER_PORT} tcp flags syn")),
            Kind::LargePackets => {
                self.drop_packets(fault, host, format!("meta length > {PACKET_BYTES_MAX}"));
                self.bursts.send((host + 1) % HOSTS.len()).ok();
            }
            Kind::SiteLink => {
                let other = (host + 1 + usize::from(variant)) % HOSTS.len();
                let links = [(host, other), (other, host)].map(|(on, from)| {
                    let filter = Filter { blocked_sources: [self.hosts.address(from)].into(), ..Filter::default() };
                    (HOSTS[on], LinkFault { filter, kilobits: None })
                });
                self.filters.insert(fault.kind, self.links.add(links.into(), self.hosts.network()));
            }
            Kind::BulkTransfer => {
                self.hosts.network().set_slow_link(HOSTS[host], true);
                let bytes = SLOW_LINK_KILOBITS as usize / 8 * fault.size.as_millis() as usize;
                self.publish = Some(self.hosts.publish_random(host, bytes));
            }
            Kind::Restart => {
                self.hosts.kill_agent(host);
                // The other half is for the startup.
                return fault.size / 2;
            }
            Kind::Requests => _ = self.bursts.send(host),
            Kind::Starvation => self.hosts.signal_agent(host, Signal::STOP),
            Kind::KeyLoad => {
                let node = self.hosts.all_etcd()[host];
                self.load = Some(self.hosts.network().within(CLIENT, || KeyLoad::start(node)));
            }
        }
        Duration::ZERO
    }

    /// Heals a fault. An interruption ends when every voter has caught up.
    pub(super) async fn end(&mut self, fault: Fault) -> Result<(), String> {
        let host = self.targets[&fault.kind];
        match fault.kind {
            Kind::ClockBack | Kind::ClockForward | Kind::LeaderTransfer | Kind::Requests => {}
            Kind::Loss
            | Kind::Blackout
            | Kind::LeaderPort
            | Kind::LeaderBacklog
            | Kind::LargePackets
            | Kind::SiteLink => {
                self.links.remove(self.filters[&fault.kind], self.hosts.network());
            }
            Kind::BulkTransfer => {
                self.hosts.network().set_slow_link(HOSTS[host], false);
                let publish = self.publish.take().expect("the fault has begun");
                let output = tokio::task::spawn_blocking(|| publish.wait_with_output()).await;
                let output = output.expect("it does not panic").expect("it is a child");
                if !output.status.success() {
                    return Err(format!("the publish failed: {}", String::from_utf8_lossy(&output.stderr)));
                }
            }
            Kind::Delay => {
                self.delay = None;
                self.settle().await;
            }
            Kind::DiskStall | Kind::AllDisksStall => (0..HOSTS.len()).for_each(|host| self.hosts.disk(host).thaw()),
            Kind::DiskSlow => self.hosts.disk(host).thaw(),
            Kind::DiskFull => self.hosts.disk(host).empty(),
            Kind::LogStall => self.hosts.stall_logs(false),
            Kind::PlannedRestart => self.hosts.start_agent(host),
            Kind::DatabaseLatency => self.slow_commits(Duration::ZERO).await,
            Kind::DnsOutage => self.hosts.dns().set(Mode::Works),
            Kind::LeaderLoss => self.hosts.plug_in(host),
            Kind::Restart => {
                self.hosts.start_agent(host);
                sleep(fault.size / 2).await;
            }
            Kind::Starvation => self.hosts.signal_agent(host, Signal::CONT),
            Kind::KeyLoad => self.key_requests += self.load.take().map_or(0, |load| load.served()),
        }
        match fault.kind {
            Kind::Restart
            | Kind::PlannedRestart
            | Kind::DiskFull
            | Kind::LeaderLoss
            | Kind::LeaderPort
            | Kind::LargePackets => self.until_caught_up(host).await,
            Kind::SiteLink => {
                join_all((0..HOSTS.len()).map(|host| self.until_caught_up(host))).await.into_iter().collect()
            }
            _ => Ok(()),
        }
    }

    /// Writes more than a log segment through another node, so that the voter on a full disk fails.
    async fn outgrow_log(&self, host: usize) {
        let (node, (done, written)) = (self.hosts.all_etcd()[(host + 1) % HOSTS.len()], oneshot::channel());
        let write = async move {
            let Ok(client) = Client::connect(node).await else { return };
            for _ in 0..SEGMENT_BYTES / FILLER_BYTES as u64 + 1 {
                timeout(WAIT_MAX, client.put("filler", vec![b'x'; FILLER_BYTES])).await.ok();
            }
        };
        self.hosts.network().spawn(CLIENT, move || {
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(write);
            done.send(()).ok();
        });
        written.await.ok();
    }

    async fn until_caught_up(&self, host: usize) -> Result<(), String> {
        let (deadline, url) = (Instant::now() + 2 * WAIT_MAX, format!("http://{}/readyz", self.hosts.all_apis()[host]));
        while self.hosts.fetch(&url).is_none() {
            if Instant::now() > deadline {
                return Err(format!("the voter on {} does not recover", HOSTS[host]));
            }
            sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }

    /// Waits after a link was rewired, which drops its packets for a moment.
    async fn settle(&self) {
        sleep(Duration::from_secs(1)).await;
    }

    fn filter(&mut self, fault: Fault, on: &[&'static str], filter: &Filter) {
        let links = on.iter().map(|host| (*host, LinkFault { filter: filter.clone(), kilobits: None })).collect();
        self.filters.insert(fault.kind, self.links.add(links, self.hosts.network()));
    }

    fn drop_packets(&mut self, fault: Fault, host: usize, expression: String) {
        self.filter(fault, &HOSTS[host..=host], &Filter { matching: [expression].into(), ..Filter::default() });
    }

    async fn slow_commits(&self, by: Duration) {
        self.sql(&format!("UPDATE public.latency SET seconds = {}", by.as_secs_f64())).await;
    }

    async fn sql(&self, statements: &str) {
        if let Some(database) = self.hosts.database() {
            database.server.lock().await.sql(statements).await;
        }
    }

    async fn leader(&self) -> Option<usize> {
        let cluster = self.observer.cluster(&HOSTS).await?;
        HOSTS.iter().position(|name| cluster["leader"] == *name)
    }

    /// Transfers the leadership to a host, and returns that host.
    async fn lead(&self, host: usize) -> Result<usize, String> {
        let deadline = Instant::now() + WAIT_MAX;
        while self.leader().await != Some(host) {
            let mut command = self.hosts.cli_command(&["node", "transfer-leader", "--to", HOSTS[host], "--yes"]);
            let output = tokio::task::spawn_blocking(move || command.output().expect("the binary starts"));
            let output = output.await.expect("it does not panic");
            if output.status.success() {
                break;
            }
            if Instant::now() > deadline {
                return Err(format!("cannot transfer the leadership: {}", String::from_utf8_lossy(&output.stderr)));
            }
            // A failed transfer is an interruption too.
            sleep(self.ttl / 2).await;
        }
        Ok(host)
    }
}
