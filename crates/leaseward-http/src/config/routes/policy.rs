//! Routes for a config set's policy, pins, rollout control, resync and per-member status.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use leaseward_state::command::Condition;
use leaseward_state::config::SetExtension;
use leaseward_state::config::rollout::{Pin, RolloutAction};
use leaseward_state::config::spec::SetSpec;
use leaseward_state::state::ConfigSet as StoredSet;
use leaseward_state::{Code, Command, MachineName, Revision, SetName};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::publish::is_encrypted;
use crate::access::reader::Reader;
use crate::api::Api;
use crate::config::model::{ConfigSet, MemberSync, SyncPhase};
use crate::config::spec::SetPolicy;
use crate::config::view;
use crate::desired::Kind;
use crate::desired::secrets::restored;
use crate::extract::{Body, Consistency, Freshness, NoParams, Params, Write, name, not_found};
use crate::limits::PUBLISH_TRIES;
use crate::model::problem::Reason;
use crate::model::{PinView, Resync, RolloutCommand, SteerRollout, Unpin};
use crate::problem;
use crate::response::{AtRevision, Fault, tagged};
use crate::routes::check_not_quarantined;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(get_policy, put_policy))
        .routes(routes!(pin))
        .routes(routes!(unpin))
        .routes(routes!(resync))
        .routes(routes!(steer))
        .routes(routes!(member))
}

/// Returns the policy of a config set.
///
/// The `ETag` is the version of the policy, not of the set's content.
#[utoipa::path(
    get, path = "/v1/configs/{set}/policy", params(("set" = String, Path)), responses((status = 200, body = SetPolicy))
)]
async fn get_policy(
    State(api): State<Api>,
    reader: Reader,
    fresh: Freshness,
    Path(set): Path<String>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Response>, Fault> {
    let set: SetName = name(&set)?;
    let state = api.read(&fresh).await?;
    let found = state.set(&set).ok_or_else(|| not_found("config", &set))?;
    let mut policy = SetPolicy::from_stored(&found.spec, state.set_extension(&set));
    reader.hide_spec(&mut policy);
    Ok(AtRevision(state.revision(), tagged(StatusCode::OK, found.spec_version, policy)))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct PolicyParams {
    /// Accept a policy whose `members` lacks a label of the current one, so that further machines may get the files.
    #[serde(default)]
    widen_members: bool,
}

/// Replaces the policy of a config set.
///
/// A set that does not exist is created without a version.
#[utoipa::path(
    put, path = "/v1/configs/{set}/policy", params(("set" = String, Path), PolicyParams), request_body = SetPolicy,
    responses((status = 200, body = SetPolicy))
)]
async fn put_policy(
    State(api): State<Api>,
    Path(set): Path<String>,
    Params(params): Params<PolicyParams>,
    write: Write,
    Body(body): Body<SetPolicy>,
) -> Result<AtRevision<Response>, Fault> {
    let set: SetName = name(&set)?;
    let current = api.local_state().set(&set).map(|found| found.spec.ignore.clone()).unwrap_or_default();
    let body = restored(&*api.read_linearizable().await?, Kind::Set, set.as_str(), body)?;
    let (spec, extension) = body.to_checked(&current)?;
    let revision = commit_policy(&api, &write, &set, spec, extension, params.widen_members).await?;
    let state = api.state_after(revision, "the policy")?;
    let found = state.set(&set).ok_or_else(|| not_found("config", &set))?;
    let policy = SetPolicy::from_stored(&found.spec, state.set_extension(&set));
    Ok(AtRevision(revision, tagged(StatusCode::OK, found.spec_version, policy)))
}

