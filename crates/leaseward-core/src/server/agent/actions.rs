//! Runs operators' actions on this machine's servers, and keeps their results for the node that polls for them.
//!
//! Invariants:
//! - An action starts at most once: only in the agent process that it names, and only if its ID is new there.
//! - An action affects only the instance with its fencing token.
//! - A command is killed when its caller stops polling.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_machine::{Exec, Supervisor};
use leaseward_os::TaskSet;
use leaseward_raft::limits::{ACTION_ABANDONED_AFTER, ACTION_POLL};
use leaseward_raft::net::wire::{ActionRequest, AgentQueryResult, ServerAction};
use leaseward_state::{Code, Revision};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::info;

use super::kills::{Kill, Kills};
use crate::limits::{ACTION_RESULTS_KEPT, COMMANDS_RUNNING_MAX};

/// The actions of one agent process. Dropping it cancels them.
pub(crate) struct Actions {
    supervisor: Supervisor,
    kills: Kills,
    runs: Runs,
}

impl Actions {
    pub(crate) fn new(supervisor: Supervisor, kills: Kills) -> Self {
        let agent = format!("{:032x}", leaseward_raft::runtime::random::unique());
        Self { supervisor, kills, runs: Runs { agent, ..Runs::default() } }
    }

    /// Returns the ID of this agent process.
    pub(crate) fn agent(&self) -> &str {
        &self.runs.agent
    }

    /// Starts an action if it is new. The future yields its result, or `Pending` after a while.
    pub(crate) fn poll(&mut self, request: &ActionRequest) -> impl Future<Output = AgentQueryResult> + use<> {
        let work = perform(self.supervisor.clone(), self.kills.clone(), request.clone());
        result_of(self.runs.join(request, work))
    }
}

type Progress = watch::Receiver<AgentQueryResult>;

async fn result_of(mut progress: Progress) -> AgentQueryResult {
    timeout(ACTION_POLL, progress.wait_for(|result| *result != AgentQueryResult::Pending)).await.ok();
    progress.borrow().clone()
}

#[derive(Default)]
struct Runs {
    agent: String,
    /// Each action's progress, and a sender that reports polls to it.
    by_id: BTreeMap<Revision, (Progress, watch::Sender<()>)>,
    /// The highest ID whose result was discarded.
    last_discarded: Option<Revision>,
    tasks: TaskSet<()>,
}

impl Runs {
    /// Returns an action's progress, and starts `work` only if the action cannot have run before.
    fn join(
        &mut self,
        request: &ActionRequest,
        work: impl Future<Output = AgentQueryResult> + Send + 'static,
    ) -> Progress {
        // A repeated request is a poll, which keeps the action from being cancelled.
        if let Some((progress, polls)) = self.by_id.get(&request.id) {
            polls.send_replace(());
            return progress.clone();
        }

        // An unknown ID need not be new: an earlier agent may have run the action, or its result was discarded.
        if !request.may_start || request.agent != self.agent || Some(request.id) <= self.last_discarded {
            let reason = "the agent has no record of the action, which may have run; check before you repeat it";
            return watch::channel(failed(reason)).1;
        }

        // Only commands are limited, so a kill or a resume always runs. A refusal is recorded like any result, so that
        // a repeated request cannot start the action after all.
        self.discard_old_results();
        let is_command = matches!(request.action, ServerAction::Exec { .. } | ServerAction::Reload { .. });
        let is_full = is_command && self.tasks.len() >= COMMANDS_RUNNING_MAX;
        let (result, progress) = watch::channel(AgentQueryResult::Pending);
        let (polls, mut polled) = watch::channel(());
        self.by_id.insert(request.id, (progress.clone(), polls));
        if is_full {
            result
                .send_replace(failed(format!("{COMMANDS_RUNNING_MAX} commands are already running; try again later")));
            return progress;
        }

        self.tasks.spawn(async move {
            let abandoned = async { while let Ok(Ok(())) = timeout(ACTION_ABANDONED_AFTER, polled.changed()).await {} };
            result.send_replace(tokio::select! {
                done = work => done,
                () = abandoned => failed("the action was cancelled because its caller disconnected"),
            });
        });
        progress
    }

