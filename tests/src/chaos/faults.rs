//! Injects and heals the scheduled faults.
//!
//! The history records each fault from injection until it is fully healed. Faults may overlap, but a host has at most
//! one host-wide fault (power, disk, agent) at a time, and healing one fault never ends another. An agent that exits is
//! restarted, as by a service manager, and the exit must have a known reason.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashSet, VecDeque};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::sync::RwLock;
use tokio::time::{Instant, interval, sleep, sleep_until, timeout_at};

use super::exits::AgentExits;
use super::nemesis::{Fault, Nemesis, Target};
use super::net::{LinkFault, LinkFaults};
use super::observer::Observer;
use super::upgrade::Upgraded;
use super::{OTHER_CLIENT, boot_clock, database, wall};
use crate::history::{History, Record, op};
use crate::hosts::Hosts;
use crate::hosts::database::DATABASE;
use crate::hosts::delay::Latency;
use crate::hosts::filter::Filter;
use crate::hosts::outage::quarantined;
use crate::signal;
use crate::stamps::boot_ns;

/// The time that a restarted node needs for its startup check for a disk rollback.
const ROLLBACK_CHECK_TIME: Duration = Duration::from_secs(2);

/// The time that a node may take to replay its log after a power cut, on a busy machine. A node that is quarantined
/// later than this is never replaced, which fails the run.
const RECOVERS_WITHIN: Duration = Duration::from_secs(60);

/// An agent that was started has a leader again within this, or the next one is started all the same.
pub(super) const REJOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A node that joined, or was silent, has its vote within this.
const VOTES_WITHIN: Duration = Duration::from_secs(25);

/// The timeout for removing a node whose host is gone. Other faults may prevent the removal.
const REMOVED_WITHIN: Duration = Duration::from_secs(40);

/// The timeout for reserving a host for a fault. It is longer than other faults last.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval at which agents are checked for unprompted exits.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The send rate of every host while links are throttled, in kilobits a second.
const THROTTLED_KILOBITS: u32 = 1_000;

/// Injects the faults.
pub(super) struct Faults<'a> {
    /// Never borrowed across an await.
    pub(super) hosts: RefCell<&'a mut Hosts>,
    pub(super) names: Vec<&'static str>,
    pub(super) observer: Observer,
    history: History,
    began: Instant,
    /// To the hosts, and what is wrong with them.
    links: RefCell<LinkFaults>,
    /// Hosts that a fault has reserved.
    pub(super) reserved_hosts: RefCell<BTreeSet<usize>>,
    /// Hosts whose agents are expected to exit, because a fault is stopping them.
    pub(super) expected_exits: RefCell<BTreeSet<usize>>,
    /// Held for writing by an exclusive fault, and for reading by every other active fault.
    exclusive_lock: RwLock<()>,
    /// Agents that ended by themselves.
    pub(super) exits: RefCell<AgentExits>,
    /// The number of agents that were verified to use the wall clock set for them.
    pub(super) clocks_verified: Cell<usize>,
    /// A message for each agent that reported a different clock.
    pub(super) clock_mismatches: RefCell<Vec<String>>,
    /// Shims that were killed or stopped without anything else on their host.
    pub(super) shims_hit: Cell<usize>,
    /// The result of the upgrade, once it has finished.
    pub(super) upgraded: Cell<Option<Upgraded>>,
}

impl<'a> Faults<'a> {
    pub(super) fn new(hosts: &'a mut Hosts, history: History) -> Self {
        let (names, observer) = (hosts.names().to_vec(), Observer::open(hosts));
        Self {
            observer,
            hosts: RefCell::new(hosts),
            names,
            history,
            began: Instant::now(),
            links: RefCell::default(),
            reserved_hosts: RefCell::default(),
            expected_exits: RefCell::default(),
            exclusive_lock: RwLock::new(()),
            exits: RefCell::default(),
            clocks_verified: Cell::new(0),
            clock_mismatches: RefCell::default(),
            shims_hit: Cell::new(0),
            upgraded: Cell::new(None),
        }
    }