/// Commits a policy. If it prunes versions, no publish may come between the commit and the check that the retained
/// versions can be rebuilt.
async fn commit_policy(
    api: &Api,
    write: &Write,
    set: &SetName,
    spec: SetSpec,
    extension: SetExtension,
    may_widen: bool,
) -> Result<Revision, Fault> {
    for step in 0.. {
        let now = api.read_linearizable().await?;
        let stored_set = now.set(set);
        let current_version = stored_set.map_or(0, |stored_set| stored_set.spec_version);

        let mut conditions = Vec::new();
        if let Some(stored_set) = stored_set.filter(|_| !may_widen && !write.dry_run) {
            check_members(set, stored_set, &spec)?;
        }
        if let Some(stored_set) = stored_set.filter(|stored_set| stored_set.spec.key.is_some() && spec.key.is_none()) {
            check_key_removal(api, set, stored_set).await?;
            // The first encrypted version may be on its way.
            conditions.push(Condition::Set(set.clone(), stored_set.head));
        }
        if stored_set.is_some_and(|stored_set| spec.keep_versions < stored_set.spec.keep_versions) && !write.dry_run {
            let newest = api.content.may_keep(set.clone(), spec.keep_versions).await?;
            conditions.push(Condition::Set(set.clone(), newest));
        }

        // The checks above hold only for the policy that was read.
        let if_version = write.version().or(Some(current_version));
        let command = Command::PutSet { set: set.clone(), spec: Box::new(spec.clone()), if_version }
            .extended(extension.clone(), now.set_extension(set));
        if write.dry_run {
            check_against_content(api, &command).await?;
        }
        match api.commit(write, step, conditions, command).await {
            Ok((revision, _)) => return Ok(revision),
            // Retry after a concurrent change, unless the caller's own precondition failed.
            Err(Fault::Problem(problem))
                if problem.code == Code::VersionConflict
                    && write.version().is_none_or(|expected| expected == current_version)
                    && step < PUBLISH_TRIES => {}
            Err(fault) => return Err(fault),
        }
    }
    Err(problem::of(Code::Internal, "failed to update the config policy").into())
}

/// Refuses a policy that gives a set's files to further machines.
pub(crate) fn check_members(set: &SetName, found: &StoredSet, next: &SetSpec) -> Result<(), Fault> {
    let Some(added) = found.members_added_by(next) else { return Ok(()) };
    let detail = format!(
        "this policy also gives the files of config/{set} to {added}: keep `members`, or confirm with `widen_members` \
         (`--yes` in an up-to-date CLI)"
    );
    Err(Fault::Specific(problem::invalid(detail), Reason::WiderMembers))
}

/// Predicts the check that a node makes before it proposes a policy.
pub(crate) async fn check_against_content(api: &Api, command: &Command) -> Result<(), Fault> {
    let Some(content) = api.replica.publish_check() else { return Ok(()) };
    for change in command.set_changes() {
        content.check_set_change(change).await.map_err(|(code, why)| problem::with_code(&code, why))?;
    }
    Ok(())
}

/// Refuses to remove the key while a retained version needs it. A pin or a failed rollout may restore that version.
pub(crate) async fn check_key_removal(api: &Api, set: &SetName, found: &StoredSet) -> Result<(), Fault> {
    for version in found.versions.values().rev() {
        if is_encrypted(api, version.manifest).await? == Some(true) {
            let detail = format!(
                "cannot remove the key: v{} of config/{set} is encrypted, and members could not decrypt it; to \
                 stop encrypting, remove the set (`leaseward config rm {set}`) and publish it again",
                version.number
            );
            return Err(problem::of(Code::Invalid, detail).into());
        }
    }
    Ok(())
}

async fn change(
    api: &Api,
    reader: &Reader,
    write: &Write,
    set: &SetName,
    command: Command,
) -> Result<AtRevision<Json<ConfigSet>>, Fault> {
    if !matches!(command, Command::SteerRollout { .. }) {
        write.without_version()?;
    }
    let (revision, _) = api.commit_single(write, command).await?;
    let state = api.state_after(revision, "the change")?;
    let found = state.set(set).ok_or_else(|| not_found("config", set))?;
    Ok(AtRevision(revision, Json(reader.set(set, view::set(&state, set, found)))))
}

fn machine(text: Option<&String>) -> Result<Option<MachineName>, Fault> {
    text.map(|text| name(text)).transpose()
}

/// Pins one member of a set, or all members, to a version or to their current files.
#[utoipa::path(
    post, path = "/v1/configs/{set}/pin", params(("set" = String, Path)), request_body = PinView,
    responses((status = 200, body = ConfigSet))
)]
async fn pin(
    State(api): State<Api>,
    reader: Reader,
    Path(set): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<PinView>,
) -> Result<AtRevision<Json<ConfigSet>>, Fault> {
    let set: SetName = name(&set)?;
    let machine = machine(body.machine.as_ref())?;
    let pin = Pin { version: body.version, by: body.by, why: body.why };
    change(&api, &reader, &write, &set, Command::PinSet { set: set.clone(), machine, pin: Some(pin) }).await
}

