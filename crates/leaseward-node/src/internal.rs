//! Unstable: items that only Leaseward's other crates need. They may change in any release.

use crate::guarded::{GuardOrder, Guarded};
pub use crate::os::disk::disk_faults;
pub use crate::spawn_error::SpawnError;

/// As [`Guarded::spawn`] or [`Guarded::spawn_unfenced`].
///
/// # Errors
/// The same errors, with the kernel's reason if it did not execute the command.
pub async fn spawn_guarded(order: GuardOrder, unfenced: bool) -> Result<Guarded, SpawnError> {
    Guarded::start(order, unfenced, None).await
}