    /// Runs a schedule for this long, with at most `overlap` concurrent faults, until the last one is healed. If
    /// healing overruns, later faults are delayed, and after the end only kinds that have not occurred yet are
    /// injected. A fault that had no effect is tried once more.
    pub(super) async fn run_schedule(&self, faults: &[Fault], duration: Duration, overlap: usize) {
        let began = self.began;
        let end = began + duration;
        let mut late = Duration::ZERO;
        let mut running = FuturesUnordered::new();
        let mut ticker = interval(POLL_INTERVAL);
        let mut left: VecDeque<(Duration, &Fault)> = faults.iter().map(|fault| (fault.after, fault)).collect();
        let last = left.back().map_or(Duration::ZERO, |(after, _)| *after);
        let (mut injected, mut retried) = (HashSet::new(), HashSet::new());
        loop {
            let is_too_late =
                |(after, fault): &(Duration, &Fault)| began + *after + late >= end && injected.contains(&fault.nemesis);
            while left.front().is_some_and(is_too_late) {
                left.pop_front();
            }
            let due = left.front().map(|(after, _)| began + *after + late);
            let may_begin = due.is_some() && running.len() < overlap;
            tokio::select! {
                biased;
                () = sleep_until(due.unwrap_or(end)), if may_begin || (due.is_none() && Instant::now() < end) => {
                    if let Some((after, fault)) = left.pop_front() {
                        late = began.elapsed().saturating_sub(after);
                        injected.insert(fault.nemesis);
                        running.push(self.run(fault));
                    }
                }
                Some((fault, met)) = running.next(), if !running.is_empty() => {
                    if !met && retried.insert(fault.nemesis) {
                        injected.remove(&fault.nemesis);
                        left.push_back((last, fault));
                    }
                }
                _ = ticker.tick() => self.restart_exited(),
            }
            if running.is_empty() && left.is_empty() && Instant::now() >= end {
                return;
            }
        }
    }

    fn restart_exited(&self) {
        let mut hosts = self.hosts.borrow_mut();
        for host in 0..self.names.len() {
            if !self.expected_exits.borrow().contains(&host) {
                self.exits.borrow_mut().restart_exited(&mut hosts, host);
            }
        }
    }

