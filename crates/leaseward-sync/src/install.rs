//! Installs a version of a config set on this machine. Each value of the `layout` policy has one module.

mod drift;
pub(crate) mod files;
mod found;
pub(crate) mod takeover;
pub(crate) mod tree;
