//! Cluster-wide timers. Start with [`Cluster::timer`](crate::Cluster::timer).
//!
//! The cluster stores each timer and assigns each of its runs to one worker. Runs of a timer never overlap. A run
//! starts at most once, unless its [`retries`](TimerRequest::retries) allow more. A retry has the same ID and a higher
//! fencing token.

// The path of a run. This is not a doc comment, because embedders read this module's docs.
//
// 1. `TimerRequest` or the HTTP API proposes a command from `leaseward-state/src/timer/command.rs`, with a spec from
//    `leaseward-state/src/timer/spec.rs`. `leaseward-state/src/timer/apply.rs` stores the timer.
// 2. `timer/leader.rs` checks its clock against a quorum. `timer/leader/plan.rs` finds the due runs with
//    `timer/calendar.rs`, and picks their workers. Applying its steps grants each attempt a lease.
// 3. `timer/worker.rs` long-polls a voter for its attempts. `timer/attempt.rs` decides how long each may run.
//    `timer/stops.rs` delivers an operator's request to stop it.
// 4. `timer/handlers.rs` calls a program's handler, or `timer/agent.rs` runs the command under
//    `leaseward-machine/src/job.rs`.
// 5. `timer/worker.rs` reports the result, which enters the history in `leaseward-state/src/timer.rs`.

#[cfg(feature = "server")]
pub(crate) mod agent;
mod attempt;
mod calendar;
mod call;
pub(crate) mod dialect;
mod handlers;
#[cfg(feature = "server")]
pub(crate) mod leader;
mod stops;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use leaseward_raft_proto::net::wire::timer::{TimerQuery, TimerResponse};
use leaseward_raft_proto::net::wire::{RpcRequest, RpcResponse};
use leaseward_state::limits::{TTL_MS_MAX, TTL_MS_MIN};
pub use leaseward_state::timer::{
    Attempt, AttemptResult, HistoryEntry, Misfire, Occurrence, Outcome, Run, Schedule, Skipped, Timer, TimerSpec,
};
use leaseward_state::timer::{StopRun, TimerCommand};
use leaseward_state::{Command, MachineName, Refusal, Reply, TimerName};

pub use self::calendar::{Calendar, run_id};
pub use self::call::TimerRun;
pub use self::handlers::TimerHandle;
pub(crate) use self::handlers::Workers;
use crate::BoxError;
use crate::client::Client;
use crate::client::acquire::millis;
use crate::client::negotiate::unexpected;
#[allow(unused_imports, reason = "for doc links, which `leaseward` inlines from a build without `cfg(doc)`")]
use crate::error::Error;
use crate::error::Result;
use crate::limits::{TTL, WRITE_WITHIN};

/// Defines, runs or controls one timer.
///
/// Every request fails with [`Error::Name`] for an invalid name, with `LW0404` if it needs a timer that does not exist,
/// and otherwise as [`Client::write`]. With access tokens, a handler needs the role `holder:timer/NAME`, and the other
/// requests need `operator`.
#[must_use = "nothing is sent until a request such as `run` is awaited"]
#[derive(Clone)]
pub struct TimerRequest {
    client: Client,
    workers: Workers,
    owner: String,
    name: String,
    ttl: Duration,
    options: Options,
}

#[derive(Clone, Default, PartialEq)]
struct Options {
    cron: Option<String>,
    time_zone: Option<String>,
    every: Option<Duration>,
    misfire: Option<Misfire>,
    timeout: Option<Duration>,
    retries: Option<u32>,
    retry_delay: Option<Duration>,
    candidates: Vec<String>,
}

impl Options {
    fn into_spec(self) -> Result<TimerSpec> {
        let mut spec = TimerSpec::new(Schedule::from_keys(self.cron, self.time_zone, self.every.map(millis))?);
        spec.misfire = self.misfire.unwrap_or(spec.misfire);
        spec.timeout_ms = self.timeout.map_or(spec.timeout_ms, millis);
        spec.retries = self.retries.unwrap_or(spec.retries);
        spec.retry_delay_ms = self.retry_delay.map_or(spec.retry_delay_ms, millis);
        spec.candidates = self.candidates.into_iter().map(MachineName::new).collect::<Result<_, _>>()?;
        Ok(spec)
    }
}