/// Unpins one member of a set, or all members, so that they follow the newest version.
#[utoipa::path(
    post, path = "/v1/configs/{set}/unpin", params(("set" = String, Path)), request_body = Unpin,
    responses((status = 200, body = ConfigSet))
)]
async fn unpin(
    State(api): State<Api>,
    reader: Reader,
    Path(set): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<Unpin>,
) -> Result<AtRevision<Json<ConfigSet>>, Fault> {
    let set: SetName = name(&set)?;
    let machine = machine(body.machine.as_ref())?;
    change(&api, &reader, &write, &set, Command::PinSet { set: set.clone(), machine, pin: None }).await
}

/// Makes members rescan every file of a set, repair drift and retry a rejected version.
#[utoipa::path(
    post, path = "/v1/configs/{set}/sync", params(("set" = String, Path)), request_body = Resync,
    responses((status = 200, body = ConfigSet))
)]
async fn resync(
    State(api): State<Api>,
    reader: Reader,
    Path(set): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<Resync>,
) -> Result<AtRevision<Json<ConfigSet>>, Fault> {
    let set: SetName = name(&set)?;
    let machines = body.machines.iter().map(|machine| name(machine)).collect::<Result<Vec<_>, _>>()?;
    change(&api, &reader, &write, &set, Command::Resync { set: set.clone(), machines }).await
}

/// Halts, resumes, aborts or finishes the rollout of a set's newest version.
///
/// With `If-Match`, it acts only on the rollout of that version.
#[utoipa::path(
    post, path = "/v1/configs/{set}/rollout", params(("set" = String, Path)), request_body = SteerRollout,
    responses((status = 200, body = ConfigSet))
)]
async fn steer(
    State(api): State<Api>,
    reader: Reader,
    Path(set): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<SteerRollout>,
) -> Result<AtRevision<Json<ConfigSet>>, Fault> {
    let set: SetName = name(&set)?;
    let state = api.read_linearizable().await?;
    let stored_set = state.set(&set).ok_or_else(|| not_found("config", &set))?;

    // The command names the version too, which covers a publish after this check.
    if let Some(expected) =
        write.version().filter(|it| *it != stored_set.head && api.stored_reply(&write, 0, &state).is_none())
    {
        let (kind, name, current) = ("config".into(), set.to_string(), stored_set.head);
        return Err(api.refusal_fault(&leaseward_state::Refusal::Version { kind, name, current, expected }));
    }

    let version =
        write.version().unwrap_or(stored_set.rollout.as_ref().map_or(stored_set.head, |rollout| rollout.version));
    let steer = match body.action {
        RolloutCommand::Halt => RolloutAction::Halt,
        RolloutCommand::Resume => RolloutAction::Resume,
        RolloutCommand::Abort => RolloutAction::Abort,
        RolloutCommand::Finish => RolloutAction::Finish,
    };
    change(&api, &reader, &write, &set, Command::SteerRollout { set: set.clone(), version, steer, by: body.by }).await
}

/// Returns the sync status of one member.
///
/// The status is 200 only while the member has its desired version. Intended for load balancers and scripts. Reads the
/// responding node's local state unless `consistency` is set.
#[utoipa::path(
    get, path = "/v1/configs/{set}/members/{machine}", params(("set" = String, Path), ("machine" = String, Path)),
    responses(
        (status = 200, body = MemberSync),
        (status = 503, body = MemberSync, description = "The member is disconnected or out of sync")
    )
)]
async fn member(
    State(api): State<Api>,
    fresh: Freshness,
    Path((set, machine)): Path<(String, String)>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Response>, Fault> {
    let set: SetName = name(&set)?;
    let machine: MachineName = name(&machine)?;
    check_not_quarantined(&api, fresh.consistency() == Consistency::Stale)?;
    let state = api.read(&fresh.or(Consistency::Stale)).await?;
    let found = state.set(&set).ok_or_else(|| not_found("config", &set))?;
    let machine_record = state.machine(&machine).ok_or_else(|| not_found("machine", &machine))?;
    let member = view::member(&state, &set, found, &machine, machine_record);
    // A policy change or a resync makes all reports stale at once, which must not empty a load balancer.
    let status = match view::member_as_reported(&state, &set, found, &machine, machine_record).phase {
        SyncPhase::Applied if member.connected => StatusCode::OK,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    Ok(AtRevision(state.revision(), (status, Json(member)).into_response()))
}
