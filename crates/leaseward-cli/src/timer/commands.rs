//! `leaseward timer`: defines, runs and inspects timers.

use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward::timer::{Calendar, Schedule, TimerSpec};
use leaseward_core::internal::check_zone;
use leaseward_http::model::toml_file::misplaced_keys;
use leaseward_http::model::{
    ActionOutcome, RequestedRun, StoppedRun, Timer, TimerAttempt, TimerFile, TimerHistory, TimerList,
};
use leaseward_http::{crontab_warnings, outcome, timer_warnings};
use leaseward_machine::timer_logs;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::{Code, Refusal, TimerName, UnixMillis};
use reqwest::Method;
use serde_json::Value;

use super::output::{columns, history_columns, is_table, show, show_next};
use crate::api::route::Route;
use crate::api::{not_found_as_none, unknown_key_as_none};
use crate::args::TimerCommand;
use crate::output::diagnostic::Diagnostic;
use crate::output::outcome::report;
use crate::output::printer::{self, Output, line, note, progress};
use crate::session::{RefreshMode, Session};
use crate::{logs, spec_file, spec_machines};

/// How long `apply` waits for an agent to start its first worker before it warns.
const WORKER_START_TIMEOUT: Duration = Duration::from_secs(2);

const NO_BODY: Option<&()> = None;

pub(crate) async fn run(session: &Session, command: TimerCommand) -> Result<(), Diagnostic> {
    let api = &session.api;
    match command {
        TimerCommand::Ls => {
            let list = async || printer::list(&session.output, &api.list::<TimerList>("/v1/timers").await?, &columns());
            watch(session, list).await?;
        }
        TimerCommand::Get { name } => watch(session, async || show(session, &get(session, &name).await?)).await?,
        TimerCommand::History { name } => watch(session, async || history(session, &name).await).await?,
        TimerCommand::Logs { name, flags } => {
            let route = Route::timer(&name)?;
            let timer = TimerName::new(&name).map_err(|error| Diagnostic::new(Code::Invalid, error.to_string()))?;
            logs::print(session, ("timer", &name, route), &flags, |dir, _, lines| timer_logs(dir, &timer, lines))
                .await?;
        }
        TimerCommand::Apply { files, force } => apply(session, &files, force).await?,
        TimerCommand::Run { name } => run_now(session, &name).await?,
        TimerCommand::Stop { name, run } => stop(session, &name, run.as_deref()).await?,
        TimerCommand::Pause { name } => {
            let _: Timer = api.call(Method::POST, Route::timer(&name)?.then("pause"), NO_BODY).await?;
            note!("✓ {name} paused");
        }
        TimerCommand::Resume { name } => {
            let _: Timer = api.call(Method::POST, Route::timer(&name)?.then("resume"), NO_BODY).await?;
            note!("✓ {name} resumed");
        }
        TimerCommand::Rm { name } => {
            get(session, &name).await?;
            session.confirm(&format!("This deletes timer {name} and its history, and stops a run in progress."))?;
            let _: Value = api.call(Method::DELETE, Route::timer(&name)?, NO_BODY).await?;
            note!("✓ {name} deleted");
        }
    }
    Ok(())
}

/// Runs have no events, so `--watch` refreshes by itself.
async fn watch(session: &Session, once: impl AsyncFn() -> Result<(), Diagnostic>) -> Result<(), Diagnostic> {
    session.show_with_refresh(|| async { once().await.map(|()| RefreshMode::Periodic) }).await
}

async fn get(session: &Session, name: &str) -> Result<Timer, Diagnostic> {
    session.api.get(Route::timer(name)?).await
}

async fn history(session: &Session, name: &str) -> Result<(), Diagnostic> {
    let history: TimerHistory = session.api.get(Route::timer(name)?.then("history")).await?;
    printer::list(&session.output, &history, &history_columns())?;
    for entry in history.items.iter().filter(|_| session.output == Output::Wide) {
        if let (Some(attempt), Some(output)) = (entry.attempt, entry.output.as_ref().filter(|text| !text.is_empty())) {
            line("");
            line(&format!("{}, attempt {attempt}:", entry.run_id));
            output.lines().for_each(|text| line(&format!("  {text}")));
        }
    }
    Ok(())
}

