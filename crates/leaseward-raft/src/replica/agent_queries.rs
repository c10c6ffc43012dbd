//! Agent queries: server logs and the contents of config directories, which only a machine's agent can provide.
//!
//! Agents accept no connections. Each agent long-polls one node for queries and returns results on the same
//! connection. Which node it polls is unknown, so a query is sent to all nodes.
//!
//! Invariants:
//! - Queries and results never enter the log.
//! - A query is redelivered until it has a result or times out, so it reaches an agent that reconnects or changes
//!   nodes. An action is delivered once, because the agent keeps polling while it runs; its sender repeats it.
//! - Queries, results and waiting times are bounded.

use std::collections::BTreeMap;
use std::sync::Mutex;

use leaseward_os::TaskSet;
use leaseward_state::{Code, MachineName};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};

use crate::limits::{AGENT_QUERIES_MAX, AGENT_QUERY_POLL, AGENT_QUERY_TIMEOUT};
use crate::net::wire::{AgentQuery, AgentQueryKind, AgentQueryResult};
use crate::runtime::random;

/// The error code of a node that has too many pending queries.
const FULL: Code = Code::Overloaded;

/// The agent queries that are pending at this node.
pub(crate) struct AgentQueries {
    waiting: Mutex<BTreeMap<u128, PendingQuery>>,
    changed: watch::Sender<()>,
}

struct PendingQuery {
    machine: MachineName,
    /// `None` once a query that is handled in the background has been delivered.
    query: Option<AgentQuery>,
    result_sender: Option<oneshot::Sender<AgentQueryResult>>,
}

impl PendingQuery {
    fn deliver(&mut self) -> Option<AgentQuery> {
        // The agent handles these in the background, and polls again meanwhile.
        self.query
            .take_if(|query| {
                matches!(
                    query.about,
                    AgentQueryKind::Act(_)
                        | AgentQueryKind::Unit(_)
                        | AgentQueryKind::UnitSetup { .. }
                        | AgentQueryKind::BusyMounts(_)
                )
            })
            .or_else(|| self.query.clone())
    }
}

impl Default for AgentQueries {
    fn default() -> Self {
        Self { waiting: Mutex::default(), changed: watch::Sender::new(()) }
    }
}

impl AgentQueries {
    fn waiting(&self) -> std::sync::MutexGuard<'_, BTreeMap<u128, PendingQuery>> {
        self.waiting.lock().expect("lock is not poisoned")
    }

    /// Returns the result from a machine's agent, or `None` if the agent does not fetch the query or respond in time.
    /// Dropping the future withdraws the query.
    pub(crate) async fn submit(&self, machine: MachineName, kind: AgentQueryKind) -> Option<AgentQueryResult> {
        let id = random::unique();
        let (send, receiver) = oneshot::channel();
        {
            let mut waiting = self.waiting();
            if waiting.len() >= AGENT_QUERIES_MAX {
                let why = format!("too many agent queries are pending at this node (limit {AGENT_QUERIES_MAX})");
                return Some(AgentQueryResult::Failed { code: FULL.into(), why });
            }
            let query = Some(AgentQuery { id, about: kind });
            waiting.insert(id, PendingQuery { machine, query, result_sender: Some(send) });
        }
        let _withdraw = WithdrawGuard { queries: self, id };
        self.changed.send_replace(());
        timeout(AGENT_QUERY_TIMEOUT, receiver).await.ok()?.ok()
    }

    /// Long-polls for a query to a machine. Returns `None` on timeout. Cancel safe.
    pub(crate) async fn next(&self, machine: &MachineName) -> Option<AgentQuery> {
        let deliver =
            || self.waiting().values_mut().filter(|it| it.machine == *machine).find_map(PendingQuery::deliver);
        timeout(AGENT_QUERY_POLL, self.until(deliver)).await.ok()
    }

    /// Waits until there is a query to a machine, without delivering it. Cancel safe.
    pub(crate) async fn pending(&self, machine: &MachineName) {
        self.until(|| self.waiting().values().any(|it| it.machine == *machine && it.query.is_some()).then_some(()))
            .await;
    }

    async fn until<T>(&self, find: impl Fn() -> Option<T>) -> T {
        let mut changed = self.changed.subscribe();
        loop {
            if let Some(found) = find() {
                return found;
            }
            changed.changed().await.expect("the sender is part of `self`");
        }
    }

    /// Delivers a result to its caller, if the query is still pending.
    pub(crate) fn complete(&self, id: u128, result: AgentQueryResult) {
        if let Some(waiting) = self.waiting().remove(&id)
            && let Some(sender) = waiting.result_sender
        {
            sender.send(result).ok();
        }
    }
}

struct WithdrawGuard<'a> {
    queries: &'a AgentQueries,
    id: u128,
}

