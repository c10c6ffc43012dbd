//! Routes to list, label, cordon, drain, resume and remove machines, and to confirm that one is dead.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use leaseward_failover::default_deadline;
use leaseward_state::command::Condition;
use leaseward_state::label::LabelChange;
use leaseward_state::machine::{Cordon, DrainCommand};
use leaseward_state::{Code, Command, MachineName, Revision};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Body, Freshness, NoParams, Params, Write, name, not_found};
use crate::model::machine::DrainMachine;
use crate::model::{
    ActionOutcome, ConfirmDead, LabelMachine, LabelReport, Machine, MachineList, Operation, {self},
};
use crate::page::Page;
use crate::response::{AtRevision, Fault, tagged};
use crate::routes::ListParams;
use crate::routes::operations::accepted;
use crate::routes::policy::from_now;
use crate::{outcome, problem, view};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(get, remove))
        .routes(routes!(labels, label))
        .routes(routes!(cordon))
        .routes(routes!(resume))
        .routes(routes!(drain))
        .routes(routes!(confirm_dead))
}

/// Lists machines.
#[utoipa::path(get, path = "/v1/machines", params(ListParams), responses((status = 200, body = MachineList)))]
async fn list(
    State(api): State<Api>,
    fresh: Freshness,
    Params(params): Params<ListParams>,
) -> Result<AtRevision<Json<MachineList>>, Fault> {
    let page = Page::open(&api, &fresh, params.limit, params.page.as_deref()).await?;
    let all = page.state.machines().filter(|(name, _)| name.as_str().starts_with(&params.prefix));
    let (machines, next_page) = page.take(&api, all, |(name, _)| name.to_string());
    let items = machines.into_iter().map(|(name, machine)| view::machine(&page.state, name, machine)).collect();
    Ok(AtRevision(page.revision, Json(MachineList { revision: page.revision.into(), items, next_page })))
}

/// Returns a machine.
#[utoipa::path(
    get, path = "/v1/machines/{name}", params(("name" = String, Path)), responses((status = 200, body = Machine))
)]
async fn get(
    State(api): State<Api>,
    fresh: Freshness,
    Path(machine): Path<String>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Response>, Fault> {
    let machine: MachineName = name(&machine)?;
    let state = api.read(&fresh).await?;
    let found = state.machine(&machine).ok_or_else(|| not_found("machine", &machine))?;
    let object = view::machine(&state, &machine, found);
    Ok(AtRevision(state.revision(), tagged(StatusCode::OK, found.modified.0, object)))
}

/// Removes a machine whose agent is disconnected.
#[utoipa::path(delete, path = "/v1/machines/{name}", params(("name" = String, Path)), responses((status = 204)))]
async fn remove(
    State(api): State<Api>,
    Path(machine): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<StatusCode>, Fault> {
    write.without_condition()?;
    let command = Command::RemoveMachine { machine: name(&machine)? };
    let (revision, _) = api.commit_single(&write, command).await?;
    Ok(AtRevision(revision, StatusCode::NO_CONTENT))
}

/// Returns a machine's labels and their sources.
#[utoipa::path(
    get, path = "/v1/machines/{name}/labels", params(("name" = String, Path)),
    responses((status = 200, body = LabelReport))
)]
async fn labels(
    State(api): State<Api>,
    fresh: Freshness,
    Path(machine): Path<String>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Response>, Fault> {
    let machine: MachineName = name(&machine)?;
    labels_response(&*api.read(&fresh).await?, &machine, Vec::new())
}

/// Sets, removes or resets labels of a machine.
///
/// After enrolment, nothing else changes labels: a reset takes the value in the agent's settings.
/// Servers that no longer match move if they can. Config sets follow the new labels at once.
#[utoipa::path(
    post, path = "/v1/machines/{name}/labels", params(("name" = String, Path)), request_body = LabelMachine,
    responses((status = 200, body = LabelReport))
)]
async fn label(
    State(api): State<Api>,
    Path(machine): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(LabelMachine { set, remove, reset }): Body<LabelMachine>,
) -> Result<AtRevision<Response>, Fault> {
    let machine: MachineName = name(&machine)?;
    let change = LabelChange { set, remove: remove.into_iter().collect(), reset: reset.into_iter().collect() };
    let state = api.read_linearizable().await?;
    let mut effects = view::label::effects(&state, &machine, &change);
    let command = Command::LabelMachine { machine: machine.clone(), change: Box::new(change) };
    if !write.dry_run {
        effects.extend(view::label::moves(&state, &command));
    }
    match api.commit(&write, 0, if_match(&write, &machine), command).await {
        Ok((revision, _)) => labels_response(&*api.state_after(revision, "the change")?, &machine, effects),
        Err(Fault::DryRun(mut prediction)) => {
            prediction.sentence.extend(effects.iter().flat_map(|effect| ["; ", effect.as_str()]));
            Err(Fault::DryRun(prediction))
        }
        Err(fault) => Err(fault),
    }
}

fn labels_response(
    state: &leaseward_state::State,
    machine: &MachineName,
    effects: Vec<String>,
) -> Result<AtRevision<Response>, Fault> {
    let found = state.machine(machine).zip(view::label::labels(state, machine, effects));
    let (found, labels) = found.ok_or_else(|| not_found("machine", machine))?;
    Ok(AtRevision(state.revision(), tagged(StatusCode::OK, found.modified.0, labels)))
}

fn if_match(write: &Write, machine: &MachineName) -> Vec<Condition> {
    write.version().map(|version| Condition::Machine(machine.clone(), Revision(version))).into_iter().collect()
}

