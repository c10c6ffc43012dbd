//! Serves the output of a timer's jobs, which stays on the machine that ran them.

use axum::Json;
use axum::extract::{Path, State};
use leaseward_raft::net::wire::AgentQueryKind;
use leaseward_state::feature::TIMER_FILES;
use leaseward_state::timer::HistoryEntry;
use leaseward_state::{Code, MachineName, Refusal, State as ClusterState, TimerName};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::model::TimerOutput;
use crate::access::reader::Reader;
use crate::agent_logs::query_lines;
use crate::api::Api;
use crate::extract::{Freshness, Params, name, not_found};
use crate::limits::LOG_LINES_DEFAULT;
use crate::problem;
use crate::response::{AtRevision, Fault};

pub(super) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(logs))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct LogParams {
    /// The machine to read from. Default: the one of the latest attempt.
    #[serde(default)]
    machine: Option<String>,
    /// Number of lines from the end. Default: 200. The output is limited to 256 KiB.
    #[serde(default)]
    lines: Option<u32>,
}

/// Returns the last lines of the output of a timer's jobs on one machine.
///
/// The machine's agent reads the logs, so they are unavailable while it is unreachable.
#[utoipa::path(
    get, path = "/v1/timers/{name}/logs", params(("name" = String, Path), LogParams),
    responses((status = 200, body = TimerOutput))
)]
async fn logs(
    State(api): State<Api>,
    reader: Reader,
    fresh: Freshness,
    Path(timer): Path<String>,
    Params(params): Params<LogParams>,
) -> Result<AtRevision<Json<TimerOutput>>, Fault> {
    reader.check_logs()?;
    let timer: TimerName = name(&timer)?;
    let state = api.read(&fresh).await?;
    let found = state.timer(&timer).ok_or_else(|| not_found("timer", &timer))?;
    let no_logs = |why: &str| problem::of(Code::NotFound, format!("timer {timer} has no logs{why}"));
    let machine: MachineName = match params.machine.as_deref().or(last_worker(&state, &timer)) {
        None => return Err(no_logs(", because it has not run yet").into()),
        Some(_) if found.spec.command.is_empty() => {
            return Err(no_logs(", because it has no `command`: see the logs of its program").into());
        }
        Some(machine) => name(machine)?,
    };
    state.machine(&machine).ok_or_else(|| not_found("machine", &machine))?;

    // Neither a node nor an agent of an earlier release can decode the query.
    if state.feature_level() < TIMER_FILES {
        let refusal = Refusal::FeatureLevel { needs: TIMER_FILES, level: state.feature_level() };
        return Err(problem::of_refusal(&refusal, &state).into());
    }
    let ask = async |query| query_lines(&api, &state, timer.as_str(), &machine, query).await;
    let level = ask(AgentQueryKind::level()).await?.and_then(|lines| lines.first()?.parse::<u32>().ok());
    if level < Some(TIMER_FILES) {
        return Err(no_logs(&format!(" on {machine}, whose agent is too old to keep them: upgrade it")).into());
    }

    let query = AgentQueryKind::TimerLogs { timer: timer.clone(), lines: params.lines.unwrap_or(LOG_LINES_DEFAULT) };
    let lines = ask(query).await?.ok_or_else(|| no_logs(&format!(" on {machine}")))?;
    Ok(AtRevision(
        state.revision(),
        Json(TimerOutput { timer: timer.to_string(), machine: machine.to_string(), lines }),
    ))
}

/// Returns the worker of the attempt in progress, or else of the last one that may have started.
fn last_worker<'a>(state: &'a ClusterState, timer: &TimerName) -> Option<&'a str> {
    let running = state.timer(timer)?.running().map(|run| &run.attempt);
    let ended = state.timer_history(timer).rev().find_map(|entry| match entry {
        HistoryEntry::Attempt { attempt, result, .. } if result.may_have_started() => Some(attempt),
        _ => None,
    });
    running.or(ended).map(|attempt| attempt.worker.as_str())
}