impl TimerRequest {
    pub(crate) fn new(client: Client, workers: Workers, owner: String, name: String) -> Self {
        Self { client, workers, owner, name, ttl: TTL, options: Options::default() }
    }

    /// Sets a cron schedule: `minute hour day month weekday`, optionally preceded by seconds.
    pub fn cron(mut self, expression: impl Into<String>) -> Self {
        self.options.cron = Some(expression.into());
        self
    }

    /// Sets the IANA time zone of the cron schedule. Default: UTC.
    pub fn time_zone(mut self, zone: impl Into<String>) -> Self {
        self.options.time_zone = Some(zone.into());
        self
    }

    /// Sets an interval of at least 100 ms. The timer is due at its multiples since the Unix epoch.
    pub fn every(mut self, interval: Duration) -> Self {
        self.options.every = Some(interval);
        self
    }

    /// Sets the policy for missed runs. Default: [`Misfire::RunOnce`].
    pub fn misfire(mut self, policy: Misfire) -> Self {
        self.options.misfire = Some(policy);
        self
    }

    /// Sets the time after which the handler's future is dropped. Until then, a handler that blocks keeps its run. If
    /// it still blocks one TTL later, the attempt ends without it. Default: one hour.
    pub fn timeout(mut self, limit: Duration) -> Self {
        self.options.timeout = Some(limit);
        self
    }

    /// Sets the further attempts of a run that has started and did not succeed: after an error, a panic, a timeout, or
    /// the stop or death of its program. Default: 0, so a run never starts twice.
    pub fn retries(mut self, count: u32) -> Self {
        self.options.retries = Some(count);
        self
    }

    /// Sets the wait before a retry after an error, a panic or a timeout. Default: 1 s.
    pub fn retry_delay(mut self, delay: Duration) -> Self {
        self.options.retry_delay = Some(delay);
        self
    }

