//! The HTTP API and web console that Leaseward's voters serve.
//!
//! [`serve`] and [`serve_local`] run an [`Api`] on a TCP port and on a UNIX socket. [`model`] has the request and
//! response types, and [`document`] returns the OpenAPI document.
//!
//! Keys, timers, services, servers and config each have a folder; `capabilities.rs` describes its layout. `model`,
//! `view` and `routes` hold what belongs to the cluster itself, such as leases, machines and nodes.
//!
//! Invariants:
//! - Every voter serves every route. A follower forwards to the leader in one hop.
//! - Reads are linearizable unless the caller requests weaker consistency.
//! - Every response names the revision that it reflects.
//! - Every error is a [`model::Problem`] with a stable code.
//! - An API route cannot be served unless it is in the OpenAPI document.
//!
//! An enrolled node accepts TLS on the TCP port, and refuses plaintext once its cluster requires that.
//!
//! This crate is internal to `leaseward`: its interface can change in any release.

pub mod access;
mod api;
mod apply;
mod capabilities;
mod config;
mod console;
mod content;
pub mod desired;
mod extract;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod kv;
mod leasing;
pub mod limits;
mod listener;
mod metrics;
pub mod model;
mod notify;
mod openapi;
mod page;
pub mod problem;
mod response;
mod routes;
mod server;
mod service;
pub mod suggest;
mod timer;
mod view;

pub use api::Api;
pub use config::explain::needs_takeover;
pub use content::{Backup, Base, Content, ContentError, Ready};
pub use desired::fence_warning;
pub use extract::can_be_tried;
pub use kv::import::BATCH_LEASES_MAX;
pub use kv::view::key_text;
pub use leaseward_core::internal::problems::open_access_warning;
pub use listener::embedded::{HttpServer, serve_embedded, serve_with_embedded_node};
pub use listener::local::serve_local;
pub use listener::serve;
pub use listener::unopened::{serve_unopened, serve_unopened_local};
pub use openapi::document;
pub use server::spec::convert::inherited_timeouts;
pub use timer::spec::{crontab_warnings, timer_warnings};

/// Unstable types for the CLI. Unlike the released types of the same names in [`model`], these can gain fields.
#[doc(hidden)]
pub mod internal {
    #[cfg(feature = "fuzzing")]
    pub use crate::fuzzing;

    pub use leaseward_core::internal::check_zone;
    pub use leaseward_core::internal::problems::reload_warning_among;

    pub use crate::apply::model::{ApplyPlan, ApplyProgress, ApplySpecs, CompareSpecs, SpecChange, SpecComparison};
    pub use crate::config::explain::needs_takeover;
    pub use crate::config::model::{ConfigSet, ConfigSetList};
    pub use crate::config::routes::directory::MemberDirectory;
    pub use crate::config::routes::member_files::MemberFiles;
    pub use crate::config::spec::{SetHookFile, SetPolicy};
    pub use crate::desired::schema::json_schema;
    pub use crate::desired::secrets::{assume_hidden_values, mask_secrets};
    pub use crate::desired::validate::{LoadedSpec, SpecReport, SpecSource, validate_specs};
    pub use leaseward_core::internal::problems::check_timeout_warning;

    pub use crate::desired::variables::variable_warning;
    pub use crate::desired::{Kind, Spec};
    pub use crate::kv::import::BATCH_LEASES_MAX;
    pub use crate::kv::model::{
        Base64, KvBatch, KvFinish, KvImport, KvImportedKey, KvImportedLease, KvKey, KvKeyList, KvPut, KvQuota,
        KvStatus, KvWritten,
    };
    pub use crate::kv::view::key_text;
    pub use crate::listener::embedded::serve_with_embedded_node;
    pub use crate::listener::unopened::{serve_unopened, serve_unopened_local};
    pub use crate::model::backup::{BackupSurvey, NodeBackups, ScheduledBackup};
    pub use crate::model::machine::DrainMachine;
    pub use crate::model::policy::KeyPolicy;
    pub use crate::model::policy_file::PolicyFile;
    pub use crate::model::problem::{ProblemBody, Reason};
    pub use crate::model::sign_in::{ConsoleLink, ConsoleSignIn, CreateConsoleLink};
    pub use crate::notify::model::{Receiver, ReceiverList, ReceiverTest};
    pub use crate::notify::spec::{NotificationFormat, ReceiverFile};
    pub use crate::server::model::{Server, ServerList};
    pub use crate::server::spec::ServerFile;
    pub use crate::server::spec::convert::inherited_timeouts;
    pub use crate::service::model::{ReplicaPhase, Service, ServiceList, ServiceReplica};
    pub use crate::service::spec::ServiceFile;
    pub use crate::timer::spec::{crontab_warnings, timer_warnings};
}