    fn discard_old_results(&mut self) {
        while self.tasks.try_join_next().is_some() {}
        let surplus = self.by_id.len().saturating_sub(self.tasks.len() + ACTION_RESULTS_KEPT);
        let finished = self.by_id.extract_if(.., |_, (_, polls)| polls.is_closed());
        self.last_discarded = self.last_discarded.max(finished.take(surplus).map(|(id, _)| id).max());
    }
}

fn failed(reason: impl Into<String>) -> AgentQueryResult {
    AgentQueryResult::Failed { code: Code::ServerActionFailed.into(), why: reason.into() }
}

async fn perform(supervisor: Supervisor, kills: Kills, request: ActionRequest) -> AgentQueryResult {
    let ActionRequest { id, server, token, action, .. } = request;
    info!(%server, %token, revision = %id, action = action.name(), "running an operator's action");

    let done = |()| AgentQueryResult::Done;
    let outcome = match action {
        ServerAction::Exec { argv, timeout_ms } => {
            let output = supervisor.exec(&server, token, Exec::new(argv, Duration::from_millis(timeout_ms))).await;
            output.map(|output| AgentQueryResult::Output {
                exit: output.exit,
                stdout: output.stdout.into(),
                stderr: output.stderr.into(),
                truncated: output.truncated,
            })
        }
        ServerAction::Reload { .. } if supervisor.is_suspended(&server, token).await => {
            return failed("the server is suspended; resume it first");
        }
        ServerAction::Reload { timeout_ms } => {
            supervisor.reload(&server, token, None, Duration::from_millis(timeout_ms)).await.map(done)
        }
        ServerAction::Suspend => supervisor.suspend(&server, token).await.map(done),
        ServerAction::Resume => supervisor.resume(&server, token).await.map(done),
        // The reconcile loop carries out the kill, because it retires the token and reports the end.
        ServerAction::AnnounceKill | ServerAction::Kill => {
            kills.record(server, token, if action == ServerAction::Kill { Kill::Confirmed } else { Kill::Announced });
            Ok(AgentQueryResult::Done)
        }
    };

    outcome.unwrap_or_else(|error| match error {
        leaseward_machine::Error::NotHere { .. } => failed("the server has no running process"),
        error => failed(error.to_string()),
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::future::{pending, ready};

    use leaseward_state::FencingToken;

    use super::*;

    fn request(id: usize) -> ActionRequest {
        ActionRequest {
            id: Revision(id as u64),
            agent: String::new(),
            may_start: true,
            server: "web".parse().unwrap(),
            token: FencingToken(1),
            action: ServerAction::Reload { timeout_ms: 1 },
        }
    }

    #[tokio::test(start_paused = true)]
    async fn action_starts_at_most_once() {
        let mut runs = Runs::default();
        for id in 1..ACTION_RESULTS_KEPT + 3 {
            assert_eq!(result_of(runs.join(&request(id), ready(AgentQueryResult::Done))).await, AgentQueryResult::Done);
            assert_eq!(result_of(runs.join(&request(id), pending())).await, AgentQueryResult::Done);
        }
        let for_earlier_agent = ActionRequest { agent: "earlier".into(), ..request(1000) };
        for repeated in [request(1), for_earlier_agent, ActionRequest { may_start: false, ..request(1000) }] {
            assert_matches!(result_of(runs.join(&repeated, pending())).await, AgentQueryResult::Failed { .. });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn action_runs_only_while_it_is_polled() {
        let mut runs = Runs::default();
        for _ in 0..100 {
            assert_eq!(result_of(runs.join(&request(1), pending())).await, AgentQueryResult::Pending);
        }
        tokio::time::sleep(ACTION_ABANDONED_AFTER).await;
        assert_matches!(result_of(runs.join(&request(1), pending())).await, AgentQueryResult::Failed { .. });
    }
}