async fn read(session: &Session, path: &Path) -> Result<(String, TimerFile, Calendar), Diagnostic> {
    let (origin, file) =
        (spec_file::origin(path), spec_file::read(path, misplaced_keys::<TimerFile>, TimerFile::from_toml)?);
    let invalid = |refusal: Refusal| Diagnostic::new(refusal.code(), format!("{origin}: {refusal}"));
    let schedule = file.clone().into_spec().map_err(invalid)?.schedule;
    let calendar = Calendar::new(&schedule).map_err(invalid)?;
    let name = spec_file::name(path, file.name.clone())?;
    Route::timer(&name)?;
    // Only a zone that would be refused needs the stored timer, so other dry runs work without a cluster.
    if check_zone(&schedule, None).is_err() {
        let stored = not_found_as_none(get(session, &name).await)?
            .and_then(|timer| Schedule::from_keys(timer.spec.cron, timer.spec.time_zone, None).ok());
        check_zone(&schedule, stored.as_ref()).map_err(invalid)?;
    }
    for warning in [timer_warnings(&schedule, file.random_delay), crontab_warnings(&file)].concat() {
        note!("warning: {origin}: {warning}");
    }
    Ok((name, file, calendar))
}

/// Asks the cluster whether a machine could run a timer that is restricted to some. Other errors are left to the real
/// request, so that a dry run works without a cluster.
async fn check_machines(session: &Session, origin: &str, name: &str, file: &TimerFile) -> Result<(), Diagnostic> {
    if file.command.is_empty() || file.candidates.is_empty() && file.labels.is_empty() {
        return Ok(());
    }
    spec_machines::warn_about_unknown(session, &[(origin, &file.candidates)]).await;
    match session.api.call_dry_run(Method::PUT, Route::timer(name)?, Some(file), &[]).await {
        Err(error) if error.code == Code::NoEligibleMachine => Err(error),
        _ => Ok(()),
    }
}

async fn apply(session: &Session, paths: &[PathBuf], force: bool) -> Result<(), Diagnostic> {
    // Read every file first, so that an unreadable one leaves all timers unchanged.
    let mut timers = Vec::new();
    for path in paths {
        let (name, file, calendar) = read(session, path).await?;
        if !force {
            check_machines(session, &spec_file::origin(path), &name, &file).await?;
        }
        timers.push((name, file, calendar));
    }
    for (name, file, calendar) in timers {
        if session.api.is_dry_run() {
            note!("would apply timer {name}");
            let next: Vec<_> =
                calendar.after(UnixMillis(wall_millis())).take(5).map(|due| calendar.local(due)).collect();
            if is_table(session) {
                show_next(&next);
            } else {
                printer::object(&session.output, &serde_json::json!({ "name": name, "next_runs": next }), &[])?;
            }
            continue;
        }

        let mut timer: Timer = session.api.call(Method::PUT, Route::timer(&name)?.forced(force), Some(&file)).await?;
        note!("✓ {name} version {}", timer.version);
        if timer.workers == 0 && !file.command.is_empty() && !session.global.no_wait {
            let has_worker = async || {
                timer = get(session, &name).await?;
                Ok(timer.workers > 0)
            };
            // A timer may be defined before its machines are ready, and its status says so.
            let waited = session.until_with_timeout(WORKER_START_TIMEOUT, "a worker", has_worker).await;
            waited.or_else(|error| if error.code == Code::TimedOut { Ok(()) } else { Err(error) })?;
        }

        // `read` has printed the warnings.
        timer.warnings.clear();
        show(session, &timer)?;
    }
    Ok(())
}

/// Returns how long all attempts of a run may take.
fn run_time(spec: &TimerSpec) -> Duration {
    let attempt = Duration::from_millis(spec.timeout_ms + spec.stop_grace_ms + spec.retry_delay_ms);
    attempt.saturating_mul(spec.retries.saturating_add(1))
}

