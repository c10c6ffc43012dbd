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

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use leaseward_os::proc::TcpSocket;
use leaseward_os::visit_tcp_sockets;
use leaseward_os::{spawn, spawn_blocking};
use leaseward_raft::runtime::background::may_block;
use leaseward_state::{MachineName, SetName};
use leaseward_sync::member::{had_sets, interrupted_reloads};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{debug, info, warn};

use self::agent_check::AgentCheck;
use self::checkers::{Checker, Checkers};
use crate::client::Client;
use crate::limits::{CHECKS_AT_ONCE, CONNECTIONS_POLL_INTERVAL, DRAINED_WITHIN};

/// A connection that sends nothing for this long is answered as an agent check.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(50);

/// The time limit for reading and answering one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The prefixes of an HTTP probe. The last one is HAProxy's default.
const METHODS: [&str; 3] = ["GET ", "HEAD ", "OPTIONS "];

/// Time for a reply to reach a load balancer, and for the last request that it forwarded to arrive here.
const IN_FLIGHT_FOR: Duration = Duration::from_millis(100);

/// After a new machine learns its config sets, those that need a drain request it within this time.
const SETS_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause after a failed poll for the drain status.
const POLL_RETRY_AFTER: Duration = Duration::from_secs(2);

/// A machine's readiness for traffic. Share it with the agent through [`crate::AgentConfig::readiness`], and answer
/// probes with [`Readiness::serve`].
#[derive(Debug)]
pub struct Readiness {
    /// Never locked during a write, because a stalled disk would then stop every worker that needs it.
    now: Mutex<ReadinessState>,
    agent_check: Mutex<AgentCheck>,
    /// Orders the writes of `missing_path`.
    writing: Mutex<()>,
    /// The local ports whose client connections a drain waits for.
    ports: Vec<u16>,
    /// Whether load balancers can probe this machine.
    is_probed: bool,
    /// A file that exists while the machine is drained, because a restarted agent is probed before it reaches a voter.
    drained_path: PathBuf,
    /// A file that exists once the machine has been ready.
    initialized_path: PathBuf,
    /// A file that lists the sets assigned while the machine was in service, so that the next agent stays in service.
    added_path: PathBuf,
    /// A file that lists all sets, so that a set assigned while no agent ran also counts as assigned in service.
    assigned_path: PathBuf,
    /// A file that lists the sets whose missing version keeps the machine out. The next agent may not reach a voter.
    missing_path: PathBuf,
}

#[derive(Debug, Default)]
struct ReadinessState {
    /// Sets that requested a drain.
    out: BTreeSet<SetName>,
    /// Sets that were assigned while the machine was in service.
    added: BTreeSet<SetName>,
    /// Sets that have no local version. Only a probe for that set reports this.
    missing: BTreeSet<SetName>,
    /// Sets whose directory was deleted. Only a probe for that set reports this.
    deleted: BTreeSet<SetName>,
    /// Whether another machine has this one's name, so that this one receives no updates.
    is_refused: bool,
    /// A hand-over has begun. Not persisted: the next agent serves again.
    is_shutting_down: bool,
    /// When this agent learned of an operator's drain.
    drained: Option<Instant>,
    /// Shared with each server that waits to stop for a drain. The server stops even if the drain ends meanwhile.
    stopping: Arc<()>,
    /// Whether the machine has ever learned its config sets. Until then it is not ready.
    initialized: bool,
    /// Until this time, sets may still request a drain of a new machine.
    drain_requests_until: Option<Instant>,
    /// The assigned sets, or `None` until a voter has sent them. Until then every set counts as known, so that an
    /// outage takes no machine out of service.
    assigned: Option<BTreeSet<SetName>>,
    /// The sets that the previous agent knew, if the machine had been ready.
    assigned_before: Option<BTreeSet<SetName>>,
    /// Sets that kept the machine out under the previous agent, until this agent has checked them.
    out_before: BTreeSet<SetName>,
    /// The sets that are persisted for the next agent.
    persisted_missing: BTreeSet<SetName>,
    checkers: Checkers,
}

