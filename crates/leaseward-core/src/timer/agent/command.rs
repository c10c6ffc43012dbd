//! Starts or adopts the command of one attempt, and supervises it until it ends or the agent exits.
//!
//! Invariant: without a proof that the command has exited, the attempt is lost. Its lease then stays closed until the
//! shim's deadline has passed.

use std::future::pending;
use std::time::Duration;

use leaseward_machine::{BootInstant, GuardOrder, Guarded, Job, JobExit, JobFiles};
use leaseward_os::{Account, spawn_blocking};
use leaseward_state::server::{Exit, FenceLevel};
use leaseward_state::timer::{AttemptResult, Outcome};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::Commands;
use crate::machine::sets::{Needs, SetAvailability};
use crate::timer::attempt::{Assignment, AttemptEnd, STOP_TIMEOUT};
use crate::timer::{millis, run_id};

/// How often an attempt that waits for config looks again.
const SETS_POLL: Duration = Duration::from_millis(50);

/// What the agent saw of a command's end.
#[derive(Default)]
struct CommandEnd {
    /// The exit status, if the agent has the proof that every process is gone.
    exit: Option<Exit>,
    /// Why the agent stopped the command.
    stopped: Option<Outcome>,
}

pub(super) async fn run(commands: Commands, assignment: Assignment) -> AttemptEnd {
    let job = commands.sessions.job(assignment.session, &assignment.timer, assignment.run.attempt.token);
    let (started, command) = if assignment.is_inherited {
        let Some(started) = job.started().await else { return AttemptEnd::NotStarted(String::new()) };
        info!(timer = %assignment.timer, token = %assignment.run.attempt.token, "timer attempt adopted");
        (started, job.adopt().await)
    } else {
        if let Err(output) = assignment.run.spec.check_runnable() {
            return AttemptEnd::Ended(AttemptResult { output, ..Outcome::Failed.into() });
        }
        if let Err(why) = await_sets(&commands, &assignment).await {
            return AttemptEnd::NotStarted(why);
        }
        let started = BootInstant::now();
        match start(&commands, &assignment, &job).await {
            Ok(command) => (started, Some(command)),
            Err(why) => return failed_start(&assignment, &job, why).await,
        }
    };

    let end = match &command {
        Some(command) => supervise(&assignment, command, started, &commands.exiting).await,
        None => Some(CommandEnd::default()),
    };
    let Some(end) = end else { return AttemptEnd::Detached };

    let recorded = job.exit().await;
    let duration = recorded.map_or_else(BootInstant::now, |record| record.at).saturating_since(started);
    let (outcome, exit) = conclude(&end, recorded, duration >= assignment.timeout());
    AttemptEnd::Ended(AttemptResult { outcome, exit, duration_ms: Some(millis(duration)), output: job.output().await })
}

/// Waits as a server does until the timer's config sets are on this machine. The leader chose the machine by its last
/// reports, which may be from before a reboot.
async fn await_sets(commands: &Commands, assignment: &Assignment) -> Result<(), String> {
    let lease = assignment.timer.lease();
    let sets: Vec<_> = assignment.extension.needs_sets.iter().map(ToString::to_string).collect();
    let (needs, mut wait) = (Needs { server: lease.as_str(), sets: &sets, start_timeout: None }, None);
    loop {
        let availability = {
            let shared = commands.sets.borrow();
            shared.local.needed_by(Instant::now(), &shared.orders, &needs, &mut wait)
        };
        match availability {
            SetAvailability::Available => return Ok(()),
            SetAvailability::Missing(why) => return Err(why),
            SetAvailability::Awaited { .. } => sleep(SETS_POLL).await,
        }
        if !assignment.may_start().await {
            return Err(String::new());
        }
    }
}

async fn start(commands: &Commands, assignment: &Assignment, job: &Job) -> Result<Guarded, String> {
    let (config, timer, spec, attempt) =
        (&commands.config, &assignment.timer, &assignment.run.spec, &assignment.run.attempt);
    let unwritable = |error| format!("cannot record the attempt in {}: {error}", config.run_dir.display());
    commands.sessions.record(assignment.session).await.map_err(unwritable)?;

    let variables = [
        ("LEASEWARD_TIMER".to_owned(), timer.to_string()),
        ("LEASEWARD_RUN_ID".to_owned(), run_id(timer, attempt.occurrence)),
        ("LEASEWARD_ATTEMPT".to_owned(), attempt.number.to_string()),
    ];
    let variables = spec.environment.clone().into_iter().chain(variables);
    let order = GuardOrder {
        shim_exe: config.shim_exe.clone(),
        shim_arguments: config.shim_arguments.clone(),
        command: spec.command.iter().map(Into::into).collect(),
        environment: variables.map(|(name, value)| (name.into(), value.into())).collect(),
        machine: Some(config.machine.clone()),
        lease: timer.lease(),
        token: attempt.token,
        deadline: deadline(assignment),
        real_time: config.real_time,
    };
    let unfenced = commands.fence == FenceLevel::F0;
    // A shim has another working directory.
    let log_dir = std::path::absolute(&config.log_dir).unwrap_or_else(|_| config.log_dir.clone());
    let heading = format!("{}, attempt {}", run_id(timer, attempt.occurrence), attempt.number);
    let files = JobFiles { env_file: assignment.extension.env_file.as_deref(), log_dir: &log_dir, heading: &heading };
    job.start(order, spec, files, assignment.stop_budget, unfenced).await.map_err(|error| error.to_string())
}

