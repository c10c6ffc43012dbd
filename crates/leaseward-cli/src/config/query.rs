//! Reads a set's newest version, file listing and policy from the API.

use leaseward_http::model::{ConfigSet, ManifestListing, SetPolicy};
use leaseward_state::Code;

use crate::api::not_found_as_none;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::session::Session;

pub(super) async fn newest(session: &Session, set: &str, version: Option<u64>) -> Result<u64, Diagnostic> {
    match version {
        Some(version) => Ok(version),
        None => Ok(session.api.get::<ConfigSet>(Route::set(set)?).await?.version),
    }
}

/// Returns a set, unless it does not exist.
pub(super) async fn config_set(session: &Session, set: &str) -> Result<Option<ConfigSet>, Diagnostic> {
    not_found_as_none(session.api.get(Route::set(set)?).await)
}

pub(super) async fn listing(session: &Session, set: &str, version: u64) -> Result<ManifestListing, Diagnostic> {
    session.api.get(Route::set(set)?.then("versions").then(version)).await
}

pub(super) async fn policy(session: &Session, set: &str) -> Result<SetPolicy, Diagnostic> {
    match session.api.get(Route::set(set)?.then("policy")).await {
        Err(error) if error.code == Code::NotFound => Ok(SetPolicy::default()),
        found => found,
    }
}
