//! Finishes the upgrade of a restored state. Its only node runs this release, so no other has to be asked.

use leaseward_state::feature::FEATURE_LEVEL;
use leaseward_state::{Command, Entry, Reply, State, Term};
use tracing::info;

use super::format::BackupError;

/// Raises the state to this release's feature level, as `node upgrade --finish` would. Returns its earlier level, if
/// that was lower.
pub(super) fn finish(state: &mut State) -> Result<Option<u32>, BackupError> {
    let (from, term) = (state.feature_level(), Term(0));
    if from >= FEATURE_LEVEL {
        return Ok(None);
    }
    let request = Command::RaiseFeatureLevel { to: FEATURE_LEVEL, term }.into();
    let entry = Entry { revision: state.revision().next(), term, at: state.now(), elapsed: state.elapsed(), request };
    if let Reply::Refused(reason) = state.apply(&entry).reply {
        return Err(BackupError::Unfit(format!("cannot raise the backup's feature level from {from}: {reason}")));
    }
    info!(from, to = FEATURE_LEVEL, "the restored cluster has this release's feature level and defaults");
    Ok(Some(from))
}
