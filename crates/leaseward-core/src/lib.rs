//! The implementation of the `leaseward` crate, which documents the API and has the guide and the examples. Items that
//! its docs do not show are implementation details.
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

#![cfg_attr(not(feature = "server"), allow(dead_code, reason = "the full build finds what no feature uses"))]

mod background;
pub mod client;
pub mod cluster;
mod error;
mod kv;
mod legacy;
pub mod limits;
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
pub mod remote;
#[cfg(feature = "server")]
mod server;
#[cfg(feature = "server")]
mod service;
#[cfg(feature = "server")]
mod survey;
#[cfg(feature = "server")]
pub mod testing;
#[cfg(feature = "server")]
pub mod voter;
#[cfg(feature = "server")]
mod webhook;

#[doc(hidden)]
pub use background::Background;
pub use client::holder::{Holder, HolderWatch};
pub use client::lease::Lease;
pub use cluster::{Cluster, LeaseRequest, Node};
pub use error::{Error, LeaseLost, LostReason, Result};
pub use kv::{KeyChange, KeyValue, KeyWatch, Kv};
#[cfg(feature = "server")]
pub use leaseward_raft::{Database, DatabaseError};
pub use leaseward_state::access::Role;
pub use leaseward_state::{Code, FencingToken, LeaseName, MachineName, ServerName, ServiceName, SetName, TimerName};
#[doc(hidden)]
pub use singleton::RestartBackoff;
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
    agent::{Agent, AgentConfig},
    cluster::{Backups, Builder},
    config::sync::{SetSync, SyncRequest},
    content::{Arrivals, PreparedVersion, QuorumContent},
};

// Released paths of items that live elsewhere.
#[doc(hidden)]
pub use self::client::{clock, keepalive as keeper, lease};
#[cfg(feature = "config")]
#[doc(hidden)]
pub use self::config::watch as config_watch;
#[cfg(feature = "server")]
#[doc(hidden)]
pub use self::{agent::readiness, content::PreparedVersion as Ready, voter::backup};
