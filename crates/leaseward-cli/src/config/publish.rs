//! `leaseward config publish`.

use std::path::Path;

use leaseward_http::model::{AdoptFiles, ConfigVersion, MemberFiles, MemberSyncList, Reason};
use leaseward_state::Code;
use leaseward_sync::patterns::Patterns;
use reqwest::Method;

use super::files::report_published;
use super::multi_publish::{self, Part};
use super::output::version_columns;
use super::prepare::{Options, Prepared, changes_of, confirm_empty, prepare_directory, replaced_version};
use super::query::{listing, policy};
use super::{archive, checks, diff, origin, permissions, wait};
use crate::api::route::Route;
use crate::args::PublishArguments;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, note};
use crate::session::{Session, current_user};
use crate::unfinished::TempPath;

pub(super) async fn publish(session: &Session, arguments: PublishArguments) -> Result<(), Diagnostic> {
    let PublishArguments {
        set,
        from,
        tar,
        from_member,
        also,
        exclude,
        dereference,
        if_changed,
        keep_modes,
        key,
        message,
        if_version,
    } = arguments;
    let options = Options { key, exclude, dereference, if_changed, keep_modes, is_unpacked: tar.is_some() };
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
            let ignore = Patterns::new(&policy.ignore).unwrap_or_default();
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

    if options.keep_modes {
        route = route.with("keep_modes", true);
    }
    if session.api.is_dry_run()
        && matches!(session.output, Output::Table | Output::Wide)
        && let Err(error) = diff::with_member(session, set, &request.machine, None, &options.exclude).await
    {
        note!("warning: cannot show the member's changes: {}", error.message());
    }

    // The voter narrows the modes, and the member then loses them. Only an operator may list them first.
    let files = Route::set(set)?.then("members").then(&request.machine).then("files");
    let on_disk: Option<MemberFiles> = session.api.get(files).await.ok();

    let mut adopted = session.api.call(Method::POST, &route, Some(&request)).await;
    if adopted.as_ref().is_err_and(|error| error.reason == Some(Reason::EmptyTree)) {
        confirm_empty(session, set).await?;
        request.may_be_empty = true;
        adopted = session.api.call(Method::POST, &route, Some(&request)).await;
    }

    let version: ConfigVersion = match adopted {
        Err(error) if error.code == Code::VersionConflict => {
            let members: Option<MemberSyncList> = session.api.list(Route::set(set)?.then("members")).await.ok();
            let member = members.and_then(|list| list.items.into_iter().find(|it| it.machine == request.machine));
            let parent = request.parent.or(member.map(|member| member.applied));
            return Err(origin::explain_conflict(session, set, parent, error).await);
        }
        adopted => adopted?,
    };
    if before.is_some_and(|before| before.version == version.version) {
        return unchanged(session, set, &version).await;
    }

    if let Err(error) = warn_about_adopted(session, set, &request.machine, version.version, on_disk).await {
        tracing::debug!(?error, "cannot examine the adopted version");
    }
    report_published(session, set, &version).await
}

/// Gives the warnings that a local source gets.
async fn warn_about_adopted(
    session: &Session,
    set: &str,
    machine: &str,
    version: u64,
    on_disk: Option<MemberFiles>,
) -> Result<(), Diagnostic> {
    let entries = listing(session, set, version).await?.entries;
    let unpublished = on_disk.map(|on_disk| diff::differences(&on_disk.entries, &entries)).unwrap_or_default();
    let without = |bit: u32| -> Vec<&str> {
        let has = |entry: &Option<_>| entry.as_ref().and_then(permissions::mode_of).map(|mode| mode & bit != 0);
        let narrowed = unpublished.iter().filter(|it| (has(&it.old), has(&it.new)) == (Some(true), Some(false)));
        narrowed.map(|it| it.path.as_str()).collect()
    };
    permissions::warn_about_narrowed(set, &without(0o002), "--keep-modes");
    if let private @ [_, ..] = &without(0o004)[..] {
        note!(
            "{set}: the set's directory on {machine} is private, so these files are too: {}; for a program under \
             another user, run `leaseward config put {set} PATH --mode 644`",
            checks::format_paths(private)
        );
    }

    // A member sends no ignored files.
    checks::warn_about_paths(set, entries.iter().map(|entry| entry.path.as_str()), &Patterns::default());
    let changes = changes_of(session, set, version).await.unwrap_or_else(|| diff::differences(&[], &entries));
    let links: Vec<_> = entries.iter().map(|entry| (entry.path.as_str(), entry.target.as_deref())).collect();
    checks::warn_about_links(set, (&links, &changes), None, &policy(session, set).await?);
    permissions::warn_about_access(set, &changes);
    Ok(())
}

async fn publish_dir(
    session: &Session,
    set: &str,
    from: &Path,
    options: &Options,
    message: String,
    if_version: Option<u64>,
) -> Result<(), Diagnostic> {
    let mut prepared = match prepare_directory(session, set, from, if_version, options).await? {
        Prepared::New(prepared) => prepared,
        Prepared::Unchanged(version) => return unchanged(session, set, &version).await,
    };
    prepared.upload.send(&session.api).await?;
    let version = match prepared.upload.commit(&session.api, prepared.parent, current_user(), message).await {
        Ok(version) => version,
        Err(error) => return Err(origin::explain_conflict(session, set, prepared.parent, error).await),
    };
    if !session.api.is_dry_run() {
        prepared.committed(session, version.version).await;
    }
    report_published(session, set, &version).await
}
