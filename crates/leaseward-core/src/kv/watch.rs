//! Follows the changes of a range of keys.
//!
//! Invariants:
//! - Changes arrive in order, without a gap or a repeat, whichever nodes serve them.
//! - A watch buffers one response. A slow reader falls behind in the store's history, and uses no more memory.

use std::convert::Infallible;

use leaseward_os::spawn;
use leaseward_state::kv::{KeyChangesPoll, KeyCursor, KeyRange};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::reader::Reader;
use super::{KeyValue, failed};
use crate::client::Client;
use crate::client::negotiate::is_temporary;
use crate::error::{Error, Result};
use crate::limits::{QUEUE_RETRY, VIEW_WITHIN};

/// A change of one key. The changes of one transaction have the same revision.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyChange {
    /// The key.
    pub key: Vec<u8>,
    /// The key's new value, or `None` if it was deleted.
    pub value: Option<Vec<u8>>,
    /// The revision of the change, which is the `mod_revision` of a key that was written.
    pub revision: i64,
}

/// A watch, from [`Kv::watch`](crate::Kv::watch) or [`Kv::watch_prefix`](crate::Kv::watch_prefix). Dropping it ends it.
#[derive(Debug)]
pub struct KeyWatch {
    changes: mpsc::Receiver<Result<KeyChange>>,
    /// What to return once the task has ended.
    ended: Error,
    _task: AbortOnDropHandle<()>,
}

impl KeyWatch {
    pub(super) async fn start(client: &Client, keys: KeyRange) -> Result<(Vec<KeyValue>, Self)> {
        // A connection of its own ends the long poll on the node when the watch is dropped.
        let reader = Reader::new(client);
        let (revision, current) = reader.list(keys.clone()).await?;
        let poll = KeyChangesPoll { keys, from: KeyCursor::after(revision) };
        let ((deliver, changes), closing) = (mpsc::channel(1), client.closing());
        let task = spawn(async move {
            if let Some(Err(error)) = closing.run_until_cancelled(follow(reader, poll, &deliver)).await {
                deliver.send(Err(error)).await.ok();
            }
        });
        Ok((current, Self { changes, ended: Error::shut_down(), _task: AbortOnDropHandle::new(task) }))
    }

    /// Returns the next change. The wait continues through outages. Cancel safe.
    ///
    /// # Errors
    /// The watch has ended, and further calls return the same error:
    /// - `LW0207` if the next change was compacted, or the cluster was restored. Start a new watch.
    /// - [`Error::Failed`] with another code once access is revoked, an import starts or the handle is shut down.
    pub async fn changed(&mut self) -> Result<KeyChange> {
        match self.changes.recv().await {
            Some(Ok(change)) => return Ok(change),
            Some(Err(error)) => self.ended = error,
            None => {}
        }
        Err(self.ended.clone())
    }
}

async fn follow(
    reader: Reader,
    mut poll: KeyChangesPoll,
    deliver: &mpsc::Sender<Result<KeyChange>>,
) -> Result<Infallible> {
    loop {
        let (records, next) = match reader.poll(poll.clone(), VIEW_WITHIN).await {
            Err(error) if is_temporary(&error) => {
                sleep(QUEUE_RETRY).await;
                continue;
            }
            response => response?.map_err(failed)?,
        };
        poll.from = next;
        for record in records {
            let value = (!record.is_deleted()).then(|| record.value.to_vec());
            let change = KeyChange { key: record.key.to_vec(), value, revision: record.mod_revision };
            deliver.send(Ok(change)).await.map_err(|_| Error::shut_down())?;
        }
    }
}
