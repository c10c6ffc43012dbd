//! Routes to plan and to commit the changes of a spec folder.

use std::collections::BTreeSet;
use std::path::Path;

use axum::Json;
use axum::extract::{DefaultBodyLimit, State};
use leaseward_os::spawn_blocking;
use leaseward_state::{Code, State as ClusterState};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::change::{Change, Target};
use super::model::{ApplyPlan, ApplyProgress, ApplySpecs, CompareSpecs, SpecComparison};
use super::plan::plan;
use super::round::Round;
use crate::api::{Api, before_next_write};
use crate::config::routes::policy::{check_against_content, check_key_removal, check_members};
use crate::desired::secrets::changed_keys;
use crate::desired::{Kind, Spec};
use crate::extract::{Body, NoParams, Params, Write};
use crate::limits::{APPLY_BYTES_MAX, APPLY_ERRORS_MAX, COMPARISON_PAUSE};
use crate::model::Problem;
use crate::problem;
use crate::response::{AtRevision, Fault};
use crate::server::unit::survey;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(commit))
        .routes(routes!(predict))
        .routes(routes!(compare))
        .layer(DefaultBodyLimit::max(APPLY_BYTES_MAX))
}

/// Validates changes to several specs, and predicts their combined effect.
///
/// Nothing changes.
#[utoipa::path(post, path = "/v1/apply/plan", request_body = ApplySpecs, responses((status = 200, body = ApplyPlan)))]
async fn predict(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(request): Body<ApplySpecs>,
) -> Result<AtRevision<Json<ApplyPlan>>, Fault> {
    write.without_condition()?;
    let state = api.read_linearizable().await?;
    let force = request.force;
    let (revision, state) = (state.revision(), before_next_write(state));
    let (changes, mut errors) = pending(&api, &write, &state, &request).await?;
    let warnings = check_units(&api, &state, &changes, (force, true), &mut errors).await;
    if !errors.is_empty() {
        return Ok(AtRevision(revision, Json(ApplyPlan { errors, ..ApplyPlan::default() })));
    }
    Ok(AtRevision(revision, Json(compute(move || Ok(ApplyPlan { warnings, ..plan(&state, &changes, force) })).await?)))
}

/// Says which hidden values differ from those of some specs, without showing any.
///
/// Any role that may read the cluster may ask, so that a pull request needs no write access. A node answers ten requests
/// per second, each with one spec for an object, which limits guessing.
#[utoipa::path(
    post, path = "/v1/apply/compare", request_body = CompareSpecs, responses((status = 200, body = SpecComparison))
)]
async fn compare(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(request): Body<CompareSpecs>,
) -> Result<AtRevision<Json<SpecComparison>>, Fault> {
    write.without_condition()?;
    let _turn = api.shared.comparisons.lock().await;
    tokio::time::sleep(COMPARISON_PAUSE).await;
    let state = api.read_linearizable().await?;
    let revision = state.revision();
    let comparison = compute(move || {
        let mut comparison = SpecComparison::default();
        for (path, text) in request.specs {
            // Another spelling of a path would be another guess.
            let parsed = Kind::name_at(Path::new(&path)).filter(|(kind, name)| kind.path(name).as_os_str() == &*path);
            let (kind, name) =
                parsed.ok_or_else(|| problem::invalid(format!("{path} is not like servers/NAME.toml")))?;
            comparison.changed.insert(path, changed_keys(&state, &name, Spec::parse(kind, &text)?));
        }
        Ok(comparison)
    });
    Ok(AtRevision(revision, Json(comparison.await?)))
}

