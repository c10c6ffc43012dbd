//! Modules in which every test must keep up with a load of its own. They run one at a time (`.config/nextest.toml`).

mod crash;
pub(crate) mod memory;
mod power_cut;