impl Drop for WithdrawGuard<'_> {
    fn drop(&mut self) {
        self.queries.waiting().remove(&self.id);
    }
}

/// Returns the agent's first result, even a failure. A node's overload error is returned only if no result arrives.
pub(crate) async fn first(mut tasks: TaskSet<Option<AgentQueryResult>>) -> Option<AgentQueryResult> {
    let until = Instant::now() + AGENT_QUERY_TIMEOUT;
    let mut full = None;
    while let Ok(Some(received)) = timeout_at(until, tasks.join_next()).await {
        match received {
            // Another node may not be overloaded.
            Ok(Some(result)) if is_from_node(&result) => full = Some(result),
            Ok(Some(result)) => return Some(result),
            Ok(None) | Err(_) => {}
        }
    }
    full
}

/// Returns whether a result is a node's own overload error, and so does not come from the agent.
fn is_from_node(result: &AgentQueryResult) -> bool {
    matches!(result, AgentQueryResult::Failed { code, .. } if *code == FULL)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use tokio::time::sleep;

    use super::*;

    fn names() -> (MachineName, AgentQueryKind) {
        let server = leaseward_state::ServerName::new("pay").unwrap();
        (MachineName::new("m1").unwrap(), AgentQueryKind::Printed { server, lines: 2 })
    }

    #[tokio::test(start_paused = true)]
    async fn query_is_redelivered_until_it_has_a_result() {
        let queries = Arc::new(AgentQueries::default());
        let (machine, kind) = names();
        let caller = Arc::clone(&queries);
        let task = tokio::spawn({
            let (machine, kind) = (machine.clone(), kind.clone());
            async move { caller.submit(machine, kind).await }
        });
        let first = queries.next(&machine).await.expect("a query");
        assert_eq!(first.about, kind);
        // The agent has disconnected, and polls again.
        assert_eq!(queries.next(&machine).await.as_ref(), Some(&first));
        assert_eq!(queries.next(&MachineName::new("m2").unwrap()).await, None, "the query is not for m2");
        queries.complete(first.id + 1, AgentQueryResult::NotHere);
        queries.complete(first.id, AgentQueryResult::Lines(vec!["hello".into()]));
        assert_eq!(task.await.unwrap(), Some(AgentQueryResult::Lines(vec!["hello".into()])));
        assert!(queries.waiting().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn queries_and_polls_time_out_and_leave_nothing() {
        let queries = AgentQueries::default();
        let (machine, kind) = names();
        assert_eq!(queries.submit(machine.clone(), kind.clone()).await, None);
        assert_eq!(queries.next(&machine).await, None, "the query has timed out");
        let submissions = (0..=AGENT_QUERIES_MAX).map(|_| queries.submit(machine.clone(), kind.clone()));
        let results = futures_of(submissions).await;
        let refused = |result: &Option<AgentQueryResult>| match result {
            Some(AgentQueryResult::Failed { code, .. }) => code == "LW0503",
            _ => false,
        };
        assert_eq!(results.iter().filter(|result| refused(result)).count(), 1);
        assert!(queries.waiting().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn agents_refusal_takes_precedence_over_a_nodes_overload() {
        let failed = |code: &str| Some(AgentQueryResult::Failed { code: code.into(), why: "w".into() });
        let tasks = |results: Vec<Option<AgentQueryResult>>| {
            let mut tasks = TaskSet::new();
            for (seconds, result) in results.into_iter().enumerate() {
                tasks.spawn(async move {
                    sleep(Duration::from_secs(seconds as u64)).await;
                    result
                });
            }
            // A node that the agent does not poll.
            tasks.spawn(std::future::pending());
            tasks
        };
        let started = Instant::now();
        assert_eq!(first(tasks(vec![failed(FULL.as_str()), failed("LW0804")])).await, failed("LW0804"));
        assert_eq!(started.elapsed(), Duration::from_secs(1), "the other nodes are not awaited");
        assert_eq!(first(tasks(vec![failed(FULL.as_str()), None])).await, failed(FULL.as_str()));
        assert_eq!(first(tasks(vec![None])).await, None);
    }

    async fn futures_of<F: Future>(all: impl Iterator<Item = F>) -> Vec<F::Output> {
        let mut all: Vec<_> = all.map(Box::pin).collect();
        let mut results = Vec::new();
        std::future::poll_fn(move |context| {
            all.retain_mut(|future| match future.as_mut().poll(context) {
                std::task::Poll::Ready(result) => {
                    results.push(result);
                    false
                }
                std::task::Poll::Pending => true,
            });
            if all.is_empty() { std::task::Poll::Ready(std::mem::take(&mut results)) } else { std::task::Poll::Pending }
        })
        .await
    }
}
