//! Routes to read and write keys. A key is a query parameter, because a path cannot carry `..` or `//`.

use axum::Json;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use leaseward_state::Code;
use leaseward_state::command::Condition;
use leaseward_state::kv::{
    Compare, Delete, KeyRange, KvCommand, Op, Put, REQUEST_BYTES_MAX, Relation, Target, Txn, TxnOutcome,
};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::model::{KvKey, KvKeyList, KvPut, KvQuota, KvStatus, KvWritten};
use super::request::KeyRequest;
use super::view::{
    key_text, wide, {self},
};
use crate::api::Api;
use crate::extract::{Body, Freshness, NoParams, Params, Write};
use crate::limits::{KV_BODY_BYTES_MAX, KV_PAGE_BYTES, KV_PAGE_VISITS};
use crate::page::page_limit;
use crate::problem::{
    invalid, {self},
};
use crate::response::{AtRevision, Fault, tagged};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(get, put, remove))
        .layer(DefaultBodyLimit::max(KV_BODY_BYTES_MAX))
        .routes(routes!(list, remove_prefix))
        .routes(routes!(status))
        .routes(routes!(set_quota))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct KeyParams {
    /// The key: any bytes, percent-encoded.
    key: String,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct PrefixParams {
    /// The prefix: any bytes, percent-encoded. An empty one matches every key.
    #[allow(dead_code, reason = "`KeyRequest` reads its exact bytes")]
    prefix: String,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct KeyListParams {
    /// Return only keys with this prefix.
    #[serde(default)]
    #[allow(dead_code, reason = "`KeyRequest` reads its exact bytes")]
    prefix: String,
    /// Return only keys that contain this text, in either case. A page may then be empty although more follow.
    #[serde(default)]
    contains: String,
    /// Items per page. Default: 200. Maximum: 1000.
    #[serde(default)]
    limit: Option<u32>,
    /// The `next_page` value of the previous page.
    #[serde(default)]
    page: Option<String>,
}

/// Returns the size and revision of the key-value store.
#[utoipa::path(get, path = "/v1/kv", responses((status = 200, body = KvStatus)))]
async fn status(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    fresh: Freshness,
) -> Result<AtRevision<Json<KvStatus>>, Fault> {
    let state = api.read(&fresh).await?;
    Ok(AtRevision(state.revision(), Json(view::status(&state))))
}

/// Sets the quota of the key-value store.
#[utoipa::path(put, path = "/v1/kv/quota", request_body = KvQuota, responses((status = 200, body = KvStatus)))]
async fn set_quota(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(KvQuota { bytes }): Body<KvQuota>,
) -> Result<AtRevision<Json<KvStatus>>, Fault> {
    write.without_condition()?;
    let (revision, _) = api.commit_single(&write, KvCommand::SetQuota { bytes }.into()).await?;
    let state = api.state_after(revision, "the quota")?;
    Ok(AtRevision(state.revision(), Json(view::status(&state))))
}

/// Lists keys, without their values.
///
/// A page fails with 410 once the first page's revision is compacted.
#[utoipa::path(get, path = "/v1/kv/keys", params(KeyListParams), responses((status = 200, body = KvKeyList)))]
async fn list(
    State(api): State<Api>,
    Params(params): Params<KeyListParams>,
    request: KeyRequest,
    fresh: Freshness,
) -> Result<AtRevision<Json<KvKeyList>>, Fault> {
    let limit = page_limit(params.limit)?;
    let mut keys = request.prefix();
    let state = api.read(&fresh).await?;
    request.check(&api, &state, &keys)?;

    let mut revision = state.kv().revision();
    if let Some(page) = &params.page {
        let found = parse_page(page).filter(|(_, first)| keys.contains(first));
        let (at, first) =
            found.ok_or_else(|| invalid("`page` must be the `next_page` value of an earlier response"))?;
        (revision, keys.key) = (at, first.into());
    }

    let mut list = KvKeyList { revision: wide(revision), items: Vec::new(), next_page: None };
    let (mut bytes, wanted) = (0, params.contains.to_lowercase());
    for (visits, stored) in state.kv().scan(&keys, revision)?.enumerate() {
        if list.items.len() == limit || bytes >= KV_PAGE_BYTES || visits == KV_PAGE_VISITS {
            list.next_page = Some(format!("{revision}.{}", BASE64_URL_SAFE_NO_PAD.encode(&*stored.key)));
            break;
        }
        bytes += stored.key.len();
        if wanted.is_empty() || String::from_utf8_lossy(&stored.key).to_lowercase().contains(&wanted) {
            list.items.push(view::key(stored));
        }
    }
    Ok(AtRevision(state.revision(), Json(list)))
}

/// Returns the revision and the first key of a page.
pub(crate) fn parse_page(page: &str) -> Option<(i64, Vec<u8>)> {
    let (revision, first) = page.split_once('.')?;
    Some((revision.parse().ok()?, BASE64_URL_SAFE_NO_PAD.decode(first).ok()?))
}

/// Returns a key and its value.
#[utoipa::path(get, path = "/v1/kv/key", params(KeyParams), responses((status = 200, body = KvKey)))]
async fn get(
    State(api): State<Api>,
    Params(KeyParams { key }): Params<KeyParams>,
    request: KeyRequest,
    fresh: Freshness,
) -> Result<AtRevision<Response>, Fault> {
    let keys = request.key()?;
    let state = api.read(&fresh).await?;
    request.check(&api, &state, &keys)?;
    state.kv().check_ready()?;
    let missing = || problem::of(Code::NotFound, format!("key `{key}` does not exist"));
    let found = view::key_with_value(state.kv().get(&keys.key).ok_or_else(missing)?);
    let response = ([(header::CACHE_CONTROL, "no-store")], tagged(StatusCode::OK, found.mod_revision.0, found));
    Ok(AtRevision(state.revision(), response.into_response()))
}

/// Sets a key, and detaches it from its etcd lease.
#[utoipa::path(
    put, path = "/v1/kv/key", params(KeyParams), request_body = KvPut,
    responses((status = 200, body = KvWritten))
)]
async fn put(
    State(api): State<Api>,
    _: Params<KeyParams>,
    request: KeyRequest,
    write: Write,
    Body(body): Body<KvPut>,
) -> Result<AtRevision<Json<KvWritten>>, Fault> {
    let value = match (body.value, body.value_base64) {
        (Some(text), None) => text.into_bytes(),
        (None, Some(bytes)) => bytes.0,
        _ => return Err(invalid("give exactly one of `value` and `value_base64`").into()),
    };
    let key = request.key()?;
    if key.key.len() + value.len() > REQUEST_BYTES_MAX {
        let detail =
            format!("a key and its value may have at most {REQUEST_BYTES_MAX} bytes: publish a larger file as config");
        return Err(crate::problem::of(leaseward_state::Code::LimitReached, detail).into());
    }
    let put = |keys: KeyRange| Op::Put(Put { key: keys.key, value: value.into(), ..Put::default() });
    commit(&api, &request, &write, key, put).await
}

