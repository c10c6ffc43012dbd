//! `leaseward config publish --also`: publishes several sets atomically, in one revision.
//!
//! Invariant: the transaction is applied at most once, however often its content must be uploaded again.

use std::path::PathBuf;

use leaseward_http::model::{Change, Condition, Transaction, TransactionResult};
use leaseward_state::Code;
use reqwest::Method;
use serde_json::json;

use super::prepare::{NewVersion, Options, Prepared, prepare_directory};
use super::upload::TRIES;
use super::{origin, wait};
use crate::api::Key;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, column, field, note};
use crate::session::{Session, current_user};

/// A directory that becomes the next version of a set.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Part {
    pub(super) set: String,
    pub(super) from: PathBuf,
    pub(super) if_version: Option<u64>,
}

/// Reads `SET=DIR` or `SET@VERSION=DIR`.
pub(crate) fn part(text: &str) -> Result<Part, Diagnostic> {
    let bad = || Diagnostic::new(Code::BadValue, format!("invalid --also {text}: expected SET=DIR or SET@VERSION=DIR"));
    let (set, from) = text.split_once('=').filter(|(set, from)| !set.is_empty() && !from.is_empty()).ok_or_else(bad)?;
    let (set, if_version) = match set.split_once('@') {
        Some((set, version)) => (set, Some(version.parse().map_err(|_| bad())?)),
        None => (set, None),
    };
    Ok(Part { set: set.to_owned(), from: from.into(), if_version })
}

pub(super) async fn publish(
    session: &Session,
    first: Part,
    also: &[String],
    options: &Options,
    message: String,
) -> Result<(), Diagnostic> {
    if session.api.is_dry_run() {
        return Err(Diagnostic::new(Code::BadValue, "--dry-run supports only one set at a time").hint("omit --also"));
    }

    let mut parts = vec![first];
    for text in also {
        let part = part(text)?;
        if parts.iter().any(|other| other.set == part.set) {
            return Err(Diagnostic::new(Code::BadValue, format!("--also {text}: set {} is specified twice", part.set))
                .hint("name each set once"));
        }
        parts.push(part);
    }

    let mut request = Transaction { conditions: Vec::new(), operations: Vec::new() };
    let (mut ready, mut unchanged) = (Vec::new(), Vec::new());
    for part in &parts {
        let set = part.set.clone();
        match prepare_directory(session, &set, &part.from, part.if_version, options).await? {
            Prepared::New(prepared) => {
                let (parent, manifest) = (prepared.parent, prepared.upload.manifest().to_string());
                request.operations.push(Change::Publish {
                    set,
                    parent,
                    manifest,
                    author: current_user(),
                    message: message.clone(),
                });
                ready.push(*prepared);
                unchanged.push(None);
            }
            Prepared::Unchanged(newest) => {
                // The sets belong together, so the others are committed only while this one stays as it is.
                request.conditions.push(Condition::ConfigVersion { set, version: newest.version });
                unchanged.push(Some(newest.version));
            }
        }
    }

    let mut outcomes = Vec::new();
    if !ready.is_empty() {
        outcomes = match commit(session, &request, &mut ready).await {
            Ok(result) => result.outcomes,
            Err(mut error) => {
                for prepared in &ready {
                    error = origin::explain_conflict(session, &prepared.set, prepared.parent, error).await;
                }
                return Err(error);
            }
        };
    }
    for (prepared, version) in ready.into_iter().zip(outcomes.iter().filter_map(|outcome| outcome.version)) {
        prepared.committed(session, version).await;
    }

    let (mut outcomes, mut versions) = (outcomes.into_iter(), Vec::new());
    for (Part { set, .. }, unchanged) in parts.iter().zip(unchanged) {
        let Some(version) = unchanged.or_else(|| outcomes.next()?.version) else { continue };
        note!("✓ {set} v{version}{}", if unchanged.is_some() { " is unchanged" } else { "" });
        versions.push((set, version));
    }
    let items: Vec<_> = versions.iter().map(|(set, version)| json!({ "set": set, "version": version })).collect();
    let columns =
        [column("SET", |version| field(version, "set")), column("VERSION", |version| field(version, "version"))];
    printer::list(&session.output, &json!({ "items": items }), &columns)?;

    // Every set is committed, so wait for all of them and return the first failure.
    let mut outcome = Ok(());
    for (set, version) in versions {
        match wait::wait_until_live(session, set, version).await {
            Err(error) if outcome.is_err() => note!("✗ {}: {}", error.code, error.message()),
            Err(error) => outcome = Err(error),
            Ok(()) => {}
        }
    }
    outcome
}

async fn commit(
    session: &Session,
    request: &Transaction,
    ready: &mut [NewVersion],
) -> Result<TransactionResult, Diagnostic> {
    for prepared in &*ready {
        prepared.upload.send(&session.api).await?;
    }
    // A failed node may have committed the request before the next node reported missing content.
    let key = Key::new();
    let mut tries = 1;
    loop {
        match session.api.call_with_key(&key, Method::POST, "/v1/transaction", Some(request)).await {
            Err(diagnostic) if diagnostic.code == Code::ContentMissing && tries < TRIES => {
                for prepared in &mut *ready {
                    prepared.upload.resend_missing(&session.api).await?;
                }
                tries += 1;
            }
            done => return done,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_has_a_set_a_directory_and_an_expected_version() {
        let read = |text: &str| part(text).ok().map(|part| (part.set, part.from, part.if_version));
        assert_eq!(read("db=./etc/db"), Some(("db".into(), "./etc/db".into(), None)));
        assert_eq!(read("db@0=a=b@2"), Some(("db".into(), "a=b@2".into(), Some(0))));
        for bad in ["db", "=a", "db=", "db@=a", "db@x=a", "db@-1=a"] {
            assert_eq!(read(bad), None, "{bad}");
        }
    }
}
