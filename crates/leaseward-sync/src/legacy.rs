//! The released names of methods that have since been renamed.

use std::path::Path;
use std::sync::Arc;

use crate::error::Result;
use crate::format::encoded_manifest::EncodedManifest;
use crate::scan::Scanned;

#[doc(hidden)]
impl Scanned {
    pub fn remember(&self, cache_path: &Path) -> Result<()> {
        self.save_stat_cache(cache_path)
    }

    #[must_use]
    pub fn spelled(&self) -> &Arc<EncodedManifest> {
        self.encoded_manifest()
    }
}