impl Readiness {
    /// Loads the readiness state from the agent's directory `data`. A new machine starts as not ready, and a drained
    /// one stays drained.
    ///
    /// A drain waits for connections to the local TCP `ports` to close. Set `is_probed` if load balancers can probe
    /// this machine.
    #[must_use]
    pub fn new(ports: Vec<u16>, is_probed: bool, data: &Path) -> Arc<Self> {
        let (drained_path, initialized_path) = (data.join("drained"), data.join("introduced"));
        // Agents of earlier releases did not write the marker.
        let initialized = initialized_path.exists() || had_sets(&data.join("sync"));
        let (added_path, assigned_path) = (data.join("added"), data.join("known"));
        let added = read_sets(&added_path).unwrap_or_default();
        let assigned_before = read_sets(&assigned_path).filter(|_| initialized);
        let missing_path = data.join("bare");
        let persisted_missing = read_sets(&missing_path).unwrap_or_default();

        let state = ReadinessState {
            drained: drained_path.exists().then(Instant::now),
            initialized,
            added,
            assigned_before,
            out_before: &persisted_missing | &interrupted_reloads(&data.join("sync")),
            persisted_missing,
            ..ReadinessState::default()
        };

        let agent_check = Mutex::new(AgentCheck::new(data.join("balancers")));
        let writing = Mutex::default();
        Arc::new(Self {
            now: Mutex::new(state),
            agent_check,
            writing,
            ports,
            is_probed,
            drained_path,
            initialized_path,
            added_path,
            assigned_path,
            missing_path,
        })
    }

    fn now(&self) -> MutexGuard<'_, ReadinessState> {
        // A panic under the lock cannot leave the state inconsistent.
        self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns why the machine is not ready, or `None` if it is. With `set`, other config sets are ignored.
    #[must_use]
    pub fn why_not(&self, set: Option<&str>) -> Option<String> {
        let state = self.now();
        if state.drained.is_some() || Arc::strong_count(&state.stopping) > 1 {
            return Some("the machine is drained".to_owned());
        }
        if state.is_shutting_down {
            return Some("the machine is shutting down".to_owned());
        }
        if state.is_refused {
            return Some("the cluster refused this machine's session; its config may be stale".to_owned());
        }
        if !state.initialized || state.drain_requests_until.is_some_and(|until| until > Instant::now()) {
            return Some("the machine is new and is waiting for its config sets".to_owned());
        }

        let out = state.out.union(&state.out_before);
        let out: Vec<&str> = match set {
            None => out.map(SetName::as_str).collect(),
            Some(set) => out.chain(&state.missing).map(SetName::as_str).filter(|out| *out == set).take(1).collect(),
        };
        if !out.is_empty() {
            return Some(format!("config update in progress: {}", out.join(", ")));
        }
        set.filter(|set| state.deleted.iter().any(|deleted| deleted.as_str() == *set))
            .map(|set| format!("the directory of config set {set} is missing"))
    }

    /// As [`leaseward_sync::member::Gate::is_gone`].
    pub(crate) fn set_gone(&self, set: &SetName, is_deleted: bool) {
        match is_deleted {
            true => self.now().deleted.insert(set.clone()),
            false => self.now().deleted.remove(set),
        };
    }

    /// As [`Self::why_not`], for a reply to a probe. A machine that has reported ready is no longer new.
    fn probe_result(&self, set: Option<&str>) -> Option<String> {
        let reason = self.why_not(set);
        let is_first = || {
            let state = self.now();
            state.out.is_empty() && state.drain_requests_until.is_some()
        };
        if reason.is_none() && is_first() {
            self.mark_initialized();
        }
        reason
    }

    /// Persists that the machine is no longer new.
    fn mark_initialized(&self) {
        match may_block(|| std::fs::write(&self.initialized_path, "")) {
            Ok(()) => self.now().drain_requests_until = None,
            Err(error) => {
                debug!(
                    path = %self.initialized_path.display(), %error,
                    "failed to persist readiness; the machine will count as new after a restart"
                );
            }
        }
    }

