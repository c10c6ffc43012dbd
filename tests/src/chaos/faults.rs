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

use super::ends::Ends;
use super::nemesis::{Fault, Nemesis, Target};
use super::net::{Line, Lines};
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
const REMEMBERED_WITHIN: Duration = Duration::from_secs(2);

/// The time that a node may take to replay its log after a power cut, on a busy machine. A node that is quarantined
/// later than this is never replaced, which fails the run.
const RECOVERS_WITHIN: Duration = Duration::from_secs(60);

/// An agent that was started has a leader again within this, or the next one is started all the same.
pub(super) const BACK_WITHIN: Duration = Duration::from_secs(10);

/// A node that joined, or was silent, has its vote within this.
const VOTES_WITHIN: Duration = Duration::from_secs(25);

/// A node whose host is gone is removed within this, or not at all; other faults may be in the way.
const REMOVED_WITHIN: Duration = Duration::from_secs(40);

/// A fault that needs a host for itself has one within this: longer than other faults last.
const FREE_WITHIN: Duration = Duration::from_secs(10);

/// The interval at which agents are checked for unprompted exits.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What every host sends when links are narrow, in kilobits a second.
const NARROW: u32 = 1_000;

/// Injects the faults.
pub(super) struct Faults<'a> {
    /// Never borrowed across an await.
    pub(super) hosts: RefCell<&'a mut Hosts>,
    pub(super) names: Vec<&'static str>,
    pub(super) observer: Observer,
    history: History,
    began: Instant,
    /// To the hosts, and what is wrong with them.
    lines: RefCell<Lines>,
    /// Hosts that a fault has for itself.
    pub(super) taken: RefCell<BTreeSet<usize>>,
    /// Hosts whose agents are told to end by a fault.
    pub(super) in_hand: RefCell<BTreeSet<usize>>,
    /// Held by all for as long as they are broken; by one alone that must meet no other one.
    together: RwLock<()>,
    /// Agents that ended by themselves.
    pub(super) ends: RefCell<Ends>,
    /// Agents that were seen to go by the wall clock that was set for them.
    pub(super) clocks_seen: Cell<usize>,
    /// Those that were seen to go by another one.
    pub(super) blind: RefCell<Vec<String>>,
    /// Shims that were killed or stopped without anything else on their host.
    pub(super) shims_hit: Cell<usize>,
    /// What came of the upgrade, once it did.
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
            lines: RefCell::default(),
            taken: RefCell::default(),
            in_hand: RefCell::default(),
            together: RwLock::new(()),
            ends: RefCell::default(),
            clocks_seen: Cell::new(0),
            blind: RefCell::default(),
            shims_hit: Cell::new(0),
            upgraded: Cell::new(None),
        }
    }

    /// Plays a schedule for this long, with at most `overlap` concurrent faults, until the last one is healed. If
    /// healing overruns, later faults are delayed, and after the end only kinds that have not occurred yet are
    /// injected. A fault that had no effect is tried once more.
    pub(super) async fn play(&self, faults: &[Fault], lasting: Duration, overlap: usize) {
        let began = self.began;
        let end = began + lasting;
        let mut late = Duration::ZERO;
        let mut running = FuturesUnordered::new();
        let mut look = interval(POLL_INTERVAL);
        let mut left: VecDeque<(Duration, &Fault)> = faults.iter().map(|fault| (fault.after, fault)).collect();
        let last = left.back().map_or(Duration::ZERO, |(after, _)| *after);
        let (mut came, mut again) = (HashSet::new(), HashSet::new());
        loop {
            let is_too_late =
                |(after, fault): &(Duration, &Fault)| began + *after + late >= end && came.contains(&fault.nemesis);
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
                        came.insert(fault.nemesis);
                        running.push(self.run(fault));
                    }
                }
                Some((fault, met)) = running.next(), if !running.is_empty() => {
                    if !met && again.insert(fault.nemesis) {
                        came.remove(&fault.nemesis);
                        left.push_back((last, fault));
                    }
                }
                _ = look.tick() => self.start_again(),
            }
            if running.is_empty() && left.is_empty() && Instant::now() >= end {
                return;
            }
        }
    }

    fn start_again(&self) {
        let mut hosts = self.hosts.borrow_mut();
        for host in 0..self.names.len() {
            if !self.in_hand.borrow().contains(&host) {
                self.ends.borrow_mut().start_again(&mut hosts, host);
            }
        }
    }

    /// Injects a fault, waits, and heals it. Returns whether it had an effect.
    async fn run<'f>(&self, fault: &'f Fault) -> (&'f Fault, bool) {
        let (_alone, _together) = match fault.nemesis.is_alone() {
            true => (Some(self.together.write().await), None),
            false => (None, Some(self.together.read().await)),
        };
        let wanted = match fault.target {
            Target::Host(host) if fault.nemesis != Nemesis::Isolate => host,
            _ => self.leader().await.unwrap_or(fault.order[0]),
        };
        let wanted = if fault.nemesis == Nemesis::Churn { wanted.max(1) } else { wanted };
        let whole = if meets_whole_host(fault.nemesis) { self.take(wanted, fault).await } else { Some(wanted) };
        let name = match fault.nemesis {
            Nemesis::DatabaseKill | Nemesis::DatabasePause | Nemesis::DatabaseCutAll => DATABASE,
            _ => self.names[whole.unwrap_or(wanted)],
        };
        let record = Record::begun(op::FAULT, 0, name, fault.nemesis.name(), boot_ns());
        let Some(host) = whole else {
            let why = "every possible host has a fault, or no server";
            println!("{:>7.1} s  {}: {why}", self.began.elapsed().as_secs_f64(), fault.nemesis.name());
            self.history.add(record.failed(boot_ns(), json!({ "what": why })));
            return (fault, false);
        };
        println!(
            "{:>7.1} s  {} {name}, for {:.1} s",
            self.began.elapsed().as_secs_f64(),
            fault.nemesis.name(),
            fault.lasting.as_secs_f64()
        );
        if meets_whole_host(fault.nemesis) {
            self.ends.borrow_mut().breaks(host, fault.nemesis);
        }
        let came = self.inject_and_heal(fault, host, Instant::now() + fault.lasting).await;
        self.ends.borrow_mut().mends(host, fault.nemesis);
        if meets_whole_host(fault.nemesis) {
            self.taken.borrow_mut().remove(&host);
        }
        let told = |what: Option<String>| json!({ "strength": fault.strength, "order": fault.order, "what": what });
        let met = came.is_ok();
        self.history.add(match came {
            Ok(what) => record.done(boot_ns(), told(what)),
            Err(Missed(why)) => {
                println!("{:>7.1} s  {} {name}: {why}", self.began.elapsed().as_secs_f64(), fault.nemesis.name());
                record.failed(boot_ns(), told(Some(why.to_owned())))
            }
        });
        (fault, met)
    }

    /// Reserves a host for a fault: this one, or the next suitable one. It waits for one, because other faults end and
    /// servers start.
    async fn take(&self, wanted: usize, fault: &Fault) -> Option<usize> {
        let deadline = Instant::now() + FREE_WITHIN;
        loop {
            let found = self.free(wanted, fault);
            if found.is_some() || Instant::now() > deadline {
                return found;
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    fn free(&self, wanted: usize, fault: &Fault) -> Option<usize> {
        let mut taken = self.taken.borrow_mut();
        let is_spared = |host: usize| match fault.nemesis {
            // The first host has no peer to join.
            Nemesis::Churn => host == 0,
            // Where no server runs there is nothing to break.
            Nemesis::KillShims | Nemesis::PauseShims => self.hosts.borrow().shims(host).is_empty(),
            _ => false,
        };
        let is_out = |host: usize| taken.contains(&host) || is_spared(host);
        let may = |host: &usize| !is_out(*host);
        let host = std::iter::once(wanted).chain(fault.order.iter().copied()).find(may)?;
        taken.insert(host);
        Some(host)
    }

    async fn leader(&self) -> Option<usize> {
        let cluster = self.observer.cluster(&self.names).await?;
        let name = cluster["leader"].as_str()?;
        self.names.iter().position(|known| *known == name)
    }

    /// Returns a fault in which a host receives nothing from some others.
    fn deaf(&self, host: usize, to: impl IntoIterator<Item = usize>) -> (&'static str, Line) {
        let hosts = self.hosts.borrow();
        let deaf_to: BTreeSet<_> =
            to.into_iter().filter(|other| *other != host).map(|other| hosts.address(other)).collect();
        (self.names[host], Line { filter: Filter { deaf_to, ..Filter::default() }, kilobits: None })
    }

    /// Returns the faults of the links between hosts.
    fn wrong_lines(&self, fault: &Fault, host: usize) -> Vec<(&'static str, Line)> {
        let all = 0..self.names.len();
        let everywhere = |line: &Line| self.names.iter().map(|name| (*name, line.clone())).collect();
        match fault.nemesis {
            Nemesis::Partition => {
                let (one, other) = fault.order.split_at(self.names.len() / 2);
                let side = |one: &[usize], other: &[usize]| -> Vec<_> {
                    one.iter().map(|host| self.deaf(*host, other.iter().copied())).collect()
                };
                [side(one, other), side(other, one)].concat()
            }
            Nemesis::Isolate => {
                let others = all.clone().filter(|other| *other != host).map(|other| self.deaf(other, [host]));
                std::iter::once(self.deaf(host, all.clone())).chain(others).collect()
            }
            Nemesis::OneWay => {
                let other = fault.order.iter().copied().find(|other| *other != host).unwrap_or(host);
                // At random, the leader either receives nothing or reaches no other node.
                let (deaf, to) = if fault.strength.is_multiple_of(2) { (host, other) } else { (other, host) };
                vec![self.deaf(deaf, [to])]
            }
            Nemesis::Loss => {
                let filter = Filter { loses_percent: fault.strength, ..Filter::default() };
                everywhere(&Line { filter, kilobits: None })
            }
            Nemesis::Slow => {
                vec![(self.names[host], Line { kilobits: Some(u32::from(fault.strength) * 20), ..Line::default() })]
            }
            Nemesis::Narrow => everywhere(&Line { kilobits: Some(NARROW), ..Line::default() }),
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
                let id = self.lines.borrow_mut().add(self.wrong_lines(fault, host), self.hosts.borrow().network());
                sleep_until(until).await;
                self.lines.borrow_mut().remove(id, self.hosts.borrow().network());
            }
            Nemesis::DatabaseKill | Nemesis::DatabasePause => {
                missed_if(!database::interrupt(&self.hosts, fault).await, "the database still answered")?;
            }
            Nemesis::DatabaseCutOne | Nemesis::DatabaseCutAll => {
                missed_if(!database::cut(&self.hosts, &self.lines, fault, host).await, "the database was reachable")?;
            }
            Nemesis::Latency => {
                let (on, latency) = latency(fault, host, self.names.len());
                // The delays last for as long as these guards are held.
                let delays: Vec<_> =
                    on.iter().map(|host| self.hosts.borrow().network().delay(self.names[*host], latency)).collect();
                sleep_until(until).await;
                let frames: u64 = delays.iter().map(crate::hosts::delay::Delay::carried).sum();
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
                let seen = timeout_at(until + Duration::from_secs(3), self.clock_of_agent(host)).await.ok().flatten();
                let ahead = self.hosts.borrow_mut().wall_clock(host).ahead_seconds();
                match seen {
                    Some(said) if wall::is_seen(said, ahead) => self.clocks_seen.set(self.clocks_seen.get() + 1),
                    Some(said) => {
                        self.blind
                            .borrow_mut()
                            .push(format!("{name} is {ahead:.0} s ahead, and its agent {said:.0} s"));
                    }
                    None => {}
                }
                sleep_until(until).await;
                if step.is_set_right {
                    self.hosts.borrow_mut().wall_clock(host).set(0, 0);
                }
                missed_if(seen.is_none(), "its agent never reported its clock")?;
                return Ok(Some(format!("{step:?}; its agent said {seen:.1?}")));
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
        self.hosts.borrow_mut().disk(host).begin_to_lie();
        // Its time counts from here: the wait for the voters and the copy of the disk may have taken all that was
        // planned.
        self.until_all_have_more(BACK_WITHIN).await;
        sleep(fault.lasting / 2).await;
        self.hosts.borrow_mut().power_off_and_forget(host);
        sleep(fault.lasting / 2).await;
        // Wait until the writes that only this host had are replicated again.
        let meanwhile = self.until_up(all - 1, BACK_WITHIN).await;
        self.boot(fault, host);
        if self.hosts.borrow().database().is_some() {
            return Ok("it must catch up from the database, without being replaced".to_owned());
        }
        let deadline = Instant::now() + RECOVERS_WITHIN;
        let why = loop {
            let why = self.quarantined(host).await;
            if why.is_some() || Instant::now() > deadline {
                break why;
            }
            if self.count_up().await == all {
                // It responds before its startup check has finished.
                sleep(REMEMBERED_WITHIN).await;
                break self.quarantined(host).await;
            }
            sleep(Duration::from_millis(50)).await;
        };
        if why.is_some() {
            self.in_hand.borrow_mut().insert(host);
            self.hosts.borrow_mut().power_off(host);
            self.hosts.borrow_mut().replace(host);
            self.in_hand.borrow_mut().remove(&host);
        }
        let others = if meanwhile { "" } else { "; some other nodes were down" };
        missed_if(why.is_none(), "no peer knows of a write that it lost")?;
        Ok(format!("{}{others}", why.unwrap_or_default()))
    }

    /// Returns by how many seconds a host's agent is ahead of the machine's clock, or `None` if it does not report
    /// that.
    async fn clock_of_agent(&self, host: usize) -> Option<f64> {
        loop {
            let pages = self.observer.pages("/metrics").await;
            if let Some((_, page)) = pages.iter().find(|(asked, _)| *asked == host) {
                return wall::ahead(page);
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Sends a signal to the shims of a host's servers, and to nothing else. Returns them.
    fn signal_shims(&self, host: usize, what: Signal) -> Result<Vec<u32>, Missed> {
        let shims = self.hosts.borrow().shims(host);
        missed_if(shims.is_empty(), "its servers had ended")?;
        shims.iter().for_each(|shim| signal(*shim, what));
        self.shims_hit.set(self.shims_hit.get() + shims.len());
        Ok(shims)
    }

    /// Returns whether there was one.
    pub(super) fn signal_agent(&self, host: usize, what: Signal) -> bool {
        let mut hosts = self.hosts.borrow_mut();
        let lives = hosts.agent_lives(host);
        if lives {
            hosts.signal_agent(host, what);
        }
        lives
    }

    fn signal_host(&self, host: usize, what: Signal) {
        let on_it = self.hosts.borrow().network().processes(self.names[host]);
        on_it.into_iter().for_each(|pid| signal(pid, what));
    }

    /// Returns why a node is out of service, as the others report it.
    async fn quarantined(&self, host: usize) -> Option<String> {
        let shown = self.observer.ask("/v1/nodes").await;
        let others = shown.iter().filter(|(asked, _)| *asked != host);
        others.filter_map(|(_, nodes)| quarantined(nodes, self.names[host])).next()
    }

    /// Waits until there is a leader and this many voters are up. Returns false on timeout.
    pub(super) async fn until_up(&self, wanted: usize, within: Duration) -> bool {
        let deadline = Instant::now() + within;
        while self.count_up().await < wanted {
            if Instant::now() > deadline {
                return false;
            }
            sleep(Duration::from_millis(50)).await;
        }
        true
    }

    /// Waits until every host has applied more than any has now, or for so long.
    async fn until_all_have_more(&self, within: Duration) {
        let revisions = async || -> Vec<u64> {
            let shown = self.observer.ask("/v1/cluster").await;
            shown.iter().filter_map(|(_, cluster)| cluster["revision"].as_str()?.parse().ok()).collect()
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
            let mut asked = self.hosts.borrow().cli_command(&["node", "rm", name, "--yes", "--timeout", "5s"]);
            // Other faults go on meanwhile.
            let output = tokio::task::spawn_blocking(move || asked.output().expect("the binary starts"));
            let output = output.await.expect("it does not panic");
            let said = String::from_utf8_lossy(&output.stderr).into_owned();
            if output.status.success() || said.contains("LW0404") {
                return true;
            }
            println!("node rm {name}: {}", said.trim());
            sleep(Duration::from_millis(300)).await;
        }
        false
    }
}

/// Why a fault had no effect.
struct Missed(&'static str);

fn missed_if(is_so: bool, why: &'static str) -> Result<(), Missed> {
    if is_so { Err(Missed(why)) } else { Ok(()) }
}

/// Returns whether a fault has a host for itself.
fn meets_whole_host(nemesis: Nemesis) -> bool {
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
