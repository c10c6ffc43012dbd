//! The newest version of a followed file, fetched in the background.
//!
//! Must stay true: it gets on whether or not the program waits, so one that waits for moments only, in a `select!`, gets its versions too;
//! what was fetched is withdrawn as soon as a later state of the set is heard of.

use std::sync::Arc;

use leaseward_raft::net::wire::SetView;
use leaseward_state::Revision;
use leaseward_state::config::Digest;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

use super::follow::{Follow, Found};
use crate::error::{Error, Result};
use crate::limits::CONFIG_RETRY;

/// What a version has at the followed path.
pub(super) struct Arrived {
    /// The entry that made the set.
    pub(super) life: Revision,
    pub(super) version: u64,
    /// The file with its name, or why there is none.
    pub(super) file: Result<(Digest, Arc<Vec<u8>>), String>,
}

/// What there is for the program, until it takes it.
#[derive(Default)]
struct Latest {
    arrived: Option<Arrived>,
    /// Why the cluster does not speak with it.
    refused: Option<Error>,
}

/// Fetches until it is dropped.
pub(super) struct Newest {
    latest: watch::Sender<Latest>,
    _task: AbortOnDropHandle<()>,
}

impl Newest {
    pub(super) fn start(follow: Follow) -> Self {
        let latest = watch::Sender::new(Latest::default());
        Self { _task: AbortOnDropHandle::new(tokio::spawn(fetch_on(follow, latest.clone()))), latest }
    }

    /// Waits for a version that has not been returned yet, or for the same one in a set that has changed otherwise. Cancel safe.
    ///
    /// # Errors
    /// As [`Follow::news`], which is tried on.
    pub(super) async fn next(&self) -> Result<Arrived> {
        let mut told = self.latest.subscribe();
        loop {
            let mut taken = Latest::default();
            self.latest.send_if_modified(|latest| {
                taken = std::mem::take(latest);
                false
            });
            match taken {
                Latest { arrived: Some(arrived), .. } => return Ok(arrived),
                Latest { refused: Some(error), .. } => return Err(error),
                _ => told.changed().await.ok(),
            };
        }
    }
}

async fn fetch_on(mut follow: Follow, tell: watch::Sender<Latest>) {
    let mut pause = CONFIG_RETRY.0;
    loop {
        let view = match follow.news().await {
            Ok(view) => view,
            Err(error) => {
                tell.send_modify(|latest| latest.refused = Some(error));
                sleep(CONFIG_RETRY.1).await;
                continue;
            }
        };
        tell.send_replace(Latest::default());
        match fetch(&mut follow, &view).await {
            Ok(arrived) => {
                follow.done(&view);
                tell.send_replace(Latest { arrived, refused: None });
                pause = CONFIG_RETRY.0;
            }
            Err(error) => {
                debug!(set = %follow.set(), %error, "a version is not to be had yet");
                sleep(pause).await;
                if pause >= CONFIG_RETRY.1 {
                    warn!(set = %follow.set(), %error, "a version is not to be had");
                }
                pause = (pause * 2).min(CONFIG_RETRY.1);
            }
        }
    }
}

/// Returns what the version of a view has for the program, if there is one.
async fn fetch(follow: &mut Follow, view: &SetView) -> Result<Option<Arrived>> {
    let Some(order) = view.version else { return Ok(None) };
    let file = match follow.find(view, order.manifest).await? {
        Found::File(file) => Ok((file.digest, follow.fetch(&file).await?)),
        Found::Unusable(_, why) => Err(why),
    };
    Ok(Some(Arrived { life: view.created, version: order.number, file }))
}
