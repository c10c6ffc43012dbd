//! Tells load balancers whether to send traffic to this machine. One port serves both HAProxy's agent check and HTTP
//! probes.
//!
//! Invariants:
//! - The machine reports `drain` while a config set holds it out of service or an operator drains it, even across agent
//!   restarts.
//! - A new machine reports `drain` until it knows and has its config sets.
//! - A serving machine that is assigned another set stays in service until that set requests a drain.
//! - The wait for client connections starts only after every probing load balancer has seen the drain.
//!
//! Config sync decides when a set needs a drain. Drain slots decide which machine goes next.

mod agent_check;
mod checkers;
pub(crate) mod sessions;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use leaseward_os::internal::{spawn, spawn_blocking};
use leaseward_raft::runtime::background::may_block;
use leaseward_state::{MachineName, SetName};
use leaseward_sync::member::{cut_short, had_sets};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{debug, info, warn};

use self::agent_check::AgentCheck;
use self::checkers::{Checker, Checkers};
use self::sessions::sessions;
use crate::client::Client;
use crate::limits::{CHECKS_AT_ONCE, DRAINED_WITHIN, SESSIONS_LOOK_EACH};

/// A connection that sends nothing for this long is answered as an agent check.
const REQUEST_WITHIN: Duration = Duration::from_millis(50);

/// The prefixes of an HTTP probe. The last one is HAProxy's default.
const METHODS: [&str; 3] = ["GET ", "HEAD ", "OPTIONS "];

/// Time for a reply to reach a load balancer, and for the last request that it forwarded to arrive here.
const IN_FLIGHT_FOR: Duration = Duration::from_millis(100);

/// After a new machine learns its config sets, those that need a drain request it within this time.
const SETS_DRAIN_WITHIN: Duration = Duration::from_secs(1);

/// The pause after a failed poll for the drain status. Nodes of an earlier release do not support that request.
const POLL_RETRY_AFTER: Duration = Duration::from_secs(2);

/// A machine's readiness for traffic. Share it with the agent through [`crate::AgentConfig::readiness`], and answer
/// probes with [`Readiness::serve`].
#[derive(Debug)]
pub struct Readiness {
    /// Never locked during a write, because a stalled disk would then stop every worker that needs it.
    now: Mutex<ReadinessState>,
    agent_check: Mutex<AgentCheck>,
    /// Orders the writes of `bare_at`.
    writing: Mutex<()>,
    /// The local ports whose client connections a drain waits for.
    ports: Vec<u16>,
    /// Whether load balancers can probe this machine.
    asked: bool,
    /// A file that exists while the machine is drained, because a restarted agent is probed before it reaches a voter.
    drained_at: PathBuf,
    /// A file that exists once the machine has been ready.
    introduced_at: PathBuf,
    /// A file that lists the sets assigned while the machine was in service, so that the next agent stays in service.
    added_at: PathBuf,
    /// A file that lists all sets, so that a set assigned while no agent ran also counts as assigned in service.
    known_at: PathBuf,
    /// A file that lists the sets whose missing version keeps the machine out. The next agent may not reach a voter.
    bare_at: PathBuf,
}

#[derive(Debug, Default)]
struct ReadinessState {
    /// Sets that requested a drain.
    out: BTreeSet<SetName>,
    /// Sets that were assigned while the machine was in service.
    added: BTreeSet<SetName>,
    /// Sets that have no local version. Only a probe for that set reports this.
    lacking: BTreeSet<SetName>,
    /// Sets whose directory was deleted. Only a probe for that set reports this.
    gone: BTreeSet<SetName>,
    /// Whether another machine has this one's name, so that this one receives no updates.
    is_refused: bool,
    /// A hand-over has begun. Not persisted: the next agent serves again.
    is_shutting_down: bool,
    /// When this agent learned of an operator's drain.
    drained: Option<Instant>,
    /// Shared with each server that waits to stop for a drain. The server stops even if the drain ends meanwhile.
    stopping: Arc<()>,
    /// Whether the machine has ever learned its config sets. Until then it is not ready.
    introduced: bool,
    /// Until this time, sets may still request a drain of a new machine.
    sets_ask_until: Option<Instant>,
    /// The assigned sets, or `None` until a voter has sent them. Until then every set counts as known, so that an
    /// outage takes no machine out of service.
    known: Option<BTreeSet<SetName>>,
    /// The sets that the previous agent knew, if the machine had been ready.
    known_before: Option<BTreeSet<SetName>>,
    /// Sets that kept the machine out under the previous agent, until this agent has checked them.
    out_before: BTreeSet<SetName>,
    /// The sets that are persisted for the next agent.
    bare: BTreeSet<SetName>,
    checkers: Checkers,
}

