//! The outcome of requesting a run of a timer, and of stopping one.
//!
//! `history` must be no older than `timer`, or a run that has just ended would be in neither.

use leaseward_state::Code;

use crate::model::{ActionOutcome, Timer, TimerAttempt};

/// Returns the last attempt of the run `id` that has ended.
#[must_use]
pub fn last_attempt<'a>(history: &'a [TimerAttempt], id: &str) -> Option<&'a TimerAttempt> {
    history.iter().rfind(|entry| entry.run_id == id)
}

/// Returns the worker on which the run `id` is in progress.
fn worker_of<'a>(timer: &'a Timer, id: &str) -> Option<&'a str> {
    timer.running.as_ref().filter(|attempt| attempt.run_id == id)?.worker.as_deref()
}

/// Returns the outcome of the run `id`: that of its last attempt.
#[must_use]
pub fn run(timer: &Timer, history: &[TimerAttempt], id: &str) -> ActionOutcome {
    if timer.requested.as_deref() == Some(id) {
        let blocker = timer.waiting_for.as_deref().or(timer.running.is_some().then_some("the current run"));
        return ActionOutcome::running(format!("{id} waits for {}", blocker.unwrap_or("a worker")));
    }
    if let Some(worker) = worker_of(timer, id) {
        return ActionOutcome::running(format!("{id} is running on {worker}"));
    }

    let history_command = format!("leaseward timer history {} -o wide", timer.name);
    let failed =
        |sentence| ActionOutcome::failed(Code::TimerRunFailed, sentence).hint(history_command, "show all attempts");
    let Some(last) = last_attempt(history, id) else {
        return failed(format!("{id} was cancelled before it started, or is no longer in the history"));
    };
    let exit = last.exit_code.map(|code| format!(" with exit code {code}")).unwrap_or_default();
    let summary = format!("{id} {} on {}{exit}", last.result, last.worker.as_deref().unwrap_or_default());
    match last.result.as_str() {
        _ if last.retried => ActionOutcome::running(format!("{summary}, and is retried")),
        "succeeded" => ActionOutcome::done(summary),
        _ => failed(summary),
    }
}

/// Returns the outcome of stopping the run `id`.
#[must_use]
pub fn stop(timer: &Timer, history: &[TimerAttempt], id: &str) -> ActionOutcome {
    if let Some(worker) = worker_of(timer, id) {
        return ActionOutcome::running(format!("{id} is stopping on {worker}"));
    }
    ActionOutcome::done(match last_attempt(history, id).map(|last| last.result.as_str()) {
        None => format!("{id} cancelled before it started"),
        Some("stopped") => format!("{id} stopped"),
        Some("lost") => format!("{id} will not be retried; its last attempt is lost, and may run until it is fenced"),
        Some(result) => format!("{id} will not be retried; its last attempt had already ended: {result}"),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::OperationPhase::{Done, Failed, Running};

    fn attempt(id: &str, result: &str, retried: bool) -> TimerAttempt {
        let worker = Some("m1".to_owned());
        TimerAttempt { run_id: id.into(), result: result.into(), retried, worker, ..TimerAttempt::default() }
    }

    fn timer(requested: Option<&str>, running: Option<&str>) -> Timer {
        let timer = json!({
            "name": "job", "version": 1, "spec": { "every": "1h" }, "state": "scheduled", "paused": false, "workers": 1,
            "next_runs": [], "requested": requested, "running": running.map(|id| attempt(id, "running", false)),
        });
        serde_json::from_value(timer).unwrap()
    }

    #[test]
    fn run_ends_with_its_last_attempt() {
        let (idle, first) = (timer(None, None), attempt("a", "failed", true));
        for (now, history, phase) in [
            (timer(Some("a"), Some("b")), vec![], Running),
            (timer(None, Some("a")), vec![first.clone()], Running),
            (idle.clone(), vec![first.clone()], Running),
            (timer(None, Some("b")), vec![first.clone(), attempt("a", "succeeded", false)], Done),
            (idle.clone(), vec![first, attempt("a", "lost", false)], Failed),
            // The run was cancelled before it started.
            (idle, vec![attempt("b", "succeeded", false)], Failed),
        ] {
            assert_eq!(run(&now, &history, "a").phase, phase, "{now:?}, {history:?}");
        }
    }

    #[test]
    fn stop_waits_only_for_its_own_run() {
        assert_eq!(stop(&timer(None, Some("a")), &[], "a").phase, Running);
        let stopped = stop(&timer(None, Some("b")), &[attempt("a", "stopped", false)], "a");
        assert_eq!((stopped.phase, stopped.sentence.as_str()), (Done, "a stopped"));
    }
}