/// Cordons a machine, so that no new servers are placed on it.
///
/// Its servers keep running. An existing drain stays in effect.
#[utoipa::path(
    post, path = "/v1/machines/{name}/cordon", params(("name" = String, Path)), request_body = model::Cordon,
    responses((status = 200, body = Machine))
)]
async fn cordon(
    State(api): State<Api>,
    Path(machine): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<model::Cordon>,
) -> Result<AtRevision<Response>, Fault> {
    let quarantine = body.quarantine;
    let state = api.read_linearizable().await?;
    let mut cordon = build_cordon(&api, body, false, quarantine).await?;
    let before = state.machine(&name(&machine)?).and_then(|found| found.cordoned.as_ref());
    if let Some(drain) = before.filter(|before| before.drains) {
        cordon.drains = true;
        cordon.until = cordon.until.zip(drain.until).map(|(one, other)| one.max(other));
    }
    let revision = set_cordon(&api, &machine, &write, Some(cordon)).await?;
    machine_response(&api, &machine, revision, |_| None)
}

async fn build_cordon(api: &Api, body: model::Cordon, drains: bool, quarantine: bool) -> Result<Cordon, Fault> {
    Ok(Cordon { why: body.reason, drains, quarantine, until: from_now(api, body.lasting).await? })
}

/// Drains a machine: cordons it and moves its servers away, one at a time.
///
/// At its deadline, an unfinished drain fails and becomes a plain cordon. The remaining servers keep running.
/// If the machine's node has the only vote, that moves to a standby first. The drain is refused if it cannot.
#[utoipa::path(
    post, path = "/v1/machines/{name}/drain", params(("name" = String, Path)), request_body = DrainMachine,
    responses((status = 202, body = Operation))
)]
async fn drain(
    State(api): State<Api>,
    Path(machine): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(DrainMachine { reason, lasting, deadline, quarantine }): Body<DrainMachine>,
) -> Result<AtRevision<Response>, Fault> {
    let machine: MachineName = name(&machine)?;
    if deadline.is_some_and(|deadline| deadline.millis() == 0) {
        let why = "a `deadline` of 0 would fail the drain at once: give a longer one, or omit it for the default";
        return Err(problem::of(Code::Invalid, why).into());
    }
    let state = api.read_linearizable().await?;
    let conditions = if_match(&write, &machine);
    let cordon = build_cordon(&api, model::Cordon { reason, lasting, quarantine }, true, false).await?;
    // First, so that no drain succeeds for a machine without which the cluster would stop.
    let released = match write.dry_run {
        true => api.replica.check_vote_release(machine.as_str()).await,
        false => api.replica.release_vote(machine.as_str()).await,
    };
    released.map_err(|(code, why)| problem::with_code(&code, format!("cannot drain {machine}: {why}")))?;
    let command = if deadline.is_none() && write.dry_run {
        Command::Cordon { machine, cordon: Some(cordon) }
    } else {
        let within_ms = deadline.unwrap_or_else(|| default_deadline(&state, &machine).into()).millis();
        DrainCommand::Begin { machine, cordon, within_ms }.into()
    };
    let (revision, _) = api.commit(&write, 0, conditions, command).await?;
    accepted(&api, revision)
}

/// Ends a machine's cordon, drain or quarantine, and clears its recorded losses.
#[utoipa::path(
    post, path = "/v1/machines/{name}/resume", params(("name" = String, Path)),
    responses((status = 200, body = Machine))
)]
async fn resume(
    State(api): State<Api>,
    Path(machine): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<Response>, Fault> {
    let revision = set_cordon(&api, &machine, &write, None).await?;
    machine_response(&api, &machine, revision, |shown| Some(outcome::resume(shown)))
}

/// Confirms that a lost machine is dead.
///
/// Every server instance on the machine then counts as fenced. If the machine is still running, a server may run twice.
/// The request must therefore repeat the machine's name, and its author is recorded.
#[utoipa::path(
    post, path = "/v1/machines/{name}/confirm-dead", params(("name" = String, Path)), request_body = ConfirmDead,
    responses((status = 200, body = Machine))
)]
async fn confirm_dead(
    State(api): State<Api>,
    Path(machine): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<ConfirmDead>,
) -> Result<AtRevision<Response>, Fault> {
    write.without_version()?;
    if body.confirm != machine {
        let detail = format!("`confirm` is \"{}\", not \"{machine}\": nothing was done", body.confirm);
        return Err(problem::of(Code::Invalid, detail).into());
    }
    let command = Command::ConfirmDead { machine: name(&machine)?, by: body.by };
    let (revision, _) = api.commit_single(&write, command).await?;
    machine_response(&api, &machine, revision, |_| None)
}

async fn set_cordon(api: &Api, machine: &str, write: &Write, cordon: Option<Cordon>) -> Result<Revision, Fault> {
    let machine: MachineName = name(machine)?;
    let conditions = if_match(write, &machine);
    let (revision, _) = api.commit(write, 0, conditions, Command::Cordon { machine, cordon }).await?;
    Ok(revision)
}

fn machine_response(
    api: &Api,
    machine: &str,
    committed: Revision,
    outcome: fn(&Machine) -> Option<ActionOutcome>,
) -> Result<AtRevision<Response>, Fault> {
    let machine: MachineName = name(machine)?;
    let state = api.state_after(committed, "the change")?;
    let found = state.machine(&machine).ok_or_else(|| not_found("machine", &machine))?;
    let shown = view::machine(&state, &machine, found);
    let shown = Machine { outcome: outcome(&shown), ..shown };
    Ok(AtRevision(state.revision(), tagged(StatusCode::OK, found.modified.0, shown)))
}