    /// Records the config sets assigned to this machine. A removed set must still end its own drain, since it may be
    /// reloading.
    pub(crate) fn has<'a>(&self, sets: impl Iterator<Item = &'a SetName>) {
        let assigned: BTreeSet<SetName> = sets.cloned().collect();
        let mut state = self.now();
        let added = state.added.clone();
        state.added.retain(|set| assigned.contains(set));
        state.missing.retain(|set| assigned.contains(set));
        state.deleted.retain(|set| assigned.contains(set));
        state.out_before.retain(|set| assigned.contains(set));

        // Without a record, the first sets that an agent receives may have been assigned long before it started.
        let before = state.assigned.replace(assigned.clone()).or_else(|| state.assigned_before.take());
        if let Some(before) = &before
            && state.drain_requests_until.is_none()
        {
            state.added.extend(assigned.difference(before).cloned());
        }
        if !std::mem::replace(&mut state.initialized, true) {
            state.drain_requests_until = Some(Instant::now() + SETS_DRAIN_TIMEOUT);
        }

        let files = [(&self.added_path, Some(added), state.added.clone()), (&self.assigned_path, before, assigned)];
        drop(state);
        for (path, _, sets) in files.iter().filter(|(_, old, new)| self.is_probed && old.as_ref() != Some(new)) {
            may_block(|| write_sets(path, sets));
        }
        self.persist_missing_sets();
    }

    /// Persists which sets keep the machine out because they have no local version.
    fn persist_missing_sets(&self) {
        let mut state = self.now();
        let persisted_missing = state.out.intersection(&state.missing).chain(&state.out_before).cloned().collect();
        if self.is_probed && state.persisted_missing != persisted_missing {
            state.persisted_missing = persisted_missing;
            drop(state);
            may_block(|| {
                let _guard = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
                let newest = self.now().persisted_missing.clone();
                write_sets(&self.missing_path, &newest);
            });
        }
    }

    /// Records whether the cluster refuses this machine a session, as it does for a clone of a running machine.
    pub(crate) fn set_refused(&self, is_refused: bool) {
        self.now().is_refused = is_refused;
    }

    /// Polls the drain status until cancelled, if load balancers can probe this machine. An outage changes nothing.
    pub(crate) async fn follow(self: Arc<Self>, client: Client, machine: MachineName) {
        if !self.is_probed {
            return;
        }
        loop {
            let was_drained = self.now().drained.is_some();
            match client.is_drained(&machine, was_drained).await {
                Ok(drained) if drained != was_drained => {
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
        self.is_probed
    }

    /// If the machine is drained, waits until load balancers have seen that and client connections have closed. The
    /// wait ends [`DRAINED_WITHIN`] after the agent learned of the drain. Cancel safe.
    pub(crate) async fn wait_if_drained(&self, client: &Client, machine: &MachineName) {
        let drained_since = self.now().drained;
        // A stop order can arrive before the drain that caused it. The poll with the wrong status returns at once.
        let poll = async {
            tokio::select! {
                response = client.is_drained(machine, true) => response,
                response = client.is_drained(machine, false) => response,
            }
        };
        if drained_since.is_none() && !matches!(timeout(POLL_RETRY_AFTER, poll).await, Ok(Ok(true))) {
            return;
        }
        let _stays_out = Arc::clone(&self.now().stopping);
        self.wait_for_drain(drained_since.unwrap_or_else(Instant::now)).await;
    }

    /// Leaves the load balancers until the agent restarts, and waits as for a drain.
    pub(crate) async fn shut_down(&self) {
        self.now().is_shutting_down = true;
        if self.is_probed {
            self.wait_for_drain(Instant::now()).await;
        }
    }

    async fn wait_for_drain(&self, since: Instant) {
        info!("waiting for load balancers and client connections to drain before stopping servers");
        let left = async {
            while !self.now().checkers.have_all_stopped() {
                sleep(CONNECTIONS_POLL_INTERVAL).await;
            }
            self.wait_for_connections().await;
        };
        timeout_at(since + DRAINED_WITHIN, left).await.ok();
    }

    fn set_drained(&self, drained: bool) {
        self.now().drained = drained.then(Instant::now);
        let path = &self.drained_path;
        let persisted = may_block(|| if drained { std::fs::write(path, "") } else { std::fs::remove_file(path) });
        if let Err(error) = persisted
            && error.kind() != std::io::ErrorKind::NotFound
        {
            warn!(
                path = %self.drained_path.display(), %error,
                "failed to persist the drain status; it may be stale after a restart"
            );
        }
    }

    /// Returns whether a probe may name this set.
    fn is_assigned(&self, set: &str) -> bool {
        self.now().assigned.as_ref().is_none_or(|assigned| assigned.iter().any(|assigned| assigned.as_str() == set))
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
                timeout(PROBE_TIMEOUT, this.respond(stream, from.ip())).await.ok();
            });
        }
    }

    async fn respond(&self, mut stream: TcpStream, from: IpAddr) {
        let mut request = [0; 1024];
        let length = match timeout(REQUEST_TIMEOUT, stream.read(&mut request)).await {
            Ok(Ok(length)) => length,
            Ok(Err(_)) => return,
            Err(_) => 0,
        };
        let request = String::from_utf8_lossy(&request[..length]);
        let line = request.lines().next().unwrap_or_default();

        let response = match parse_http_probe(line) {
            None => {
                let out = self.probe_result(None).is_some();
                self.now().checkers.record(Checker::Agent(from), out);
                let check = || self.agent_check.lock().unwrap_or_else(PoisonError::into_inner);
                may_block(|| check().reply(from, line, out)).to_owned()
            }
            Some((is_readyz, set)) => {
                let reason = self.probe_result(set);
                // Drains wait for the recorded load balancers, so a probe of a wrong path or set is not recorded.
                if is_readyz
                    && set.is_none_or(|set| self.is_assigned(set))
                    && let Ok(probed_set) = set.map(SetName::new).transpose()
                {
                    self.now().checkers.record(Checker::Http(from, probed_set), reason.is_some());
                }

                let (status, body) = match reason {
                    _ if !is_readyz => ("404 Not Found", "not found; use /readyz\n".to_owned()),
                    None if set.is_some_and(|set| !self.is_assigned(set)) => {
                        let set = set.unwrap_or_default();
                        ("404 Not Found", format!("this machine has no set {set}: see leaseward config ls\n"))
                    }
                    Some(reason) => ("503 Service Unavailable", format!("{reason}\n")),
                    None => ("200 OK", "ready\n".to_owned()),
                };
                format!(
                    "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
                    body.len()
                )
            }
        };

        stream.write_all(response.as_bytes()).await.ok();
        stream.shutdown().await.ok();
    }

    async fn wait_for_set_drain(&self, set: &SetName) {
        // Without ports, connections cannot be counted, so the drain takes its full time.
        while self.ports.is_empty() || !self.now().checkers.have_stopped_for(set) {
            sleep(CONNECTIONS_POLL_INTERVAL).await;
        }
        self.wait_for_connections().await;
    }

    /// Waits for client connections to close. Call it after the load balancers have seen the drain.
    async fn wait_for_connections(&self) {
        // The reply, and a request that was forwarded just before it, may still be in flight.
        sleep(IN_FLIGHT_FOR).await;
        loop {
            let (ports, began) = (self.ports.clone(), Instant::now());
            if spawn_blocking(move || sessions(&ports)).await.unwrap_or(0) == 0 {
                return;
            }
            // A busy host has many sockets to list.
            sleep(CONNECTIONS_POLL_INTERVAL.max(began.elapsed() * 4)).await;
        }
    }

    /// Returns whether a drain for this set would stop any traffic. Some load balancers probe only one set.
    pub(crate) fn serves(&self, set: &SetName) -> bool {
        self.is_probed && (self.why_not(None).is_none() || self.why_not(Some(set.as_str())).is_none())
    }

    /// Waits until each load balancer that saw the drain has seen its end, unless the machine stays out. Cancel safe.
    pub(crate) async fn wait_until_back(&self) {
        loop {
            let drained = self.now().checkers.not_restored();
            if drained.iter().all(|probed_set| self.why_not(probed_set.as_ref().map(SetName::as_str)).is_some()) {
                return;
            }
            sleep(CONNECTIONS_POLL_INTERVAL).await;
        }
    }

    /// As [`leaseward_sync::member::Gate::lacks`].
    pub(crate) fn lacks(&self, set: &SetName) -> bool {
        let mut state = self.now();
        let served = state.added.contains(set);
        if served {
            state.out.remove(set);
        } else {
            state.out.insert(set.clone());
        }
        drop(state);
        self.persist_missing_sets();
        served
    }

    /// As [`leaseward_sync::member::Gate::has_version`].
    pub(crate) fn has_version(&self, set: &SetName, has_version: bool) {
        let mut state = self.now();
        state.out_before.remove(set);
        // A set's last update can arrive after its removal.
        if has_version || state.assigned.as_ref().is_some_and(|assigned| !assigned.contains(set)) {
            state.missing.remove(set);
        } else {
            state.missing.insert(set.clone());
        }
        drop(state);
        self.persist_missing_sets();
    }

    /// Drains the machine for a set. Returns when client connections have closed, or after `time_limit`.
    pub(crate) async fn leave(&self, set: &SetName, time_limit: Duration) {
        let first = self.now().out.insert(set.clone());
        if !self.is_probed || time_limit.is_zero() {
            return;
        }
        if first {
            info!(%set, "draining this machine for a config update");
        }
        timeout(time_limit, self.wait_for_set_drain(set)).await.ok();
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

/// Returns for how many connections to these ports of this machine a client may be waiting for a response.
fn sessions(ports: &[u16]) -> usize {
    let mut open = 0;
    // A client that has closed its side may still wait for a response.
    visit_tcp_sockets(&[TcpSocket::ESTABLISHED, TcpSocket::CLOSE_WAIT], |socket| {
        open += usize::from(ports.contains(&socket.local.port()));
    });
    open
}

#[cfg(test)]
mod tests;
