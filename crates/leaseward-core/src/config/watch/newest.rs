//! Fetches the newest version of a watched file in the background.
//!
//! Invariants:
//! - Fetching does not depend on the program waiting, so short waits in a `select!` also receive versions.
//! - A fetched version is withdrawn as soon as a later state of the set is known.

use std::sync::Arc;

use leaseward_os::{Backoff, spawn};
use leaseward_raft_proto::net::wire::SetView;
use leaseward_state::Revision;
use leaseward_state::config::Digest;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

use super::follow::{FileFollower, FileLookup};
use crate::error::{Error, Result};
use crate::limits::CONFIG_RETRY;

/// The watched file in one version of its set.
pub(super) struct FetchedVersion {
    /// The revision that created the set.
    pub(super) created: Revision,
    pub(super) version: u64,
    /// The file's digest and content, or why it is unusable.
    pub(super) file: Result<(Digest, Arc<Vec<u8>>), String>,
}

/// The newest result, kept until the program takes it.
#[derive(Default)]
struct LatestResult {
    arrived: Option<FetchedVersion>,
    /// Why the cluster rejects this client.
    refused: Option<Error>,
}

/// Fetches new versions until dropped.
pub(super) struct Prefetcher {
    latest: watch::Sender<LatestResult>,
    closing: CancellationToken,
    _task: AbortOnDropHandle<Option<()>>,
}

impl Prefetcher {
    pub(super) fn start(follow: FileFollower, closing: CancellationToken) -> Self {
        let latest = watch::Sender::new(LatestResult::default());
        let fetching = closing.clone().run_until_cancelled_owned(prefetch(follow, latest.clone()));
        Self { _task: AbortOnDropHandle::new(spawn(fetching)), closing, latest }
    }

    /// Waits for a new version, or for the same version after another change to the set. Cancel safe.
    ///
    /// # Errors
    /// As [`FileFollower::next_view`]. Polling continues after an error.
    pub(super) async fn next(&self) -> Result<FetchedVersion> {
        let mut updates = self.latest.subscribe();
        loop {
            let mut taken = LatestResult::default();
            self.latest.send_if_modified(|latest| {
                taken = std::mem::take(latest);
                false
            });
            match taken {
                LatestResult { arrived: Some(arrived), .. } => return Ok(arrived),
                LatestResult { refused: Some(error), .. } => return Err(error),
                _ => self.closing.run_until_cancelled(updates.changed()).await.ok_or_else(Error::shut_down)?.ok(),
            };
        }
    }
}

async fn prefetch(mut follow: FileFollower, publish: watch::Sender<LatestResult>) {
    let mut backoff = Backoff::new(CONFIG_RETRY.0, CONFIG_RETRY.1);
    loop {
        let view = match follow.next_view().await {
            Ok(view) => view,
            Err(error) => {
                publish.send_modify(|latest| latest.refused = Some(error));
                sleep(CONFIG_RETRY.1).await;
                continue;
            }
        };

        publish.send_replace(LatestResult::default());
        match fetch(&mut follow, &view).await {
            Ok(arrived) => {
                follow.done(&view);
                publish.send_replace(LatestResult { arrived, refused: None });
                backoff.reset();
            }
            Err(error) => {
                debug!(set = %follow.set(), %error, "failed to fetch a config version; retrying");
                let delay = backoff.fail();
                sleep(delay).await;
                if delay >= CONFIG_RETRY.1 {
                    warn!(set = %follow.set(), %error, "still cannot fetch a config version; retrying");
                }
            }
        }
    }
}

/// Fetches the watched file of the view's version, if the view has one.
async fn fetch(follow: &mut FileFollower, view: &SetView) -> Result<Option<FetchedVersion>> {
    let Some(order) = view.version else { return Ok(None) };
    let file = match follow.find(view, order.manifest).await? {
        FileLookup::File(file) => Ok((file.digest, follow.fetch(&file).await?)),
        FileLookup::Unusable(_, reason) => Err(reason),
    };
    Ok(Some(FetchedVersion { created: view.created, version: order.number, file }))
}