/// A spec that cannot run has failed. A machine that cannot start a job gives it back, so that another one tries.
async fn failed_start(assignment: &Assignment, job: &Job, output: String) -> AttemptEnd {
    let outcome = if job.started().await.is_some() {
        if job.exit().await.is_some() { Outcome::Failed } else { Outcome::Lost }
    } else {
        let user = assignment.run.spec.user.clone();
        if spawn_blocking(move || Account::lookup(user.as_deref()).is_ok()).await.unwrap_or(true) {
            return AttemptEnd::NotStarted(output);
        }
        Outcome::Failed
    };
    AttemptEnd::Ended(AttemptResult { output, ..outcome.into() })
}

fn deadline(assignment: &Assignment) -> BootInstant {
    BootInstant::after(|| assignment.remaining().unwrap_or_default())
}

/// Returns `None` if the agent exits while the command runs.
async fn supervise(
    assignment: &Assignment,
    command: &Guarded,
    started: BootInstant,
    exiting: &CancellationToken,
) -> Option<CommandEnd> {
    // A worker that stops interrupts its commands, unless its agent exits.
    let worker_stopping = &assignment.stopping;
    let assignment = &Assignment { stopping: CancellationToken::new(), ..assignment.clone() };
    let interrupt = async {
        worker_stopping.cancelled().await;
        if !exiting.is_cancelled() {
            assignment.stopping.cancel();
        }
    };
    let detach = async {
        assignment.detach.cancelled().await;
        if assignment.stopping.is_cancelled() {
            pending::<()>().await;
        }
        command.extend(deadline(assignment)).await.ok();
    };

    let extend = async {
        let mut status = assignment.status.clone();
        // The deadline of an adopted command may be near.
        status.mark_changed();
        while status.changed().await.is_ok() && assignment.remaining().is_some() {
            command.extend(deadline(assignment)).await.ok();
        }
    };

    let mut stopped = None;
    let stop = async {
        let reason = assignment.must_stop(BootInstant::now().saturating_since(started)).await;
        // If only background processes remain, the command's own result stands.
        stopped = (!command.has_exited().await).then_some(reason);
        if command.stop(Duration::from_millis(assignment.run.spec.stop_grace_ms)).await.is_ok() {
            assignment.stopping.cancelled().await;
            sleep(STOP_TIMEOUT).await;
        }
        command.kill();
    };

    // The command's exit cancels the futures above.
    let proof = tokio::select! {
        biased;
        proof = command.wait() => proof,
        () = detach => return None,
        proof = async { tokio::join!(interrupt, extend, stop); command.wait().await } => proof,
    };
    Some(CommandEnd { exit: proof.ok().map(|proof| proof.exit), stopped })
}

/// Returns the outcome and the exit status from what the agent saw and what the shim recorded.
fn conclude(end: &CommandEnd, recorded: Option<JobExit>, is_overdue: bool) -> (Outcome, Option<Exit>) {
    let Some(exit) = recorded.map(|record| record.exit).or(end.exit) else { return (Outcome::Lost, None) };
    // A command that was told to stop may exit with 0 without having done its work. An earlier agent may have told it,
    // or the shim itself.
    let was_stopped = recorded.is_some_and(|record| record.was_stopped);
    let outcome = end.stopped.unwrap_or(match exit {
        _ if was_stopped && is_overdue => Outcome::TimedOut,
        _ if was_stopped => Outcome::Interrupted,
        Exit::Code(0) => Outcome::Succeeded,
        Exit::Unseen => Outcome::Interrupted,
        Exit::Code(_) | Exit::Signal(_) => Outcome::Failed,
    });
    (outcome, Some(exit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_that_ended_without_an_agent_succeeds_only_if_nothing_stopped_it() {
        let outcome = |code: Option<i32>, was_stopped, is_overdue| {
            let recorded = code.map(|code| JobExit { exit: Exit::Code(code), at: BootInstant(0), was_stopped });
            conclude(&CommandEnd::default(), recorded, is_overdue).0
        };
        assert_eq!(outcome(Some(0), false, true), Outcome::Succeeded);
        assert_eq!(outcome(Some(3), false, false), Outcome::Failed);
        assert_eq!(outcome(Some(0), true, false), Outcome::Interrupted);
        assert_eq!(outcome(Some(0), true, true), Outcome::TimedOut);
        assert_eq!(outcome(None, false, false), Outcome::Lost);
    }
}
