//! The arguments of the commands of config sets. The commands themselves are released variants of [`crate::Command`].

use serde::{Deserialize, Serialize};

use super::Digest;
use crate::config::delta::InlineDelta;
use crate::name::SetName;

/// A new version of one set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishSet {
    /// The set; made if it does not exist.
    pub set: SetName,
    /// The version it must have now; 0: it must not exist; `None`: whatever it has.
    pub parent: Option<u64>,
    /// The blob with the encoded manifest.
    pub manifest: Digest,
    /// Regular files in it.
    pub files: u64,
    /// Bytes of the regular files.
    pub bytes: u64,
    /// The delta from the newest version, if small. Without it, a quorum of voters holds every blob.
    pub delta: Option<InlineDelta>,
}