    /// Limits the runs to the embedded nodes of these names. Default: every program that has a handler.
    pub fn candidates<S: Into<String>>(mut self, nodes: impl IntoIterator<Item = S>) -> Self {
        self.options.candidates = nodes.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the TTL of this worker's session: how long the cluster waits before a dead worker's attempt counts as lost.
    /// Default: 3 s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Like [`Self::spawn`], but serves runs until the cluster handle shuts down or this future is dropped.
    ///
    /// # Errors
    /// As [`Self::spawn`].
    pub async fn run<F>(self, handler: impl Fn(TimerRun) -> F + Send + Sync + 'static) -> Result<()>
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        let closing = self.client.closing();
        let handle = self.spawn(handler).await?;
        closing.cancelled().await;
        handle.stop().await;
        Ok(())
    }

    /// Defines or updates the timer, and calls `handler` for the runs that the leader assigns to this program. With no
    /// option but the TTL, it uses the existing definition.
    ///
    /// The handler's future is dropped at the timeout, and before its lease can expire.
    ///
    /// # Errors
    /// [`Error::Refused`] if an option is invalid, the timer has a command, or this handle already has a handler for
    /// it.
    pub async fn spawn<F>(self, handler: impl Fn(TimerRun) -> F + Send + Sync + 'static) -> Result<TimerHandle>
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        let ttl_ms = millis(self.ttl);
        if !(TTL_MS_MIN..=TTL_MS_MAX).contains(&ttl_ms) {
            return Err(Refusal::Ttl { ttl_ms, min_ms: TTL_MS_MIN, max_ms: TTL_MS_MAX }.into());
        }
        let mut spec = (self.options != Options::default()).then(|| self.options.clone().into_spec()).transpose()?;
        if let Some(spec) = &mut spec {
            self.prepare(&mut spec.schedule).await?;
        }
        self.write(|name| TimerCommand::Declare(name, spec.map(Box::new))).await?;
        let worker = (&self.client, self.owner, Duration::from_millis(ttl_ms));
        self.workers.register(worker, self.name.parse()?, Arc::new(move |run| Box::pin(handler(run))))
    }

    /// Defines the timer from a complete spec, which may have a command for agents to run.
    ///
    /// # Errors
    /// [`Error::Refused`] if the spec is invalid.
    pub async fn apply(&self, mut spec: TimerSpec) -> Result<()> {
        self.prepare(&mut spec.schedule).await?;
        self.write(|name| TimerCommand::Put(name, spec.into(), None)).await.map(drop)
    }

    /// Requests a run outside the schedule, and returns its ID. It starts after the current run, also while paused.
    ///
    /// # Errors
    /// See [`TimerRequest`].
    pub async fn trigger(&self) -> Result<String> {
        let reply = self.write(TimerCommand::Trigger).await?;
        let request = reply.run().ok_or_else(|| unexpected(&reply))?;
        Ok(run_id(&self.name.parse()?, Occurrence::Manual(request)))
    }

    /// Stops the current run without a retry, or else cancels a requested run. Returns whether there was one, and does
    /// not wait for its end. The schedule continues.
    ///
    /// A command gets SIGTERM and its `stop_grace`, and a handler's future is dropped. The history then shows
    /// [`Outcome::Interrupted`].
    ///
    /// # Errors
    /// See [`TimerRequest`].
    pub async fn stop_run(&self) -> Result<bool> {
        Ok(self.write(|timer| StopRun { timer, run: None }).await? != Reply::Done)
    }

    /// Stops scheduled runs and their retries. Overdue runs are recorded as skipped. An attempt in progress continues.
    ///
    /// # Errors
    /// See [`TimerRequest`].
    pub async fn pause(&self) -> Result<()> {
        self.write(|name| TimerCommand::SetPaused(name, true)).await.map(drop)
    }

    /// Resumes the schedule, without catching up on the pause.
    ///
    /// # Errors
    /// See [`TimerRequest`].
    pub async fn resume(&self) -> Result<()> {
        self.write(|name| TimerCommand::SetPaused(name, false)).await.map(drop)
    }

    /// Deletes the timer and its history, and stops an attempt in progress.
    ///
    /// # Errors
    /// See [`TimerRequest`].
    pub async fn remove(&self) -> Result<()> {
        self.write(|name| TimerCommand::Remove(name, None)).await.map(drop)
    }

    /// Returns the timer's spec and progress.
    ///
    /// # Errors
    /// See [`TimerRequest`].
    pub async fn get(&self) -> Result<Timer> {
        Ok(self.read().await?.0)
    }

    /// Returns the latest 50 attempts and skips, oldest first.
    ///
    /// # Errors
    /// See [`TimerRequest`].
    pub async fn history(&self) -> Result<Vec<HistoryEntry>> {
        Ok(self.read().await?.1)
    }

    /// Validates a schedule, and rewrites it to the form that programs store.
    async fn prepare(&self, schedule: &mut Schedule) -> Result<()> {
        Calendar::new(schedule)?;
        if let Err(refusal) = dialect::check_zone(schedule, None) {
            match self.get().await {
                Ok(stored) => dialect::check_zone(schedule, Some(&stored.spec.schedule))?,
                // A holder may be unable to read the spec, and must still be able to restart.
                Err(_) if names(&self.client).await?.iter().any(|name| name.as_str() == self.name) => {}
                Err(_) => return Err(refusal.into()),
            }
        }
        for warning in dialect::schedule_warnings(schedule) {
            tracing::warn!(timer = %self.name, "{warning}");
        }
        dialect::make_portable(schedule);
        Ok(())
    }

    async fn read(&self) -> Result<(Timer, Vec<HistoryEntry>)> {
        match query(&self.client, TimerQuery::Get(self.name.parse()?)).await? {
            TimerResponse::Get(Some(timer), history) => Ok((*timer, history)),
            _ => Err(Refusal::NotFound { kind: "timer".into(), name: self.name.clone() }.into()),
        }
    }

    async fn write<C: Into<Command>>(&self, command: impl FnOnce(TimerName) -> C) -> Result<Reply> {
        let command: Command = command(self.name.parse()?).into();
        self.client.write(command).await
    }
}

pub(crate) async fn names(client: &Client) -> Result<Vec<TimerName>> {
    match query(client, TimerQuery::Names).await? {
        TimerResponse::Names(names) => Ok(names),
        other => Err(unexpected(&other)),
    }
}

async fn query(client: &Client, query: TimerQuery) -> Result<TimerResponse> {
    match client.request_any(&RpcRequest::Timers(query), WRITE_WITHIN).await? {
        RpcResponse::Timers(response) => Ok(response),
        other => Err(unexpected(&other)),
    }
}
