//! Agent queries: server logs and the contents of config directories, which only a machine's agent can provide.
//!
//! Agents accept no connections. Each agent long-polls one node for queries and returns results on the same
//! connection. Which node it polls is unknown, so a query is sent to all nodes.
//!
//! Invariants:
//! - Queries and results never enter the log.
//! - A query is redelivered until it is answered or times out, so it reaches an agent that reconnects or changes
//!   nodes. An action is delivered once, because the agent keeps polling while it runs; its sender repeats it.
//! - Queries, results and waiting times are bounded.

use std::collections::BTreeMap;
use std::sync::Mutex;

use leaseward_os::internal::TaskSet;
use leaseward_state::{Code, MachineName};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};

use crate::limits::{ASKED_ABOUT_WITHIN, PRINTED_WITHIN, QUESTIONS_WAITING_MAX};
use crate::net::wire::{AgentQuery, AgentQueryKind, AgentQueryResult};
use crate::runtime::random;

/// The error code of a node that has too many pending queries.
const FULL: Code = Code::Overloaded;

/// The agent queries that are pending at this node.
pub(crate) struct AgentQueries {
    waiting: Mutex<BTreeMap<u128, Waiting>>,
    changed: watch::Sender<()>,
}

struct Waiting {
    machine: MachineName,
    /// `None` once a query that is answered in the background has been delivered.
    question: Option<AgentQuery>,
    answer: Option<oneshot::Sender<AgentQueryResult>>,
}

impl Waiting {
    fn deliver(&mut self) -> Option<AgentQuery> {
        // The agent answers these in the background, and polls again meanwhile.
        self.question
            .take_if(|query| {
                matches!(
                    query.about,
                    AgentQueryKind::Act(_)
                        | AgentQueryKind::Unit(_)
                        | AgentQueryKind::UnitSetup { .. }
                        | AgentQueryKind::BusyMounts(_)
                )
            })
            .or_else(|| self.question.clone())
    }
}

impl Default for AgentQueries {
    fn default() -> Self {
        Self { waiting: Mutex::default(), changed: watch::Sender::new(()) }
    }
}

impl AgentQueries {
    fn waiting(&self) -> std::sync::MutexGuard<'_, BTreeMap<u128, Waiting>> {
        self.waiting.lock().expect("lock is not poisoned")
    }

    /// Returns the result from a machine's agent, or `None` if the agent does not fetch the query or respond in time.
    /// Dropping the future withdraws the query.
    pub(crate) async fn ask(&self, machine: MachineName, about: AgentQueryKind) -> Option<AgentQueryResult> {
        let id = random::unique();
        let (send, answer) = oneshot::channel();
        {
            let mut waiting = self.waiting();
            if waiting.len() >= QUESTIONS_WAITING_MAX {
                let why = format!("too many agent queries are pending at this node (limit {QUESTIONS_WAITING_MAX})");
                return Some(AgentQueryResult::Failed { code: FULL.into(), why });
            }
            let question = Some(AgentQuery { id, about });
            waiting.insert(id, Waiting { machine, question, answer: Some(send) });
        }
        let _withdraw = Withdraw { questions: self, id };
        self.changed.send_replace(());
        timeout(PRINTED_WITHIN, answer).await.ok()?.ok()
    }

    /// Long-polls for a query to a machine. Returns `None` on timeout. Cancel safe.
    pub(crate) async fn next(&self, machine: &MachineName) -> Option<AgentQuery> {
        let mut changed = self.changed.subscribe();
        let found = async {
            loop {
                changed.borrow_and_update();
                let found = self
                    .waiting()
                    .values_mut()
                    .filter(|waiting| waiting.machine == *machine)
                    .find_map(Waiting::deliver);
                if found.is_some() || changed.changed().await.is_err() {
                    return found;
                }
            }
        };
        timeout(ASKED_ABOUT_WITHIN, found).await.ok()?
    }

    /// Delivers a result to its caller, if the query is still pending.
    pub(crate) fn answered(&self, id: u128, result: AgentQueryResult) {
        if let Some(waiting) = self.waiting().remove(&id)
            && let Some(answer) = waiting.answer
        {
            answer.send(result).ok();
        }
    }
}

struct Withdraw<'a> {
    questions: &'a AgentQueries,
    id: u128,
}

