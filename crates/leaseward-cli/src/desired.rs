//! Commands that treat the specs of all kinds as one desired state, which a folder of TOML files can hold.

pub(crate) mod apply;
pub(crate) mod diff;
pub(crate) mod export;
pub(crate) mod get;
pub(crate) mod live;
pub(crate) mod load;
mod prune;
