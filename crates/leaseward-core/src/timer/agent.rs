//! Runs the commands of timers, each under a shim with the deadline of the worker's session.
//!
//! An agent opens that session only once a timer's command may run on its machine.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use leaseward_node::internal::{has_exited, spawn_job};
use leaseward_node::{BootInstant, Capture, GuardOrder, Guarded};
use leaseward_raft::net::wire::timer::{TimerQuery, TimerResponse};
use leaseward_raft::net::wire::{RpcRequest, RpcResponse};
use leaseward_raft::runtime::BoxedFuture;
use leaseward_state::limits::TIMER_OUTPUT_BYTES_MAX;
use leaseward_state::server::{Exit, FenceLevel};
use leaseward_state::timer::{AttemptResult, Outcome, TimerCommand};
use leaseward_state::{Command, MachineName, SessionId};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::{Receiver, pipe};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::client::Client;
use crate::client::negotiate::Negotiator;
use crate::machine::{AgentConfig, AgentContext};
use crate::timer::attempt::{Assignment, STOP_TIMEOUT};
use crate::timer::run_id;
use crate::timer::worker::{self, Executor, POLL_TIMEOUT};

/// The pause after a failed poll, and while the cluster runs an earlier release.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Runs until `stop` is cancelled and the commands have ended.
pub(crate) fn run(session: &AgentContext<'_>, stop: CancellationToken) -> impl Future<Output = ()> + use<> {
    let (client, parent) = (session.client.clone(), session.keeper.session());
    let commands = Commands { config: session.config.clone().into(), fence: session.fence, parent };
    async move {
        stop.run_until_cancelled(until_needed(client.sharing(), &commands.config.machine)).await;
        // A separate connection, because orders and results can be large.
        worker::run(&client.another_at_same_node(), &commands, commands.config.ttl, &stop).await;
    }
}

/// Waits until a timer can run on this machine.
pub(crate) async fn until_needed(client: Client, machine: &MachineName) {
    let request = RpcRequest::Timers(TimerQuery::Needed(machine.clone()));
    let negotiator = Negotiator::default();
    loop {
        let poll =
            async { client.long_poll(&negotiator.connection(&client).await.ok()?, &request, POLL_TIMEOUT).await.ok() };
        match poll.await {
            Some((RpcResponse::Timers(TimerResponse::Needed(true)), _)) => return,
            Some((RpcResponse::Timers(_), _)) => {}
            _ => sleep(RETRY_AFTER).await,
        }
    }
}

/// The timer worker for one session of the machine.
#[derive(Clone)]
struct Commands {
    config: Arc<AgentConfig>,
    fence: FenceLevel,
    parent: SessionId,
}

impl Commands {
    async fn start(&self, assignment: &Assignment) -> io::Result<(Guarded, Receiver)> {
        let (timer, spec, attempt) = (&assignment.timer, &assignment.run.spec, &assignment.run.attempt);
        let variables = [
            ("LEASEWARD_TIMER".to_owned(), timer.to_string()),
            ("LEASEWARD_RUN_ID".to_owned(), run_id(timer, attempt.occurrence)),
            ("LEASEWARD_ATTEMPT".to_owned(), attempt.number.to_string()),
        ];
        let variables = spec.environment.clone().into_iter().chain(variables);
        let order = GuardOrder {
            shim_exe: self.config.shim_exe.clone(),
            shim_arguments: self.config.shim_arguments.clone(),
            command: spec.command.iter().map(Into::into).collect(),
            environment: variables.map(|(name, value)| (name.into(), value.into())).collect(),
            machine: Some(self.config.machine.clone()),
            lease: timer.lease(),
            token: attempt.token,
            deadline: deadline(assignment),
            real_time: self.config.real_time,
        };

        let (sender, receiver) = pipe()?;
        let capture = Capture {
            user: spec.user.clone(),
            directory: spec.directory.clone(),
            output: sender.into_blocking_fd()?,
            unfenced: self.fence == FenceLevel::F0,
        };
        Ok((spawn_job(order, capture, spec.stop_grace_ms).await.map_err(io::Error::other)?, receiver))
    }
}

impl Executor for Commands {
    fn opening(&self) -> Command {
        TimerCommand::OpenWorker { machine: self.config.machine.clone(), parent: self.parent }.into()
    }

    fn execute(&self, assignment: Assignment) -> BoxedFuture<'static, AttemptResult> {
        let commands = self.clone();
        Box::pin(async move {
            let first_deadline = deadline(&assignment);
            match commands.start(&assignment).await {
                Ok((command, output)) => supervise(&assignment, &command, output).await,
                // A stall, not the command, made the start fail.
                Err(_) if first_deadline <= BootInstant::now() => Outcome::Lost.into(),
                Err(error) => AttemptResult { output: error.to_string(), ..Outcome::Failed.into() },
            }
        })
    }
}

fn deadline(assignment: &Assignment) -> BootInstant {
    BootInstant::after(|| assignment.remaining().unwrap_or_default())
}

async fn supervise(assignment: &Assignment, command: &Guarded, mut pipe: Receiver) -> AttemptResult {
    let (mut output, mut stopped) = (Vec::new(), None);
    let capture = async {
        let mut chunk = vec![0; 16 << 10];
        while let Ok(length @ 1..) = pipe.read(&mut chunk).await {
            // Only the end of the output is kept. Reading goes on, so that a full pipe never blocks the command.
            output.drain(..output.len().saturating_sub(TIMER_OUTPUT_BYTES_MAX));
            output.extend_from_slice(&chunk[..length]);
        }
    };

    let extend = async {
        let mut status = assignment.status.clone();
        while status.changed().await.is_ok() && assignment.remaining().is_some() {
            command.extend(deadline(assignment)).await.ok();
        }
    };

    let stop = async {
        let reason = assignment.must_stop(Instant::now()).await;
        // If only background processes remain, the command's own result stands.
        stopped = (!has_exited(command).await).then_some(reason);
        if command.stop(Duration::from_millis(assignment.run.spec.stop_grace_ms)).await.is_ok() {
            assignment.stopping.cancelled().await;
            sleep(STOP_TIMEOUT).await;
        }
        command.kill();
    };

    // The command's exit cancels the three futures above. Without a proof of that exit, the outcome is unknown.
    let proof = tokio::select! {
        biased;
        proof = command.wait() => proof,
        proof = async { tokio::join!(capture, extend, stop); command.wait().await } => proof,
    };
    let Ok(proof) = proof else { return Outcome::Lost.into() };

    // Reads what is buffered, without waiting for the shim to close its end.
    pipe.into_nonblocking_fd().and_then(|rest| std::fs::File::from(rest).take(1 << 20).read_to_end(&mut output)).ok();

    // A command that was told to stop may exit with 0 without having done its work.
    let outcome = stopped.unwrap_or(match proof.exit {
        Exit::Code(0) => Outcome::Succeeded,
        Exit::Unseen => Outcome::Interrupted,
        Exit::Code(_) | Exit::Signal(_) => Outcome::Failed,
    });
    AttemptResult { exit: Some(proof.exit), output: String::from_utf8_lossy(&output).into_owned(), ..outcome.into() }
}