/// Deletes a key, if it exists.
#[utoipa::path(delete, path = "/v1/kv/key", params(KeyParams), responses((status = 200, body = KvWritten)))]
async fn remove(
    State(api): State<Api>,
    _: Params<KeyParams>,
    request: KeyRequest,
    write: Write,
) -> Result<AtRevision<Json<KvWritten>>, Fault> {
    commit(&api, &request, &write, request.key()?, delete).await
}

/// Deletes all keys with a prefix, under one revision.
#[utoipa::path(delete, path = "/v1/kv/keys", params(PrefixParams), responses((status = 200, body = KvWritten)))]
async fn remove_prefix(
    State(api): State<Api>,
    _: Params<PrefixParams>,
    request: KeyRequest,
    write: Write,
) -> Result<AtRevision<Json<KvWritten>>, Fault> {
    write.without_version()?;
    commit(&api, &request, &write, request.prefix(), delete).await
}

fn delete(keys: KeyRange) -> Op {
    Op::Delete(Delete { keys, prev_kv: false })
}

/// Commits one operation, if the request's fence holds, and the key has the `mod_revision` that its precondition names.
async fn commit(
    api: &Api,
    request: &KeyRequest,
    write: &Write,
    keys: KeyRange,
    operation: impl FnOnce(KeyRange) -> Op,
) -> Result<AtRevision<Json<KvWritten>>, Fault> {
    request.check(api, &api.local_state(), &keys)?;

    let mut txn = Txn::from(operation(keys.clone()));
    let target = write.version().map(|expected| Target::Mod(expected.cast_signed()));
    txn.compare.extend(target.map(|target| Compare { keys: keys.clone(), relation: Relation::Equal, target }));

    // Keys cannot be part of the cluster's transactions, so their command checks the fence itself.
    let mut write = write.clone();
    let command = match write.fence.take() {
        Some(Condition::Fence { lease, token }) => KvCommand::FencedTxn { lease, token, txn },
        _ => KvCommand::AuditedTxn(txn),
    };
    let (revision, reply) = api.commit_single(&write, command.into()).await?;
    let outcome = TxnOutcome::of(&reply)?;
    if outcome.succeeded {
        return Ok(AtRevision(revision, Json(KvWritten { revision: wide(outcome.revision), changed: outcome.wrote })));
    }

    // The precondition failed. Report the key's current `mod_revision`, which is 0 if it does not exist.
    let key = key_text(&keys.key);
    let current = api.local_state().kv().get(&keys.key).map_or(0, |found| found.mod_revision);
    let mut conflict = match write.version() {
        Some(expected @ 1..) => {
            problem::of(Code::VersionConflict, format!("key `{key}` has mod_revision {current}, not {expected}"))
        }
        _ => problem::of(Code::AlreadyExists, format!("key `{key}` already exists")),
    };
    conflict.current_version = Some(wide(current).0);
    "read the key, then retry with its current mod_revision".clone_into(&mut conflict.hint);
    Err(conflict.into())
}
