//! A set's installed files and its cache, shared between its task and blocking threads.

use std::sync::{Arc, Mutex, PoisonError};

use super::cache::Cache;
use super::disk::Disk;
use super::fetch::blocking;
use crate::error::Result;

/// The open set. Locked on blocking threads only.
#[derive(Clone)]
pub(crate) struct OpenSet {
    pub(crate) disk: Arc<Mutex<Disk>>,
    pub(crate) cache: Arc<Cache>,
}

impl OpenSet {
    /// Runs `work` on a blocking thread, with the disk locked.
    pub(super) fn with_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Disk) -> Result<T> + Send + 'static,
    ) -> impl Future<Output = Result<T>> {
        let disk = Arc::clone(&self.disk);
        blocking(move || work(&mut disk.lock().unwrap_or_else(PoisonError::into_inner)))
    }
}
