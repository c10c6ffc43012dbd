//! Storage tests: acknowledged data survives any crash, and damage is reported.

mod crash;
mod damage;
mod data_dir;
mod snapshots;
mod stalls;
mod store;
mod suite;
mod writer;
