//! The route handlers, grouped by resource.

pub(crate) mod adopt;
pub(crate) mod backup;
pub(crate) mod blobs;
pub(crate) mod changes;
pub(crate) mod cluster;
pub(crate) mod config_policy;
pub(crate) mod configs;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod health;
pub(crate) mod incidents;
pub(crate) mod join_tokens;
pub(crate) mod leases;
mod logs;
pub(crate) mod machines;
pub(crate) mod nodes;
pub(crate) mod operations;
pub(crate) mod patches;
pub(crate) mod policy;
pub(crate) mod publish;
mod server_actions;
pub(crate) mod servers;
pub(crate) mod services;
pub(crate) mod sessions;
pub(crate) mod timers;
pub(crate) mod tls;
pub(crate) mod tokens;
pub(crate) mod transaction;
pub(crate) mod whatif;
pub(crate) mod whoami;

use serde::Deserialize;
use utoipa::IntoParams;

/// The prefix filter and pagination of a list.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ListParams {
    /// Return only names with this prefix.
    #[serde(default)]
    prefix: String,
    /// Items per page. Default: 200. Maximum: 1000.
    #[serde(default)]
    limit: Option<u32>,
    /// The `next_page` value of the previous page.
    #[serde(default)]
    page: Option<String>,
}
