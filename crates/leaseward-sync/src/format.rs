//! How config content is encoded for storage and transfer: manifests, frames, deltas, patches and secrets.

pub mod delta;
pub(crate) mod encoded_manifest;
pub mod frame;
pub mod manifest;
pub mod patch;
pub(crate) mod record;
pub mod secret;
pub(crate) mod tables;