async fn run_now(session: &Session, name: &str) -> Result<(), Diagnostic> {
    let timer = get(session, name).await?;
    let route = Route::timer(name)?;
    let requested: RequestedRun = session.api.call(Method::POST, route.then("run"), NO_BODY).await?;
    let id = &requested.run_id;
    if let Some(blocker) = timer.waiting_for.as_deref().or(timer.running.is_some().then_some("the current run")) {
        progress!("{id} waits for {blocker}");
    }
    if session.global.no_wait {
        return printer::object(&session.output, &requested, &history_columns()[..1]);
    }

    let extra = timer.spec.into_spec().ok().filter(|_| timer.workers > 0).map(|spec| run_time(&spec));
    let extended = session.extended(async { extra.unwrap_or_default() }).await;
    let description = format!("{id} to end; it is not cancelled");
    let (outcome, history) = await_outcome(&extended, name, id, ("run", outcome::timer::run), &description).await?;

    match outcome::timer::last_attempt(&history, id) {
        Some(last) if is_table(session) => {
            last.output.iter().flat_map(|output| output.lines()).for_each(printer::content_line);
        }
        Some(last) => printer::object(&session.output, last, &[])?,
        None => {}
    }
    report(outcome)
}

/// The parameter that asks for an outcome, and the function that decides it for a node of 0.1.2.
type Question = (&'static str, fn(&Timer, &[TimerAttempt], &str) -> ActionOutcome);

/// Waits for the outcome of an action on the run `id`, and returns it with the timer's history.
async fn await_outcome(
    session: &Session,
    name: &str,
    id: &str,
    (parameter, decide): Question,
    description: &str,
) -> Result<(ActionOutcome, Vec<TimerAttempt>), Diagnostic> {
    let (route, mut ended) = (Route::timer(name)?.then("history"), None);
    let has_ended = async || {
        let (outcome, items) = match unknown_key_as_none(session.api.get(route.clone().with(parameter, id)).await)? {
            Some(TimerHistory { items, outcome: Some(outcome) }) => (outcome, items),
            _ => {
                let timer = get(session, name).await?;
                let TimerHistory { items, .. } = session.api.get(&route).await?;
                (decide(&timer, &items, id), items)
            }
        };
        ended = outcome.has_ended().then_some((outcome, items));
        Ok(ended.is_some())
    };
    session.until(description, has_ended).await?;
    Ok(ended.expect("the wait ends only with an outcome"))
}

async fn stop(session: &Session, name: &str, run: Option<&str>) -> Result<(), Diagnostic> {
    let mut route = Route::timer(name)?.then("stop");
    if let Some(id) = run {
        route = route.with("run", id);
    }
    let stopped: StoppedRun = session.api.call(Method::POST, route, NO_BODY).await?;
    match &stopped.run_id {
        None if run.is_some() => note!("that run of {name} is not in progress, so nothing was stopped"),
        None => note!("{name} has no run to stop; `leaseward timer pause {name}` stops its schedule"),
        Some(id) if session.global.no_wait => note!("{id} is stopping"),
        Some(id) => await_stop(session, name, id).await?,
    }
    if is_table(session) { Ok(()) } else { printer::object(&session.output, &stopped, &history_columns()[..1]) }
}

async fn await_stop(session: &Session, name: &str, id: &str) -> Result<(), Diagnostic> {
    let grace_ms = get(session, name).await?.spec.into_spec().map_or(0, |spec| spec.stop_grace_ms);
    let extended = session.extended(async { Duration::from_millis(grace_ms) }).await;
    let hint = format!("leaseward lease revoke timer/{name}      kill it, also on a worker of an earlier release");
    let waited = await_outcome(&extended, name, id, ("stopped", outcome::timer::stop), &format!("{id} to stop")).await;
    let (outcome, _) = waited.map_err(|error| if error.code == Code::TimedOut { error.hint(hint) } else { error })?;
    report(outcome)?;

    let timer = get(session, name).await?;
    if let Some(next) = timer.running.map(|attempt| attempt.run_id).or(timer.requested) {
        note!("{next} was waiting, and runs next");
    }
    Ok(())
}
