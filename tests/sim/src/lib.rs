//! Deterministic simulation of a whole cluster on one thread, driven by one seed.
//!
//! Voters run the real code: openraft, the log, the wire protocol, sessions and the failover controller. Their disks
//! lose and tear unsynced writes. Clients use the real library. Agents, fences and guarded resources are models.
//!
//! `host` and `net` model the machines, and `world` steps them. `voter`, `client` and `agent` run on the hosts.
//! `harness` assembles a cluster, `checker` checks it, and `scenario` and `chaos` supply the faults. `workload` adds
//! timers, services, groups, access tokens, a replicated store and competing servers.

pub mod agent;
pub mod chaos;
pub mod checker;
pub mod client;
pub mod clocks;
mod database;
pub mod entropy;
pub mod files;
pub mod harness;
pub mod host;
pub mod member;
pub mod mutant;
pub mod net;
pub mod panics;
pub mod report;
pub mod scenario;
mod supervisor;
pub mod trace;
pub mod voter;
pub mod workload;
pub mod world;