/// Applies changes to several specs, in dependency order.
///
/// A request commits one transaction, and none if any change would be refused. Changes that must wait for a stop, or
/// that do not fit, remain for the next request. Changes that are already in effect are skipped.
#[utoipa::path(post, path = "/v1/apply", request_body = ApplySpecs, responses((status = 200, body = ApplyProgress)))]
async fn commit(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(request): Body<ApplySpecs>,
) -> Result<AtRevision<Json<ApplyProgress>>, Fault> {
    write.without_version()?;
    let state = api.read_linearizable().await?;
    let force = request.force;
    let (mut revision, state) = (state.revision(), before_next_write(state));

    let (changes, mut errors) = pending(&api, &write, &state, &request).await?;
    if !force {
        check_units(&api, &state, &changes, (force, write.dry_run), &mut errors).await;
    }
    first_error(errors)?;

    // The key of a retry cannot commit a further round.
    if api.stored_reply(&write, 0, &state).is_some() {
        return Ok(AtRevision(
            revision,
            Json(ApplyProgress { remaining: changes.into_iter().map(|it| it.object).collect() }),
        ));
    }

    for change in changes.iter().filter(|_| !request.widen_members) {
        if let Target::Set(name, Some(new)) = &change.target
            && let Some(old) = state.set(name)
        {
            check_members(name, old, &new.0)?;
        }
    }

    // Before old versions are pruned, check that the retained ones can be rebuilt.
    for change in &changes {
        if let Target::Set(name, Some(new)) = &change.target
            && state.set(name).is_some_and(|old| new.0.keep_versions < old.spec.keep_versions)
        {
            api.content.may_keep(name.clone(), new.0.keep_versions).await?;
        }
    }

    let (command, remaining) = compute(move || {
        let round = Round::new(&state, changes.iter().collect(), force);
        let command = round.command();
        // Simulate the later rounds too, so that a predictable error does not leave the apply half done.
        if !round.remaining.is_empty() && (command.is_some() || !round.is_waiting) {
            first_error(plan(&state, &changes, force).errors)?;
        }
        Ok((command, round.remaining.iter().map(|change| change.object.clone()).collect()))
    })
    .await?;

    if let Some(command) = command {
        (revision, _) = api.commit_single(&write, command).await.map_err(|fault| match fault {
            // It would count commands, not changes.
            Fault::Problem(problem) => Problem { part: None, ..*problem }.into(),
            other => other,
        })?;
    }
    Ok(AtRevision(revision, Json(ApplyProgress { remaining })))
}

/// Returns the changes that are not in effect yet, and the errors that no order of them could avoid.
async fn pending(
    api: &Api,
    write: &Write,
    state: &ClusterState,
    request: &ApplySpecs,
) -> Result<(Vec<Change>, Vec<Problem>), Fault> {
    let (mut changes, mut errors, mut objects) = (Vec::new(), Vec::new(), BTreeSet::new());
    for (index, requested) in (0..).zip(&request.changes) {
        let checked = async {
            let change = Change::read(state, index, requested)?;
            if !objects.insert(change.object.clone()) {
                return Err(Fault::from(problem::invalid(format!("{} is listed twice: remove one", change.object))));
            }

            // This comes before any comparison, which could reveal a secret.
            if let Some(caller) = &write.caller {
                change.commands(state).iter().try_for_each(|command| caller.authorize_command(state, command))?;
            }
            if change.is_done(state) {
                return Ok(None);
            }

            change.check_conflict(state, requested.version, request)?;
            if let Target::Set(name, Some(new)) = &change.target
                && let Some(old) = state.set(name).filter(|old| old.spec.key.is_some() && new.0.key.is_none())
            {
                check_key_removal(api, name, old).await?;
            }
            if matches!(change.target, Target::Set(_, Some(_))) {
                for command in change.commands(state) {
                    check_against_content(api, &command).await?;
                }
            }
            Ok(Some(change))
        };

        match checked.await {
            Ok(change) => changes.extend(change),
            Err(Fault::Problem(problem)) => errors.push(Problem { part: Some(index), ..*problem }),
            Err(other) => return Err(other),
        }
        if errors.len() == APPLY_ERRORS_MAX {
            break;
        }
        // Parsing a large folder must not delay this thread's other requests.
        tokio::task::yield_now().await;
    }
    Ok((changes, errors))
}

/// Queries the agents about the units of the changed servers. Adds to `errors`, and returns the warnings.
async fn check_units(
    api: &Api,
    state: &ClusterState,
    changes: &[Change],
    (force, is_dry_run): (bool, bool),
    errors: &mut Vec<Problem>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for change in changes {
        let Target::Server(name, Some(spec)) = &change.target else { continue };
        let survey = survey(api, state, name, spec).await;
        match survey.verdict(is_dry_run) {
            Err(problem) if !force => errors.push(Problem { part: Some(change.index), ..*problem }),
            _ => warnings.extend(survey.warnings()),
        }
    }
    warnings
}

fn first_error(errors: Vec<Problem>) -> Result<(), Fault> {
    errors.into_iter().next().map_or(Ok(()), |problem| Err(problem.into()))
}

/// Runs the planner away from the threads that serve lease renewals.
async fn compute<T: Send + 'static>(work: impl FnOnce() -> Result<T, Fault> + Send + 'static) -> Result<T, Fault> {
    let outcome = spawn_blocking(work).await;
    outcome.map_err(|error| problem::of(Code::Internal, format!("failed to plan the changes: {error}")))?
}
