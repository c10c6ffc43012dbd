//! `leaseward config publish`.

use std::path::Path;

use leaseward_http::internal::Reason;
use leaseward_http::model::{AdoptFiles, ConfigVersion};
use leaseward_state::Code;
use leaseward_sync::patterns::Patterns;
use reqwest::Method;

use super::files::report_published;
use super::multi_publish::{self, Part};
use super::output::version_columns;
use super::prepare::{Options, Prepared, confirm_empty, prepare_directory, replaced_version};
use super::query::{listing, policy};
use super::{archive, checks, wait};
use crate::api::route::Route;
use crate::args::PublishArguments;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, note};
use crate::session::{Session, current_user};
use crate::unfinished::TempPath;

pub(super) async fn publish(session: &Session, arguments: PublishArguments) -> Result<(), Diagnostic> {
    let PublishArguments { set, from, tar, from_member, also, exclude, if_changed, key, message, if_version } =
        arguments;
    let options = Options { key, exclude, if_changed, is_unpacked: tar.is_some() };
    match (from, tar, from_member) {
        (Some(from), _, _) if !also.is_empty() => {
            multi_publish::publish(session, Part { set, from, if_version }, &also, &options, message).await
        }
        (Some(from), _, _) => publish_dir(session, &set, &from, &options, message, if_version).await,
        (None, Some(tar), _) => {
            let temp = TempPath::temporary()?;
            let unpacked = temp.path().join("tree");
            let tar = archive::spooled(tar, temp.path())?;
            let policy = policy(session, &set).await?;
            let ignore = Patterns::new(&policy.stored_ignore()).unwrap_or_default();
            archive::unpack(&tar, &unpacked, policy.xattrs, &ignore)?;
            checks::warn_about_acls(&set, &archive::narrow_modes(&tar, &unpacked)?);
            publish_dir(session, &set, &unpacked, &options, message, if_version).await
        }
        (None, None, Some(machine)) => {
            let request =
                AdoptFiles { machine, parent: if_version, author: current_user(), message, may_be_empty: false };
            adopt(session, &set, request, &options).await
        }
        (None, None, None) => Err(Diagnostic::new(Code::BadValue, "specify --from, --tar or --from-member")),
    }
}

/// Reports the existing version, and waits for it too: a repeated run must not hide that members rejected it.
async fn unchanged(session: &Session, set: &str, version: &ConfigVersion) -> Result<(), Diagnostic> {
    note!("✓ {set} v{} is unchanged; nothing was published", version.version);
    printer::object(&session.output, version, &version_columns())?;
    if session.api.is_dry_run() { Ok(()) } else { wait::wait_until_live(session, set, version.version).await }
}

async fn adopt(session: &Session, set: &str, mut request: AdoptFiles, options: &Options) -> Result<(), Diagnostic> {
    // Older nodes refuse these parameters, so they are sent only when needed.
    let mut route = Route::set(set)?.then("adopt");
    let mut before = None;
    if !options.exclude.is_empty() {
        route = route.with("exclude", options.exclude.join("\n"));
    }
    if options.if_changed {
        route = route.with("if_changed", true);
        before = replaced_version(session, set).await?;
    }

    let mut adopted = session.api.call(Method::POST, &route, Some(&request)).await;
    if adopted.as_ref().is_err_and(|error| error.reason == Some(Reason::EmptyTree)) {
        confirm_empty(session, set).await?;
        request.may_be_empty = true;
        adopted = session.api.call(Method::POST, &route, Some(&request)).await;
    }

    let hint = format!("leaseward config publish {set} --from-member {} --if-version N", request.machine);
    let version: ConfigVersion = adopted.map_err(|error| match error.code == Code::VersionConflict {
        true => error.hint(format!("{hint}      replace vN with the member's files")),
        false => error,
    })?;
    if before.is_some_and(|before| before.version == version.version) {
        return unchanged(session, set, &version).await;
    }

    if let Ok(listing) = listing(session, set, version.version).await {
        // A member sends no ignored files.
        checks::warn_about_paths(set, listing.entries.iter().map(|entry| entry.path.as_str()), &Patterns::default());
        if let Ok(policy) = policy(session, set).await {
            let entries: Vec<_> =
                listing.entries.iter().map(|entry| (entry.path.as_str(), entry.target.as_deref())).collect();
            checks::warn_about_links(set, &entries, None, &policy);
        }
    }
    report_published(session, set, &version).await
}

async fn publish_dir(
    session: &Session,
    set: &str,
    from: &Path,
    options: &Options,
    message: String,
    if_version: Option<u64>,
) -> Result<(), Diagnostic> {
    let (mut prepared, sealed) = match prepare_directory(session, set, from, if_version, options).await? {
        Prepared::New(prepared, sealed) => (prepared, sealed),
        Prepared::Unchanged(version) => return unchanged(session, set, &version).await,
    };
    prepared.send(&session.api).await?;
    let version = prepared.commit(&session.api, if_version, current_user(), message).await?;
    if sealed.is_none() && !session.api.is_dry_run() {
        prepared.save_scan_cache().await;
    }
    drop((prepared, sealed));
    report_published(session, set, &version).await
}