    /// Injects a fault, waits, and heals it. Returns whether it had an effect.
    async fn run<'f>(&self, fault: &'f Fault) -> (&'f Fault, bool) {
        let (_alone, _together) = match fault.nemesis.is_exclusive() {
            true => (Some(self.exclusive_lock.write().await), None),
            false => (None, Some(self.exclusive_lock.read().await)),
        };
        let preferred = match fault.target {
            Target::Host(host) if fault.nemesis != Nemesis::Isolate => host,
            _ => self.leader().await.unwrap_or(fault.order[0]),
        };
        let preferred = if fault.nemesis == Nemesis::Churn { preferred.max(1) } else { preferred };
        let reserved =
            if needs_exclusive_host(fault.nemesis) { self.take(preferred, fault).await } else { Some(preferred) };
        let name = match fault.nemesis {
            Nemesis::DatabaseKill | Nemesis::DatabasePause | Nemesis::DatabaseCutAll => DATABASE,
            _ => self.names[reserved.unwrap_or(preferred)],
        };
        let record = Record::begin(op::FAULT, 0, name, fault.nemesis.name(), boot_ns());
        let Some(host) = reserved else {
            let reason = "every possible host has a fault, or no server";
            println!("{:>7.1} s  {}: {reason}", self.began.elapsed().as_secs_f64(), fault.nemesis.name());
            self.history.add(record.failed(boot_ns(), json!({ "what": reason })));
            return (fault, false);
        };
        println!(
            "{:>7.1} s  {} {name}, for {:.1} s",
            self.began.elapsed().as_secs_f64(),
            fault.nemesis.name(),
            fault.duration.as_secs_f64()
        );
        if needs_exclusive_host(fault.nemesis) {
            self.exits.borrow_mut().fault_injected(host, fault.nemesis);
        }
        let injected = self.inject_and_heal(fault, host, Instant::now() + fault.duration).await;
        self.exits.borrow_mut().fault_healed(host, fault.nemesis);
        if needs_exclusive_host(fault.nemesis) {
            self.reserved_hosts.borrow_mut().remove(&host);
        }
        let details =
            |detail: Option<String>| json!({ "strength": fault.strength, "order": fault.order, "what": detail });
        let hit = injected.is_ok();
        self.history.add(match injected {
            Ok(detail) => record.done(boot_ns(), details(detail)),
            Err(Missed(reason)) => {
                println!("{:>7.1} s  {} {name}: {reason}", self.began.elapsed().as_secs_f64(), fault.nemesis.name());
                record.failed(boot_ns(), details(Some(reason.to_owned())))
            }
        });
        (fault, hit)
    }

    /// Reserves a host for a fault: this one, or the next suitable one. It waits for one, because other faults end and
    /// servers start.
    async fn take(&self, preferred: usize, fault: &Fault) -> Option<usize> {
        let deadline = Instant::now() + RESERVE_TIMEOUT;
        loop {
            let found = self.free(preferred, fault);
            if found.is_some() || Instant::now() > deadline {
                return found;
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    fn free(&self, preferred: usize, fault: &Fault) -> Option<usize> {
        let mut reserved_hosts = self.reserved_hosts.borrow_mut();
        let is_spared = |host: usize| match fault.nemesis {
            // The first host has no peer to join.
            Nemesis::Churn => host == 0,
            // Where no server runs there is nothing to break.
            Nemesis::KillShims | Nemesis::PauseShims => self.hosts.borrow().shims(host).is_empty(),
            _ => false,
        };
        let is_excluded = |host: usize| reserved_hosts.contains(&host) || is_spared(host);
        let is_eligible = |host: &usize| !is_excluded(*host);
        let host = std::iter::once(preferred).chain(fault.order.iter().copied()).find(is_eligible)?;
        reserved_hosts.insert(host);
        Some(host)
    }

    async fn leader(&self) -> Option<usize> {
        let cluster = self.observer.cluster(&self.names).await?;
        let name = cluster["leader"].as_str()?;
        self.names.iter().position(|candidate| *candidate == name)
    }

    /// Returns a fault in which a host receives nothing from some others.
    fn drop_from(&self, host: usize, to: impl IntoIterator<Item = usize>) -> (&'static str, LinkFault) {
        let hosts = self.hosts.borrow();
        let blocked_sources: BTreeSet<_> =
            to.into_iter().filter(|other| *other != host).map(|other| hosts.address(other)).collect();
        (self.names[host], LinkFault { filter: Filter { blocked_sources, ..Filter::default() }, kilobits: None })
    }

    /// Returns the faults of the links between hosts.
    fn link_faults(&self, fault: &Fault, host: usize) -> Vec<(&'static str, LinkFault)> {
        let all = 0..self.names.len();
        let on_all_links = |link_fault: &LinkFault| self.names.iter().map(|name| (*name, link_fault.clone())).collect();
        match fault.nemesis {
            Nemesis::Partition => {
                let (first, other) = fault.order.split_at(self.names.len() / 2);
                let side = |first: &[usize], other: &[usize]| -> Vec<_> {
                    first.iter().map(|host| self.drop_from(*host, other.iter().copied())).collect()
                };
                [side(first, other), side(other, first)].concat()
            }
            Nemesis::Isolate => {
                let others = all.clone().filter(|other| *other != host).map(|other| self.drop_from(other, [host]));
                std::iter::once(self.drop_from(host, all.clone())).chain(others).collect()
            }
            Nemesis::OneWay => {
                let other = fault.order.iter().copied().find(|other| *other != host).unwrap_or(host);
                // At random, the leader either receives nothing or reaches no other node.
                let (receiver, to) = if fault.strength.is_multiple_of(2) { (host, other) } else { (other, host) };
                vec![self.drop_from(receiver, [to])]
            }
            Nemesis::Loss => {
                let filter = Filter { loss_percent: fault.strength, ..Filter::default() };
                on_all_links(&LinkFault { filter, kilobits: None })
            }
            Nemesis::Slow => {
                vec![(
                    self.names[host],
                    LinkFault { kilobits: Some(u32::from(fault.strength) * 20), ..LinkFault::default() },
                )]
            }
            Nemesis::Narrow => on_all_links(&LinkFault { kilobits: Some(THROTTLED_KILOBITS), ..LinkFault::default() }),
            _ => Vec::new(),
        }
    }

    /// Injects a fault, and heals it on schedule. Returns its description, or why it had no effect.
    async fn inject_and_heal(&self, fault: &Fault, host: usize, until: Instant) -> Result<Option<String>, Missed> {
        let name = self.names[host];
        match fault.nemesis {
            Nemesis::Partition
            | Nemesis::Isolate
            | Nemesis::OneWay
            | Nemesis::Loss
            | Nemesis::Slow
            | Nemesis::Narrow => {
                let id = self.links.borrow_mut().add(self.link_faults(fault, host), self.hosts.borrow().network());
                sleep_until(until).await;
                self.links.borrow_mut().remove(id, self.hosts.borrow().network());
            }
            Nemesis::DatabaseKill | Nemesis::DatabasePause => {
                missed_if(!database::interrupt(&self.hosts, fault).await, "the database still answered")?;
            }
            Nemesis::DatabaseCutOne | Nemesis::DatabaseCutAll => {
                missed_if(!database::cut(&self.hosts, &self.links, fault, host).await, "the database was reachable")?;
            }
            Nemesis::Latency => {
                let (on, latency) = latency(fault, host, self.names.len());
                // The delays last for as long as these guards are held.
                let delays: Vec<_> =
                    on.iter().map(|host| self.hosts.borrow().network().delay(self.names[*host], latency)).collect();
                sleep_until(until).await;
                let frames: u64 = delays.iter().map(crate::hosts::delay::Delay::forwarded).sum();
                missed_if(frames == 0, "no frame passed meanwhile")?;
                return Ok(Some(format!("{frames} frames, {latency:?} on {} cables", delays.len())));
            }
            Nemesis::Clients => {
                self.hosts.borrow().network().set_cable(OTHER_CLIENT, false);
                sleep_until(until).await;
                self.hosts.borrow().network().set_cable(OTHER_CLIENT, true);
            }
            Nemesis::Flap => {
                while Instant::now() < until {
                    self.hosts.borrow_mut().cut_off(host);
                    sleep(Duration::from_millis(u64::from(fault.strength) * 20)).await;
                    self.hosts.borrow_mut().plug_in(host);
                    sleep(Duration::from_millis(u64::from(fault.strength) * 30)).await;
                }
            }
            Nemesis::Pause => {
                missed_if(!self.signal_agent(host, Signal::STOP), "its agent had ended")?;
                sleep_until(until).await;
                self.signal_agent(host, Signal::CONT);
            }
            Nemesis::PauseHost => {
                self.signal_host(host, Signal::STOP);
                sleep_until(until).await;
                self.signal_host(host, Signal::CONT);
            }
            Nemesis::Kill => {
                let mut hosts = self.hosts.borrow_mut();
                hosts.kill_agent(host);
                hosts.start_agent(host);
            }
            Nemesis::KillShims => {
                let shims = self.signal_shims(host, Signal::KILL)?;
                return Ok(Some(format!("{} shims", shims.len())));
            }
            Nemesis::PauseShims => {
                let shims = self.signal_shims(host, Signal::STOP)?;
                sleep_until(until).await;
                shims.iter().for_each(|shim| signal(*shim, Signal::CONT));
                return Ok(Some(format!("{} shims", shims.len())));
            }
            Nemesis::Power => {
                let lost = u64::from(fault.strength) << 32 | fault.after.as_millis() as u64;
                self.hosts.borrow_mut().power_cut(host, lost);
                sleep_until(until).await;
                self.boot(fault, host);
            }
            Nemesis::DiskFull => {
                self.hosts.borrow_mut().disk(host).fill();
                sleep_until(until).await;
                self.hosts.borrow_mut().disk(host).empty();
            }
            Nemesis::DiskStall => {
                self.hosts.borrow_mut().disk(host).freeze();
                sleep_until(until).await;
                self.hosts.borrow_mut().disk(host).thaw();
            }
            Nemesis::LostFsync => return self.lose_syncs(fault, host).await.map(Some),
            Nemesis::WallClock => {
                let step = wall::step(fault);
                self.hosts.borrow_mut().wall_clock(host).set(step.seconds, step.rate);
                // An agent that an earlier fault stopped may still be starting when a short fault ends.
                let observed =
                    timeout_at(until + Duration::from_secs(3), self.clock_of_agent(host)).await.ok().flatten();
                let ahead = self.hosts.borrow_mut().wall_clock(host).ahead_seconds();
                match observed {
                    Some(reported) if wall::matches_offset(reported, ahead) => {
                        self.clocks_verified.set(self.clocks_verified.get() + 1);
                    }
                    Some(reported) => {
                        self.clock_mismatches
                            .borrow_mut()
                            .push(format!("{name} is {ahead:.0} s ahead, and its agent {reported:.0} s"));
                    }
                    None => {}
                }
                sleep_until(until).await;
                if step.is_set_right {
                    self.hosts.borrow_mut().wall_clock(host).set(0, 0);
                }
                missed_if(observed.is_none(), "its agent never reported its clock")?;
                return Ok(Some(format!("{step:?}; its agent reported {observed:.1?}")));
            }
            Nemesis::Restart => {
                let restarted = self.restart_all(fault).await;
                missed_if(restarted == 0, "every host had its fault")?;
                return Ok(Some(format!("{restarted} agents")));
            }
            Nemesis::Upgrade => return Ok(Some(self.upgrade_all(fault).await)),
            Nemesis::Churn => {
                // One that was replaced a moment ago has no vote yet, and then the others could not do without this
                // one.
                missed_if(!self.until_up(self.names.len(), VOTES_WITHIN).await, "not every node votes")?;
                self.hosts.borrow_mut().power_off(host);
                let is_removed = self.removed(name).await;
                sleep_until(until).await;
                if is_removed {
                    self.hosts.borrow_mut().wipe(host);
                }
                self.boot(fault, host);
                missed_if(!is_removed, "it could not be removed")?;
            }
        }
        Ok(None)
    }

    /// Restores a host's power. Its boot clock restarts, as any machine's does.
    fn boot(&self, fault: &Fault, host: usize) {
        let mut hosts = self.hosts.borrow_mut();
        hosts.network_mut().set_boot_clock(self.names[host], boot_clock(u64::from(fault.strength), host));
        hosts.power_on(host);
    }

    /// Makes a disk lose its syncs, cuts its host's power, and restarts it with what the disk really has. If its peers
    /// know that it had acknowledged more, it is replaced, as an operator would do. Otherwise no committed write was
    /// lost.
    async fn lose_syncs(&self, fault: &Fault, host: usize) -> Result<String, Missed> {
        let all = self.names.len();
        // Wait until every acknowledged write is replicated.
        missed_if(
            !self.until_up(all, VOTES_WITHIN).await,
            "not every node votes, so the lost writes might have no other copy",
        )?;
        self.hosts.borrow_mut().disk(host).ignore_syncs();
        // Its time counts from here: the wait for the voters and the copy of the disk may have taken all that was
        // planned.
        self.until_all_advance(REJOIN_TIMEOUT).await;
        sleep(fault.duration / 2).await;
        self.hosts.borrow_mut().power_off_and_roll_back(host);
        sleep(fault.duration / 2).await;
        // Wait until the writes that only this host had are replicated again.
        let others_up = self.until_up(all - 1, REJOIN_TIMEOUT).await;
        self.boot(fault, host);
        if self.hosts.borrow().database().is_some() {
            return Ok("it must catch up from the database, without being replaced".to_owned());
        }
        let deadline = Instant::now() + RECOVERS_WITHIN;
        let reason = loop {
            let reason = self.quarantined(host).await;
            if reason.is_some() || Instant::now() > deadline {
                break reason;
            }
            if self.count_up().await == all {
                // It responds before its startup check has finished.
                sleep(ROLLBACK_CHECK_TIME).await;
                break self.quarantined(host).await;
            }
            sleep(Duration::from_millis(50)).await;
        };
        if reason.is_some() {
            self.expected_exits.borrow_mut().insert(host);
            self.hosts.borrow_mut().power_off(host);
            self.hosts.borrow_mut().replace(host);
            self.expected_exits.borrow_mut().remove(&host);
        }
        let others = if others_up { "" } else { "; some other nodes were down" };
        missed_if(reason.is_none(), "no peer knows of a write that it lost")?;
        Ok(format!("{}{others}", reason.unwrap_or_default()))
    }

    /// Returns by how many seconds a host's agent is ahead of the machine's clock, or `None` if it does not report
    /// that.
    async fn clock_of_agent(&self, host: usize) -> Option<f64> {
        loop {
            let pages = self.observer.pages("/metrics").await;
            if let Some((_, page)) = pages.iter().find(|(queried, _)| *queried == host) {
                return wall::ahead(page);
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Sends a signal to the shims of a host's servers, and to nothing else. Returns them.
    fn signal_shims(&self, host: usize, sig: Signal) -> Result<Vec<u32>, Missed> {
        let shims = self.hosts.borrow().shims(host);
        missed_if(shims.is_empty(), "its servers had ended")?;
        shims.iter().for_each(|shim| signal(*shim, sig));
        self.shims_hit.set(self.shims_hit.get() + shims.len());
        Ok(shims)
    }

    /// Returns whether there was one.
    pub(super) fn signal_agent(&self, host: usize, sig: Signal) -> bool {
        let mut hosts = self.hosts.borrow_mut();
        let is_alive = hosts.is_agent_alive(host);
        if is_alive {
            hosts.signal_agent(host, sig);
        }
        is_alive
    }

    fn signal_host(&self, host: usize, sig: Signal) {
        let pids = self.hosts.borrow().network().processes(self.names[host]);
        pids.into_iter().for_each(|pid| signal(pid, sig));
    }

    /// Returns why a node is out of service, as the others report it.
    async fn quarantined(&self, host: usize) -> Option<String> {
        let responses = self.observer.get_json("/v1/nodes").await;
        let others = responses.iter().filter(|(queried, _)| *queried != host);
        others.filter_map(|(_, nodes)| quarantined(nodes, self.names[host])).next()
    }

    /// Waits until there is a leader and this many voters are up. Returns false on timeout.
    pub(super) async fn until_up(&self, expected: usize, within: Duration) -> bool {
        let deadline = Instant::now() + within;
        while self.count_up().await < expected {
            if Instant::now() > deadline {
                return false;
            }
            sleep(Duration::from_millis(50)).await;
        }
        true
    }

    /// Waits until every host has advanced past the current highest revision, or until the timeout.
    async fn until_all_advance(&self, within: Duration) {
        let revisions = async || -> Vec<u64> {
            let responses = self.observer.get_json("/v1/cluster").await;
            responses.iter().filter_map(|(_, cluster)| cluster["revision"].as_str()?.parse().ok()).collect()
        };
        let (deadline, before) = (Instant::now() + within, revisions().await.into_iter().max());
        while Instant::now() < deadline {
            if revisions().await.into_iter().filter(|now| Some(*now) > before).count() == self.names.len() {
                return;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns how many voters are up, or 0 without a leader.
    async fn count_up(&self) -> usize {
        let up = |cluster: &Value| {
            let voters = cluster["voters"].as_array()?;
            let up = voters.iter().filter(|voter| voter["up"] == true).count();
            cluster["leader"].is_string().then_some(up)
        };
        self.observer.cluster(&self.names).await.as_ref().and_then(up).unwrap_or(0)
    }

    /// Removes a node permanently, as an operator would after losing its disk. Returns false on timeout.
    async fn removed(&self, name: &str) -> bool {
        let deadline = Instant::now() + REMOVED_WITHIN;
        while Instant::now() < deadline {
            let mut command = self.hosts.borrow().cli_command(&["node", "rm", name, "--yes", "--timeout", "5s"]);
            // Other faults continue meanwhile.
            let output = tokio::task::spawn_blocking(move || command.output().expect("the binary starts"));
            let output = output.await.expect("it does not panic");
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            if output.status.success() || stderr.contains("LW0404") {
                return true;
            }
            println!("node rm {name}: {}", stderr.trim());
            sleep(Duration::from_millis(300)).await;
        }
        false
    }
}

/// Why a fault had no effect.
struct Missed(&'static str);

fn missed_if(condition: bool, reason: &'static str) -> Result<(), Missed> {
    if condition { Err(Missed(reason)) } else { Ok(()) }
}

/// Returns whether a fault needs exclusive use of a host.
fn needs_exclusive_host(nemesis: Nemesis) -> bool {
    matches!(
        nemesis,
        Nemesis::Flap
            | Nemesis::Pause
            | Nemesis::PauseHost
            | Nemesis::Kill
            | Nemesis::KillShims
            | Nemesis::PauseShims
            | Nemesis::Power
            | Nemesis::DiskFull
            | Nemesis::DiskStall
            | Nemesis::LostFsync
            | Nemesis::Churn
    )
}

/// Returns which links are slow, and by how much: one by 70 to 290 ms each way, or all of them, so that each way
/// between two hosts takes 24 to 116 ms.
fn latency(fault: &Fault, host: usize, count: usize) -> (Vec<usize>, Latency) {
    let strength = u64::from(fault.strength);
    let (on, least) = match fault.order[0].is_multiple_of(2) {
        true => (vec![host], 50 + strength * 10),
        false => ((0..count).collect(), 8 + strength * 2),
    };
    (on, Latency { least: Duration::from_millis(least), jitter: Duration::from_millis(least / 3) })
}
