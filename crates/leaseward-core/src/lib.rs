//! The implementation of the `leaseward` crate, which has the guide and the examples. Both crates offer the same paths,
//! except that `leaseward` adds `http` and `etcd`.
//!
//! Depend on this crate directly for a smaller, client-only build. Under the name `leaseward`, the same source compiles
//! with either crate:
//!
//! ```toml
//! leaseward = { package = "leaseward-core", path = "../leaseward/crates/leaseward-core", default-features = false }
//! ```
//!
//! | Feature | Provides |
//! |---|---|
//! | none | A remote [`Cluster`], with TLS and access tokens: leases, holder watches, singletons, timers and keys |
//! | `config` (default) | Watching and publishing config files |
//! | `server` | `config`, embedded nodes, the agent, config sets on disk and the test kit |

#![cfg_attr(
    not(feature = "server"),
    allow(dead_code, unreachable_pub, reason = "the full build finds what no feature uses or exports")
)]

mod background;
pub mod client;
mod cluster;
mod error;
mod kv;
mod limits;
mod singleton;
pub mod timer;
pub mod types;

#[cfg(feature = "config")]
mod config;
#[cfg(feature = "config")]
mod fetch;
#[cfg(feature = "config")]
mod last_warning;

#[cfg(feature = "server")]
pub mod agent;
#[cfg(feature = "server")]
mod authorities;
#[cfg(feature = "server")]
pub mod backup;
#[cfg(feature = "server")]
mod capabilities;
#[cfg(feature = "server")]
mod content;
#[cfg(feature = "server")]
pub mod host;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "server")]
mod leader;
#[cfg(feature = "server")]
mod machine;
#[cfg(feature = "server")]
mod notify;
#[cfg(feature = "server")]
mod problems;
#[cfg(feature = "server")]
mod remote;
#[cfg(feature = "server")]
mod server;
#[cfg(feature = "server")]
mod service;
#[cfg(feature = "server")]
mod survey;
#[cfg(feature = "server")]
pub mod testing;
#[cfg(feature = "server")]
mod voter;
#[cfg(feature = "server")]
mod webhook;

pub use client::holder::{Holder, HolderWatch};
pub use client::lease::Lease;
pub use cluster::{Cluster, LeaseRequest, Node};
pub use error::{Error, LeaseLost, LostReason, Result};
pub use kv::{KeyChange, KeyValue, KeyWatch, Kv};
#[cfg(feature = "server")]
pub use leaseward_raft::{Database, DatabaseError};
pub use leaseward_state::access::Role;
pub use leaseward_state::{Code, FencingToken, LeaseName, MachineName, ServerName, ServiceName, SetName, TimerName};
pub use singleton::{BoxError, Singleton, SingletonHandle};
pub use timer::{Misfire, TimerHandle, TimerRequest, TimerRun};
pub use tokio_util::sync::CancellationToken;

#[cfg(feature = "config")]
pub use self::{
    config::publish::PublishRequest,
    config::watch::{ConfigVersion, ConfigWatch},
};

#[cfg(feature = "server")]
pub use self::{
    agent::run::Agent,
    cluster::{Backups, Builder},
    config::sync::{SetSync, SyncRequest},
    content::Arrivals,
    machine::AgentConfig,
};