impl Drop for Withdraw<'_> {
    fn drop(&mut self) {
        self.questions.waiting().remove(&self.id);
    }
}

/// Returns the agent's first result, even a failure. A node's overload error is returned only if no result arrives.
pub(crate) async fn first(mut asked: TaskSet<Option<AgentQueryResult>>) -> Option<AgentQueryResult> {
    let until = Instant::now() + PRINTED_WITHIN;
    let mut full = None;
    while let Ok(Some(answer)) = timeout_at(until, asked.join_next()).await {
        match answer {
            // Another node may not be overloaded.
            Ok(Some(result)) if is_of_node(&result) => full = Some(result),
            Ok(Some(result)) => return Some(result),
            Ok(None) | Err(_) => {}
        }
    }
    full
}

/// Returns whether a result is a node's own overload error, and so does not come from the agent.
fn is_of_node(result: &AgentQueryResult) -> bool {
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
        let questions = Arc::new(AgentQueries::default());
        let (machine, about) = names();
        let asking = Arc::clone(&questions);
        let asked = tokio::spawn({
            let (machine, about) = (machine.clone(), about.clone());
            async move { asking.ask(machine, about).await }
        });
        let first = questions.next(&machine).await.expect("a question");
        assert_eq!(first.about, about);
        // The agent has disconnected, and polls again.
        assert_eq!(questions.next(&machine).await.as_ref(), Some(&first));
        assert_eq!(questions.next(&MachineName::new("m2").unwrap()).await, None, "it is no question to m2");
        questions.answered(first.id + 1, AgentQueryResult::NotHere);
        questions.answered(first.id, AgentQueryResult::Lines(vec!["hello".into()]));
        assert_eq!(asked.await.unwrap(), Some(AgentQueryResult::Lines(vec!["hello".into()])));
        assert!(questions.waiting().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn queries_and_polls_time_out_and_leave_nothing() {
        let questions = AgentQueries::default();
        let (machine, about) = names();
        assert_eq!(questions.ask(machine.clone(), about.clone()).await, None);
        assert_eq!(questions.next(&machine).await, None, "its time is over");
        let asks = (0..=QUESTIONS_WAITING_MAX).map(|_| questions.ask(machine.clone(), about.clone()));
        let answers = futures_of(asks).await;
        let refused = |answer: &Option<AgentQueryResult>| match answer {
            Some(AgentQueryResult::Failed { code, .. }) => code == "LW0503",
            _ => false,
        };
        assert_eq!(answers.iter().filter(|answer| refused(answer)).count(), 1);
        assert!(questions.waiting().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn agents_refusal_takes_precedence_over_a_nodes_overload() {
        let failed = |code: &str| Some(AgentQueryResult::Failed { code: code.into(), why: "w".into() });
        let asked = |answers: Vec<Option<AgentQueryResult>>| {
            let mut asked = TaskSet::new();
            for (seconds, answer) in answers.into_iter().enumerate() {
                asked.spawn(async move {
                    sleep(Duration::from_secs(seconds as u64)).await;
                    answer
                });
            }
            // A node that the agent does not poll.
            asked.spawn(std::future::pending());
            asked
        };
        let begun = Instant::now();
        assert_eq!(first(asked(vec![failed(FULL.as_str()), failed("LW0804")])).await, failed("LW0804"));
        assert_eq!(begun.elapsed(), Duration::from_secs(1), "nobody else is waited for");
        assert_eq!(first(asked(vec![failed(FULL.as_str()), None])).await, failed(FULL.as_str()));
        assert_eq!(first(asked(vec![None])).await, None);
    }

    async fn futures_of<F: Future>(all: impl Iterator<Item = F>) -> Vec<F::Output> {
        let mut all: Vec<_> = all.map(Box::pin).collect();
        let mut answers = Vec::new();
        std::future::poll_fn(move |context| {
            all.retain_mut(|one| match one.as_mut().poll(context) {
                std::task::Poll::Ready(answer) => {
                    answers.push(answer);
                    false
                }
                std::task::Poll::Pending => true,
            });
            if all.is_empty() { std::task::Poll::Ready(std::mem::take(&mut answers)) } else { std::task::Poll::Pending }
        })
        .await
    }
}
