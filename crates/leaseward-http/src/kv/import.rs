//! Routes that fill an empty store with another store's keys and leases. The caller reads the source, so a node never
//! connects to an address from a request.

use axum::Json;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::StatusCode;
use futures_util::future::try_join_all;
use leaseward_state::Revision;
use leaseward_state::kv::{ImportStep, KeyValue, KvCommand};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::model::{KvBatch, KvFinish, KvImport, KvImportedKey};
use super::view::wide;
use crate::api::Api;
use crate::extract::{Body, NoParams, Params, Write};
use crate::limits::KV_BODY_BYTES_MAX;
use crate::problem::invalid;
use crate::response::{AtRevision, Fault};

/// Leases in one batch. Each is a command, and they are proposed at once.
pub const BATCH_LEASES_MAX: usize = 256;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(extend))
        .layer(DefaultBodyLimit::max(KV_BODY_BYTES_MAX))
        .routes(routes!(begin))
        .routes(routes!(finish))
        .routes(routes!(abort))
}

/// Begins an import into the empty store, or replaces an unfinished import.
///
/// Clients are refused until it is finished or aborted.
#[utoipa::path(post, path = "/v1/kv/imports", responses((status = 200, body = KvImport)))]
async fn begin(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<Json<KvImport>>, Fault> {
    write.without_condition()?;
    let (revision, reply) = api.commit_single(&write, KvCommand::BeginImport.into()).await?;
    Ok(AtRevision(revision, Json(KvImport { id: wide(reply.kv_number()?) })))
}

/// Adds keys or leases to an import.
///
/// A request that fails may have added some of them.
#[utoipa::path(
    post, path = "/v1/kv/imports/{id}/extend", params(("id" = String, Path)), request_body = KvBatch,
    responses((status = 204))
)]
async fn extend(
    State(api): State<Api>,
    Path(id): Path<i64>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(KvBatch { keys, leases }): Body<KvBatch>,
) -> Result<StatusCode, Fault> {
    if leases.len() > BATCH_LEASES_MAX {
        return Err(invalid(format!("a batch takes at most {BATCH_LEASES_MAX} leases")).into());
    }
    if !keys.is_empty() || leases.is_empty() {
        commit(&api, &write, 0, id, ImportStep::Keys(keys.into_iter().map(stored).collect())).await?;
    }
    let mut grants = Vec::new();
    for (part, lease) in (1..).zip(leases) {
        let step = ImportStep::Lease { id: lease.id.0.cast_signed(), ttl: lease.ttl_seconds };
        grants.push(commit(&api, &write, part, id, step));
    }
    try_join_all(grants).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Finishes an import, and opens the store to clients.
#[utoipa::path(
    post, path = "/v1/kv/imports/{id}/finish", params(("id" = String, Path)), request_body = KvFinish,
    responses((status = 204))
)]
async fn finish(
    State(api): State<Api>,
    Path(id): Path<i64>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(KvFinish { revision }): Body<KvFinish>,
) -> Result<AtRevision<StatusCode>, Fault> {
    let step = ImportStep::Finish { revision: revision.0.cast_signed() };
    Ok(AtRevision(commit(&api, &write, 0, id, step).await?, StatusCode::NO_CONTENT))
}

/// Aborts an import, and leaves the store empty.
#[utoipa::path(delete, path = "/v1/kv/imports/{id}", params(("id" = String, Path)), responses((status = 204)))]
async fn abort(
    State(api): State<Api>,
    Path(id): Path<i64>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<StatusCode>, Fault> {
    Ok(AtRevision(commit(&api, &write, 0, id, ImportStep::Abort).await?, StatusCode::NO_CONTENT))
}

async fn commit(api: &Api, write: &Write, part: u64, id: i64, step: ImportStep) -> Result<Revision, Fault> {
    write.without_condition()?;
    Ok(api.commit(write, part, Vec::new(), KvCommand::Import { id, step }.into()).await?.0)
}

fn stored(key: KvImportedKey) -> KeyValue {
    KeyValue {
        key: key.key.0.into(),
        value: key.value.0.into(),
        create_revision: key.create_revision.0.cast_signed(),
        mod_revision: key.mod_revision.0.cast_signed(),
        version: key.version.0.cast_signed(),
        lease: key.lease.0.cast_signed(),
    }
}
