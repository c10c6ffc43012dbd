//! `leaseward kv import`: copies an etcd into the empty store.
//!
//! Invariant: clients see the whole copy or none of it. The store refuses them until the last request, which is sent
//! only if nothing but the end of leases has changed etcd since it was read.

use std::mem::take;

use leaseward_http::BATCH_LEASES_MAX;
use leaseward_http::model::{KvBatch, KvFinish, KvImport, KvStatus};
use leaseward_state::Code;
use reqwest::Method;
use serde_json::json;

use super::gateway::Gateway;
use super::source::{Snapshot, size};
use crate::api::Api;
use crate::api::route::Route;
use crate::args::ImportArguments;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, note, progress};
use crate::session::Session;

/// Bytes of keys in one request: well below the limit of a command.
const BATCH_BYTES: usize = 512 << 10;

const NO_BODY: Option<&()> = None;

pub(super) async fn run(session: &Session, arguments: &ImportArguments) -> Result<(), Diagnostic> {
    let api = &session.api;
    let Some(from) = &arguments.from else { return abort(api).await };
    let mut etcd = Gateway::new(from, arguments, session.global.timeout)?;

    let KvStatus { keys, leases, importing, quota_bytes, .. } = api.get("/v1/kv").await?;
    if !importing && keys + leases > 0 {
        let message = format!("cannot import: the store is not empty (keys: {keys}, leases: {leases})");
        return Err(Diagnostic::new(Code::WrongState, message)
            .hint("leaseward kv ls      see what it holds; delete the keys, and revoke the leases with etcdctl"));
    }

    let snapshot = Snapshot::read(&mut etcd, quota_bytes).await?;
    let (keys, leases, revision) = (snapshot.keys.len(), snapshot.leases.len(), snapshot.revision);
    let summary = format!("revision {revision} (keys: {keys}, leases: {leases})");
    if api.is_dry_run() {
        note!("would import {summary}");
    } else {
        progress!("importing {summary}");
        let import = begin(api).await?;
        if let Err(error) = upload(api, &import, snapshot, &mut etcd).await {
            return Err(match api.call(Method::DELETE, import, NO_BODY).await {
                Ok(()) => error.cause("the import was aborted, and the store is empty"),
                Err(_) => error.hint("leaseward kv status      see whether the import is unfinished"),
            });
        }
        note!("✓ imported; point etcd's clients at Leaseward");
    }

    if matches!(session.output, Output::Table | Output::Wide) {
        return Ok(());
    }
    printer::object(&session.output, &json!({ "revision": revision, "keys": keys, "leases": leases }), &[])
}

/// Begins an import in place of any unfinished one, and returns its route.
async fn begin(api: &Api) -> Result<Route, Diagnostic> {
    let imports = Route::from("/v1/kv/imports");
    let KvImport { id } = api.call(Method::POST, &imports, NO_BODY).await?;
    Ok(imports.then(id))
}

async fn abort(api: &Api) -> Result<(), Diagnostic> {
    if api.get::<KvStatus>("/v1/kv").await?.importing {
        api.call::<()>(Method::DELETE, begin(api).await?, NO_BODY).await?;
        note!("✓ import aborted; the store is empty");
    } else {
        note!("✓ no import is in progress");
    }
    Ok(())
}

async fn upload(api: &Api, import: &Route, mut snapshot: Snapshot, etcd: &mut Gateway) -> Result<(), Diagnostic> {
    let extend = import.clone().then("extend");
    let send = async |keys, leases| api.call::<()>(Method::POST, &extend, Some(&KvBatch { keys, leases })).await;
    let mut keys = take(&mut snapshot.keys).into_iter().peekable();
    while let Some(first) = keys.next() {
        let (mut bytes, mut batch) = (size(&first), vec![first]);
        while let Some(key) = keys.next_if(|key| bytes + size(key) <= BATCH_BYTES) {
            bytes += size(&key);
            batch.push(key);
        }
        send(batch, Vec::new()).await?;
    }

    // The last request deletes the keys whose leases have ended by now. A lease that ends later lasts one more TTL
    // here.
    snapshot.catch_up(etcd).await?;
    for leases in snapshot.leases.chunks(BATCH_LEASES_MAX) {
        let (id, ttl) = (leases[0].id.0, leases[0].ttl_seconds);
        let context =
            |message: &str| format!("cannot import leases with TTLs of up to {ttl} s, such as {id:016x}: {message}");
        send(Vec::new(), leases.to_vec()).await.map_err(|error| error.map_message(context))?;
    }
    snapshot.catch_up(etcd).await?;
    api.call(Method::POST, import.clone().then("finish"), Some(&KvFinish { revision: snapshot.revision })).await
}
