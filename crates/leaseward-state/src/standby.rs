//! Standby checks: whether each idle candidate machine is fit to take a server.
//!
//! Invariants:
//! - A result ends with its machine's session, and with a change of the check's command, user or variables.
//! - The server's own machine is not checked, so a check never affects a running instance or its restart.
//! - A change to a machine's checks or results wakes its agent, at the latest when it reports. The agent reports only
//!   when its result differs from the recorded one, so it also corrects a delayed report.
//!
//! `spec.rs` defines the check. `apply.rs` follows the specs and assignments, and records the reports of `command.rs`.
//! `poll.rs` gives an agent its checks, and `query.rs` gives the planner their results.

pub(crate) mod apply;
pub(crate) mod command;
pub(crate) mod poll;
pub(crate) mod query;
pub(crate) mod spec;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::doc::document;
use crate::feature::REPLICAS;
use crate::name::{MachineName, ServerName};
use crate::table::Table;
use crate::token::{ClusterMillis, Revision};

document! {
    /// The check of one server.
    struct CheckStatus {
        /// The entry that last changed `command`, `user` or `variables`.
        epoch: Revision = since REPLICAS,
        command: Vec<String> = since REPLICAS,
        user: Option<String> = since REPLICAS,
        variables: BTreeMap<String, String> = since REPLICAS,
        /// When every candidate should have reported, counted from the last change of the spec.
        due: ClusterMillis = since REPLICAS,
        /// The machine that runs the server, and the one to which a restart or a rollback would return it.
        hosts: BTreeSet<MachineName> = since REPLICAS,
    }
}

document! {
    /// The result of one check on one machine.
    struct CheckResult {
        failure: Option<String> = since REPLICAS,
    }
}

/// The standby checks and their results.
#[derive(Debug, Clone, Default)]
pub(crate) struct Standbys {
    checks: Table<ServerName, Arc<CheckStatus>>,
    results: Table<(ServerName, MachineName), Arc<CheckResult>>,
}
