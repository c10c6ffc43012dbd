//! Streams a backup of the cluster's state and config content.
//!
//! Invariants: a truncated stream is not a backup, so the client must check for its end. The route treats the backup as
//! opaque bytes.

use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures_util::stream::unfold;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Consistency, Freshness, NoParams, Params};
use crate::response::{At, Fault};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(create))
}

/// Streams a backup of the cluster.
///
/// The backup contains the current state and the content of every retained config version. It is generated as it is
/// sent, so check that it is complete with `leaseward backup verify`. With `consistency=stale`, a node without a leader
/// backs up its own log.
#[utoipa::path(
    get, path = "/v1/backup", responses((status = 200, body = Vec<u8>, content_type = "application/octet-stream"))
)]
async fn create(
    State(api): State<Api>,
    fresh: Freshness,
    Params(NoParams {}): Params<NoParams>,
) -> Result<At<Response>, Fault> {
    let backup = if fresh.consistency() == Consistency::Stale {
        fresh.allows(api.state_as_of())?;
        api.content.stale_backup()
    } else {
        api.content.backup()
    };
    let backup = backup.await?;
    let pieces = unfold(backup.pieces, async |mut pieces| Some((pieces.recv().await?, pieces)));
    let headers = [(header::CONTENT_TYPE, "application/octet-stream"), (header::CACHE_CONTROL, "no-store")];
    Ok(At(backup.revision, (headers, Body::from_stream(pieces)).into_response()))
}
