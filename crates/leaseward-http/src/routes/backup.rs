//! Streams a backup of the cluster's state and config content, and lists the nodes' scheduled backups.
//!
//! Invariants: a truncated stream is not a backup, so the client must check for its end. The route treats the backup as
//! opaque bytes.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::{Extensions, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream::unfold;
use leaseward_core::internal::problems::Survey;
use leaseward_state::Command;
use leaseward_state::audit::Action;
use leaseward_state::propose::Propose;
use tokio::time::timeout;
use tracing::warn;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::access::caller::Caller;
use crate::access::source::Source;
use crate::api::Api;
use crate::extract::{Consistency, Freshness, NoParams, Params};
use crate::model::backup::{BackupSurvey, NodeBackups, ScheduledBackup};
use crate::response::{AtRevision, Fault};

/// A backup matters most when the cluster cannot commit, so it waits only this long for its audit record.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(create)).routes(routes!(list))
}

/// Lists the scheduled backups on every node that responds.
///
/// It needs no leader. The files stay on the nodes, and cannot be downloaded.
#[utoipa::path(get, path = "/v1/backups", responses((status = 200, body = BackupSurvey)))]
async fn list(
    State(api): State<Api>,
    _: Freshness,
    Params(NoParams {}): Params<NoParams>,
) -> AtRevision<Json<BackupSurvey>> {
    let (mut items, mut nodes) = (Vec::new(), Vec::new());
    for node in Survey::take(&api.replica).await.nodes {
        let (name, report) = (node.info.name, node.response.health.backups.unwrap_or_default());
        for file in report.files {
            let backup = ScheduledBackup {
                node: name.clone(),
                path: format!("{}/{}", report.dir, file.name),
                name: file.name,
                made_at: (file.at.0 > 0).then(|| file.at.into()),
                generation: file.generation,
                revision: file.revision.into(),
                bytes: file.bytes,
                has_ca: file.has_ca,
                copied: file.is_copied,
            };
            items.push(((file.generation, file.revision, file.at), backup));
        }
        let (up, every) = (node.response.status.is_some(), report.every_ms.map(|ms| Duration::from_millis(ms).into()));
        let [failure, copy_failure] =
            [report.failure, report.copy_failure].map(|it| it.as_ref().map(ToString::to_string));
        nodes.push(NodeBackups { name, up, every, failure, copy_failure });
    }

    // The nodes' clocks may differ, so the revision says which backup has the most.
    items.sort_by_key(|(age, _)| std::cmp::Reverse(*age));
    let (revision, items) = (api.local_state().revision(), items.into_iter().map(|(_, backup)| backup).collect());
    AtRevision(revision, Json(BackupSurvey { revision: revision.into(), items, nodes }))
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
    extensions: Extensions,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Response>, Fault> {
    let backup = if fresh.consistency() == Consistency::Stale {
        fresh.check_staleness(api.state_as_of())?;
        api.content.stale_backup()
    } else {
        api.content.backup()
    };
    let backup = backup.await?;
    record_download(&api, &extensions).await;
    let chunks = unfold(backup.pieces, async |mut chunks| Some((chunks.recv().await?, chunks)));
    let headers = [(header::CONTENT_TYPE, "application/octet-stream"), (header::CACHE_CONTROL, "no-store")];
    Ok(AtRevision(backup.revision, (headers, Body::from_stream(chunks)).into_response()))
}

/// Records who downloads a backup, in the audit log or else in this node's log.
async fn record_download(api: &Api, extensions: &Extensions) {
    let principal = Source::from_extensions(extensions).principal(extensions.get::<Caller>(), &api.shared.name);
    let audit_record = Command::Note(Action { action: "download_backup".to_owned(), object: "cluster".to_owned() });
    if !matches!(
        timeout(
            AUDIT_TIMEOUT + api.replica.network_allowance(),
            api.replica.propose(audit_record.by(principal.clone()).into())
        )
        .await,
        Ok(Ok(_))
    ) {
        warn!(principal = %principal, "the audit log may lack this download of a backup");
    }
}
