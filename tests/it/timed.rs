//! Modules in which every test needs a short TTL or bounds a time. They run three at a time (`.config/nextest.toml`).

mod hosts;
mod links;
mod silent;
mod sites;
