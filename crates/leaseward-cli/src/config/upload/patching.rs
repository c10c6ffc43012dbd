//! Uploads the manifest and edited files as patches when the node is on another machine.
//!
//! Invariants:
//! - Patching only saves bandwidth. If it fails (a node of an older release, a deleted base blob), the caller uploads
//!   the full blobs.
//! - No earlier version has to exist on this machine.

use std::sync::Arc;

use axum::body::Bytes;
use futures_util::{StreamExt as _, stream};
use leaseward_sync::format::patch::{Outline, Part};
use leaseward_sync::{DigestSet, Scanned};

use super::{BATCHES_AT_ONCE, blob, blocking, failed, newest, size};
use crate::api::Api;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;

/// Below this uncompressed size, the manifest and the scanned content are sent whole. Compressed, they fit a
/// connection's first window, whereas patches take four more round trips.
const BYTES_MIN: u64 = 48 << 10;

/// Returns whether patches justify the extra requests.
pub(super) fn is_worthwhile(scanned: &Scanned) -> bool {
    let sent = scanned.read_now().chain([scanned.encoded_manifest().name()]);
    sent.map(|digest| u64::from(size(scanned, digest))).sum::<u64>() >= BYTES_MIN
}

/// Uploads the manifest. Returns the blobs that the node lacks and whether the manifest was new, or `None` if the set
/// has no version.
pub(super) async fn offer(
    api: &Api,
    set: &str,
    scanned: &Arc<Scanned>,
) -> Result<Option<(Vec<Part>, bool)>, Diagnostic> {
    // Any version can serve as the base.
    let Some(base) = newest(api, set).await? else { return Ok(None) };
    let next = scanned.encoded_manifest().name();
    if next != base {
        send(api, scanned, &Part { old: vec![base], new: vec![next] }).await?;
    }
    let route = Route::from("/v1/blobs/parts").with("base", base).with("next", next);
    let parts = Part::split(&api.post_bytes(route, Bytes::new()).await?).map_err(|error| failed(&error))?;
    Ok(Some((parts, next != base)))
}

/// Sends parts until the node refuses one. Returns the blobs that remain to be sent.
pub(super) async fn send_all(api: &Api, scanned: &Arc<Scanned>, parts: &[Part]) -> DigestSet {
    let mut left: DigestSet = parts.iter().flat_map(|part| part.new.iter().copied()).collect();
    let sent = parts.iter().map(async |part| send(api, scanned, part).await.map(|()| part));
    let mut sent = stream::iter(sent).buffer_unordered(BATCHES_AT_ONCE);
    while let Some(sent) = sent.next().await {
        let Ok(part) = sent.inspect_err(|error| tracing::debug!(?error, "patch upload failed")) else { break };
        for digest in &part.new {
            left.remove(digest);
        }
    }
    left
}

/// Sends the new blobs of a part as a patch of the old ones.
async fn send(api: &Api, scanned: &Arc<Scanned>, part: &Part) -> Result<(), Diagnostic> {
    let Part { old, new } = part.clone();
    let outline = Outline { old, sizes: new.iter().map(|digest| size(scanned, *digest)).collect() };
    let signature = api.post_bytes("/v1/blobs/signature", outline.encode().into()).await?;
    let scanned = Arc::clone(scanned);
    let patch = blocking(move || {
        let mut plain = Vec::with_capacity(outline.sizes.iter().map(|size| *size as usize).sum());
        for digest in new {
            plain.extend_from_slice(&blob(&scanned, digest)?);
        }
        outline.patch(signature, &plain)
    });
    api.post_bytes("/v1/blobs/patch", patch.await?.into()).await.map(drop)
}