impl Readiness {
    /// Loads the readiness state from the agent's directory `data`. A new machine starts as not ready, and a drained
    /// one stays drained.
    ///
    /// A drain waits for connections to the local TCP `ports` to close. Set `asked` if load balancers can probe this
    /// machine.
    #[must_use]
    pub fn new(ports: Vec<u16>, asked: bool, data: &Path) -> Arc<Self> {
        let (drained_at, introduced_at) = (data.join("drained"), data.join("introduced"));
        // Agents of earlier releases did not write the marker.
        let introduced = introduced_at.exists() || had_sets(&data.join("sync"));
        let (added_at, known_at) = (data.join("added"), data.join("known"));
        let (added, known_before) =
            (read_sets(&added_at).unwrap_or_default(), read_sets(&known_at).filter(|_| introduced));
        let bare_at = data.join("bare");
        let bare = read_sets(&bare_at).unwrap_or_default();
        let now = ReadinessState {
            drained: drained_at.exists().then(Instant::now),
            introduced,
            added,
            known_before,
            out_before: &bare | &cut_short(&data.join("sync")),
            bare,
            ..ReadinessState::default()
        };
        let (agent_check, writing) = (Mutex::new(AgentCheck::new(data.join("balancers"))), Mutex::default());
        Arc::new(Self {
            now: Mutex::new(now),
            agent_check,
            writing,
            ports,
            asked,
            drained_at,
            introduced_at,
            added_at,
            known_at,
            bare_at,
        })
    }

    fn now(&self) -> MutexGuard<'_, ReadinessState> {
        // A panic under the lock cannot leave the state inconsistent.
        self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns why the machine is not ready, or `None` if it is. With `set`, other config sets are ignored.
    #[must_use]
    pub fn why_not(&self, set: Option<&str>) -> Option<String> {
        let now = self.now();
        if now.drained.is_some() || Arc::strong_count(&now.stopping) > 1 {
            return Some("the machine is drained".to_owned());
        }
        if now.is_shutting_down {
            return Some("the machine is shutting down".to_owned());
        }
        if now.is_refused {
            return Some("the cluster refused this machine's session; its config may be stale".to_owned());
        }
        if !now.introduced || now.sets_ask_until.is_some_and(|until| until > Instant::now()) {
            return Some("the machine is new and is waiting for its config sets".to_owned());
        }
        let out = now.out.union(&now.out_before);
        let out: Vec<&str> = match set {
            None => out.map(SetName::as_str).collect(),
            Some(set) => out.chain(&now.lacking).map(SetName::as_str).filter(|out| *out == set).take(1).collect(),
        };
        if !out.is_empty() {
            return Some(format!("config update in progress: {}", out.join(", ")));
        }
        set.filter(|set| now.gone.iter().any(|gone| gone.as_str() == *set))
            .map(|set| format!("the directory of config set {set} is missing"))
    }

    /// As [`leaseward_sync::member::Gate::is_gone`].
    pub(crate) fn set_gone(&self, set: &SetName, is: bool) {
        match is {
            true => self.now().gone.insert(set.clone()),
            false => self.now().gone.remove(set),
        };
    }

    /// As [`Self::why_not`], for a reply to a probe. A machine that has reported ready is no longer new.
    fn probe_result(&self, set: Option<&str>) -> Option<String> {
        let why = self.why_not(set);
        let is_first = || {
            let now = self.now();
            now.out.is_empty() && now.sets_ask_until.is_some()
        };
        if why.is_none() && is_first() {
            self.introduce();
        }
        why
    }

    /// Persists that the machine is no longer new.
    fn introduce(&self) {
        match may_block(|| std::fs::write(&self.introduced_at, "")) {
            Ok(()) => self.now().sets_ask_until = None,
            Err(error) => {
                debug!(
                    path = %self.introduced_at.display(), %error,
                    "failed to persist readiness; the machine will count as new after a restart"
                );
            }
        }
    }

    /// Records the config sets assigned to this machine. A removed set must still end its own drain, since it may be
    /// reloading.
    pub fn has<'a>(&self, sets: impl Iterator<Item = &'a SetName>) {
        let known: BTreeSet<SetName> = sets.cloned().collect();
        let mut now = self.now();
        let added = now.added.clone();
        now.added.retain(|set| known.contains(set));
        now.lacking.retain(|set| known.contains(set));
        now.gone.retain(|set| known.contains(set));
        now.out_before.retain(|set| known.contains(set));
        // Without a record, the first sets that an agent receives may have been assigned long before it started.
        let before = now.known.replace(known.clone()).or_else(|| now.known_before.take());
        if let Some(before) = &before
            && now.sets_ask_until.is_none()
        {
            now.added.extend(known.difference(before).cloned());
        }
        if !std::mem::replace(&mut now.introduced, true) {
            now.sets_ask_until = Some(Instant::now() + SETS_DRAIN_WITHIN);
        }
        let notes = [(&self.added_at, Some(added), now.added.clone()), (&self.known_at, before, known)];
        drop(now);
        for (path, _, sets) in notes.iter().filter(|(_, was, is)| self.asked && was.as_ref() != Some(is)) {
            may_block(|| write_sets(path, sets));
        }
        self.persist_missing_sets();
    }

    /// Persists which sets keep the machine out because they have no local version.
    fn persist_missing_sets(&self) {
        let mut now = self.now();
        let bare = now.out.intersection(&now.lacking).chain(&now.out_before).cloned().collect();
        if self.asked && now.bare != bare {
            now.bare = bare;
            drop(now);
            may_block(|| {
                let _alone = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
                let newest = self.now().bare.clone();
                write_sets(&self.bare_at, &newest);
            });
        }
    }

    /// Records whether the cluster refuses this machine a session, as it does for a clone of a running machine.
    pub(crate) fn set_refused(&self, is_refused: bool) {
        self.now().is_refused = is_refused;
    }

    /// Polls the drain status until cancelled, if load balancers can probe this machine. An outage changes nothing.
    pub(crate) async fn follow(self: Arc<Self>, client: Client, machine: MachineName) {
        if !self.asked {
            return;
        }
        loop {
            let known = self.now().drained.is_some();
            match client.is_drained(&machine, known).await {
                Ok(drained) if drained != known => {
                    info!(drained, "drain status changed; reporting it to load balancers");
                    self.set_drained(drained);
                }
                Ok(_) => {}
                Err(error) => {
                    debug!(%error, "failed to poll the drain status");
                    sleep(POLL_RETRY_AFTER).await;
                }
            }
        }
    }

    /// Returns whether load balancers can probe this machine.
    pub(crate) fn is_probed(&self) -> bool {
        self.asked
    }

    /// If the machine is drained, waits until load balancers have seen that and client connections have closed. The
    /// wait ends [`DRAINED_WITHIN`] after the agent learned of the drain. Cancel safe.
    pub(crate) async fn wait_if_drained(&self, client: &Client, machine: &MachineName) {
        let known = self.now().drained;
        // A stop order can arrive before the drain that caused it. The poll with the wrong status returns at once.
        let asked = async {
            tokio::select! {
                said = client.is_drained(machine, true) => said,
                said = client.is_drained(machine, false) => said,
            }
        };
        if known.is_none() && !matches!(timeout(POLL_RETRY_AFTER, asked).await, Ok(Ok(true))) {
            return;
        }
        let _stays_out = Arc::clone(&self.now().stopping);
        self.wait_for_drain(known.unwrap_or_else(Instant::now)).await;
    }

    /// Leaves the load balancers until the agent restarts, and waits as for a drain.
    pub(crate) async fn shut_down(&self) {
        self.now().is_shutting_down = true;
        if self.asked {
            self.wait_for_drain(Instant::now()).await;
        }
    }

    async fn wait_for_drain(&self, since: Instant) {
        info!("waiting for load balancers and client connections to drain before stopping servers");
        let left = async {
            while !self.now().checkers.all_stay_away() {
                sleep(SESSIONS_LOOK_EACH).await;
            }
            self.sessions_end().await;
        };
        timeout_at(since + DRAINED_WITHIN, left).await.ok();
    }

    fn set_drained(&self, drained: bool) {
        self.now().drained = drained.then(Instant::now);
        let path = &self.drained_at;
        let kept = may_block(|| if drained { std::fs::write(path, "") } else { std::fs::remove_file(path) });
        if let Err(error) = kept
            && error.kind() != std::io::ErrorKind::NotFound
        {
            warn!(
                path = %self.drained_at.display(), %error,
                "failed to persist the drain status; it may be stale after a restart"
            );
        }
    }

    /// Returns whether a probe may name this set.
    fn knows(&self, set: &str) -> bool {
        self.now().known.as_ref().is_none_or(|known| known.iter().any(|known| known.as_str() == set))
    }

    /// Answers probes until the future is dropped.
    ///
    /// `GET /readyz` and `GET /readyz?set=NAME` return 200, or 503 with the reason; an unknown set returns 404. A
    /// connection without an HTTP request gets the agent check's `drain`, then `ready up` until that is undone, then
    /// `up`. An agent check that sends `weight` gets `0%` or `up 100%` instead.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) {
        let slots = Arc::new(Semaphore::new(CHECKS_AT_ONCE));
        loop {
            let (stream, from) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    debug!(%error, "failed to accept a load balancer connection");
                    sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            // Excess connections are closed. Load balancers probe again.
            let Ok(slot) = Arc::clone(&slots).try_acquire_owned() else { continue };
            let this = Arc::clone(&self);
            spawn(async move {
                let _slot = slot;
                timeout(Duration::from_secs(2), this.answer(stream, from.ip())).await.ok();
            });
        }
    }

    async fn answer(&self, mut stream: TcpStream, from: IpAddr) {
        let mut asked = [0; 1024];
        let length = match timeout(REQUEST_WITHIN, stream.read(&mut asked)).await {
            Ok(Ok(length)) => length,
            Ok(Err(_)) => return,
            Err(_) => 0,
        };
        let asked = String::from_utf8_lossy(&asked[..length]);
        let line = asked.lines().next().unwrap_or_default();
        let answer = match parse_http_probe(line) {
            None => {
                let out = self.probe_result(None).is_some();
                self.now().checkers.record(Checker::Agent(from), out);
                let check = || self.agent_check.lock().unwrap_or_else(PoisonError::into_inner);
                may_block(|| check().reply(from, line, out)).to_owned()
            }
            Some((known, set)) => {
                let why = self.probe_result(set);
                if known
                    && set.is_none_or(|set| self.knows(set))
                    && let Ok(about) = set.map(SetName::new).transpose()
                {
                    self.now().checkers.record(Checker::Http(from, about), why.is_some());
                }
                let (status, body) = match why {
                    _ if !known => ("404 Not Found", "not found; use /readyz\n".to_owned()),
                    None if set.is_some_and(|set| !self.knows(set)) => {
                        let set = set.unwrap_or_default();
                        ("404 Not Found", format!("this machine has no set {set}: see leaseward config ls\n"))
                    }
                    Some(why) => ("503 Service Unavailable", format!("{why}\n")),
                    None => ("200 OK", "ready\n".to_owned()),
                };
                format!(
                    "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
                    body.len()
                )
            }
        };
        stream.write_all(answer.as_bytes()).await.ok();
        stream.shutdown().await.ok();
    }

    async fn wait_for_set_drain(&self, set: &SetName) {
        // Without ports, connections cannot be counted, so the drain takes its full time.
        while self.ports.is_empty() || !self.now().checkers.stay_away(set) {
            sleep(SESSIONS_LOOK_EACH).await;
        }
        self.sessions_end().await;
    }

    /// Waits for client connections to close. Call it after the load balancers have seen the drain.
    async fn sessions_end(&self) {
        // The reply, and a request that was forwarded just before it, may still be in flight.
        sleep(IN_FLIGHT_FOR).await;
        while self.open_sessions().await > 0 {
            sleep(SESSIONS_LOOK_EACH).await;
        }
    }

    /// The kernel can take seconds to list the connections of a busy host.
    async fn open_sessions(&self) -> usize {
        let ports = self.ports.clone();
        spawn_blocking(move || sessions(&ports)).await.unwrap_or(0)
    }

    /// Returns whether a drain for this set would stop any traffic. Some load balancers probe only one set.
    pub(crate) fn serves(&self, set: &SetName) -> bool {
        self.asked && (self.why_not(None).is_none() || self.why_not(Some(set.as_str())).is_none())
    }

    /// Waits until each load balancer that saw the drain has seen its end, unless the machine stays out. Cancel safe.
    pub(crate) async fn wait_until_back(&self) {
        loop {
            let away = self.now().checkers.not_back();
            if away.iter().all(|about| self.why_not(about.as_ref().map(SetName::as_str)).is_some()) {
                return;
            }
            sleep(SESSIONS_LOOK_EACH).await;
        }
    }

    /// As [`leaseward_sync::member::Gate::lacks`].
    pub(crate) fn lacks(&self, set: &SetName) -> bool {
        let mut now = self.now();
        let served = now.added.contains(set);
        if served {
            now.out.remove(set);
        } else {
            now.out.insert(set.clone());
        }
        drop(now);
        self.persist_missing_sets();
        served
    }

    /// As [`leaseward_sync::member::Gate::has_version`].
    pub(crate) fn has_version(&self, set: &SetName, has: bool) {
        let mut now = self.now();
        now.out_before.remove(set);
        // A set's last update can arrive after its removal.
        if has || now.known.as_ref().is_some_and(|known| !known.contains(set)) {
            now.lacking.remove(set);
        } else {
            now.lacking.insert(set.clone());
        }
        drop(now);
        self.persist_missing_sets();
    }

    /// Drains the machine for a set. Returns when client connections have closed, or after `within`.
    pub(crate) async fn leave(&self, set: &SetName, within: Duration) {
        let first = self.now().out.insert(set.clone());
        if !self.asked || within.is_zero() {
            return;
        }
        if first {
            info!(%set, "draining this machine for a config update");
        }
        timeout(within, self.wait_for_set_drain(set)).await.ok();
    }

    /// Ends this set's drain.
    pub(crate) fn come_back(&self, set: &SetName) {
        if self.now().out.remove(set) {
            info!(%set, "config set no longer keeps this machine drained");
        }
        self.persist_missing_sets();
    }
}

fn write_sets(path: &Path, sets: &BTreeSet<SetName>) {
    let names: Vec<&str> = sets.iter().map(SetName::as_str).collect();
    if let Err(error) = std::fs::write(path, names.join("\n")) {
        warn!(path = %path.display(), %error, "failed to persist readiness; it may be stale after a restart");
    }
}

fn read_sets(path: &Path) -> Option<BTreeSet<SetName>> {
    Some(std::fs::read_to_string(path).ok()?.lines().filter_map(|name| SetName::new(name).ok()).collect())
}

/// Returns whether a request line names `/readyz`, and the set that it asks about. An agent check gives `None`.
pub(crate) fn parse_http_probe(line: &str) -> Option<(bool, Option<&str>)> {
    let path = line.split(' ').nth(1).filter(|_| METHODS.iter().any(|method| line.starts_with(method)))?;
    Some((path == "/readyz" || path.starts_with("/readyz?set="), path.split_once("?set=").map(|(_, set)| set)))
}

#[cfg(test)]
mod tests;
