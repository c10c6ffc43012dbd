//! Turns a directory or archive into a version to publish, and warns about likely mistakes.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use leaseward_http::internal::ConfigSet;
use leaseward_http::model::{ConfigVersion, FileKind};
use leaseward_state::Code;
use leaseward_state::config::{Manifest, ManifestNode};
use leaseward_state::text::counted;
use leaseward_sync::ScanRules;
use leaseward_sync::internal::{paths_with_acl, resolve_source, skip_ignored_special_files};
use leaseward_sync::patterns::{Excludes, Patterns};
use leaseward_sync::publication::encrypt::{TreeEncryptor, refuse_sealed};

use super::contents::read_key;
use super::local_files::refused;
use super::query::{listing, policy};
use super::secrets::check_policy_key;
use super::upload::{PreparedPublish, Tree};
use super::{checks, plan};
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{note, progress};
use crate::session::Session;
use crate::unfinished::TempPath;

/// The options that apply to every set of one `publish`.
pub(super) struct Options {
    pub(super) key: Option<PathBuf>,
    pub(super) exclude: Vec<String>,
    pub(super) if_changed: bool,
    /// The directory is an unpacked archive, whose owners were reported when it was read.
    pub(super) is_unpacked: bool,
}

/// What is left to do for a directory.
pub(super) enum Prepared {
    /// Upload and commit it. The temporary directory holds its encrypted copy.
    New(PreparedPublish, Option<TempPath>),
    /// Nothing: `--if-changed` found this identical version.
    Unchanged(ConfigVersion),
}

/// Reads and checks a directory, and asks which of its content the cluster lacks.
pub(super) async fn prepare_directory(
    session: &Session,
    set: &str,
    from: &Path,
    if_version: Option<u64>,
    options: &Options,
) -> Result<Prepared, Diagnostic> {
    let from: &Path = &resolve_source(from).map_err(refused)?;
    let policy_request = policy(session, set);
    let excludes = Excludes::of_directory(from, &options.exclude).map_err(refused)?;
    let key = read_key(options.key.clone())?;

    let (tree, sealed, policy) = match &key {
        None => {
            // Most sets use the default rules, so the scan starts before the policy arrives.
            let (policy, tree) = tokio::join!(policy_request, Tree::scan(from, ScanRules::default(), excludes.clone()));
            let policy = policy?;
            check_policy_key(set, &policy, None)?;
            let rules = ScanRules::new(policy.xattrs, &policy.stored_ignore());
            let excludes = skip_ignored_special_files(excludes, &policy.stored_ignore());
            let is_outdated = rules != ScanRules::default() || tree.is_err() && !policy.ignore.is_empty();
            let tree = if is_outdated { Tree::scan(from, rules, excludes).await? } else { tree? };
            (tree, None, policy)
        }
        Some(key) => {
            let temp = TempPath::temporary()?;
            let policy = policy_request.await?;
            check_policy_key(set, &policy, Some(key))?;
            let to = temp.path().join("tree");
            let excludes = skip_ignored_special_files(excludes, &policy.stored_ignore());
            TreeEncryptor::new(key, policy.xattrs, policy.overlays).excluding(excludes).directory(from, &to, "")?;
            (
                Tree::scan(&to, ScanRules::new(policy.xattrs, &policy.stored_ignore()), Excludes::default()).await?,
                Some(temp),
                policy,
            )
        }
    };

    checks::warn_about_acls(set, &paths_with_acl(&tree.scanned));
    let prepared = PreparedPublish::new(&session.api, set, tree).await?;
    checks::warn_about_selectors(session, set, &policy).await;

    // A wrong `--if-version` goes on to the commit, which refuses it.
    if options.if_changed
        && let Some(newest) = replaced_version(session, set).await?
        && newest.manifest == prepared.manifest().to_string()
        && if_version.is_none_or(|version| version == newest.version)
    {
        if sealed.is_none() && !session.api.is_dry_run() {
            prepared.save_scan_cache().await;
        }
        return Ok(Prepared::Unchanged(newest));
    }

    if policy.templates {
        prepared.check_templates(key).await?;
    }
    if sealed.is_none() {
        refuse_sealed(set, from, prepared.tree())?;
        warn_if_exposed(session, set, from, prepared.tree()).await?;
    }

    progress!("{set}: {}", prepared.summary());
    if !options.is_unpacked {
        prepared.warn_about_owners(sealed.as_ref().map(|_| from), policy.owner.as_deref());
    }
    let ignore = Patterns::new(&policy.stored_ignore()).unwrap_or_default();
    checks::warn_about_paths(set, files(prepared.tree()), &ignore);
    let entries = prepared.tree().entries.iter().map(|entry| match &entry.node {
        ManifestNode::Symlink { target } => (entry.path.as_str(), Some(target.as_str())),
        _ => (entry.path.as_str(), None),
    });
    checks::warn_about_links(set, &entries.collect::<Vec<_>>(), Some(from), &policy);

    if files(prepared.tree()).next().is_none() {
        confirm_empty(session, set).await?;
    } else {
        if files(prepared.tree()).all(|path| ignore.ignores(path)) {
            confirm_only_ignored(session, set, &ignore).await?;
        }
        plan::confirm(session, set, prepared.tree(), &policy).await?;
    }
    Ok(Prepared::New(prepared, sealed))
}

/// Returns the paths of all but directories.
pub(super) fn files(tree: &Manifest) -> impl Iterator<Item = &str> {
    let files = tree.entries.iter().filter(|entry| !matches!(entry.node, ManifestNode::Directory { .. }));
    files.map(|entry| entry.path.as_str())
}

/// Warns, for a first version, if only the source directory's mode keeps its files private. A version does not store
/// that mode, so members will expose the files.
async fn warn_if_exposed(session: &Session, set: &str, from: &Path, tree: &Manifest) -> Result<(), Diagnostic> {
    let Some(mode) = from.metadata().ok().map(|found| found.mode() & 0o777).filter(|mode| mode & 0o001 == 0) else {
        return Ok(());
    };
    let is_open = |node: &ManifestNode| matches!(node, ManifestNode::File { mode, .. } if mode & 0o004 != 0);
    if let Some(entry) = tree.entries.iter().find(|entry| is_open(&entry.node))
        && replaced_version(session, set).await?.is_none()
    {
        let (from, path) = (from.display(), &entry.path);
        note!(
            "{set}: {from} has mode {mode:o} but gets 755 on members: files such as {path} may be world-readable there"
        );
    }
    Ok(())
}

/// Returns the version that the next one replaces.
pub(super) async fn replaced_version(session: &Session, set: &str) -> Result<Option<ConfigVersion>, Diagnostic> {
    match session.api.get::<ConfigSet>(Route::set(set)?).await {
        Err(error) if error.code == Code::NotFound => Ok(None),
        found => Ok(found?.newest),
    }
}

/// As [`confirm_empty`], for a directory that holds only ignored files, such as those that a program wrote.
async fn confirm_only_ignored(session: &Session, set: &str, ignore: &Patterns) -> Result<(), Diagnostic> {
    let Some(ConfigVersion { version, .. }) = replaced_version(session, set).await? else { return Ok(()) };
    let entries = listing(session, set, version).await?.entries;
    match entries.iter().filter(|entry| entry.kind != FileKind::Directory && !ignore.ignores(&entry.path)).count() {
        0 => Ok(()),
        lost => session.confirm(&format!(
            "Every file to publish matches `ignore`: every member of {set} will lose the {} of v{version}.",
            counted(lost, "other file")
        )),
    }
}

/// Asks before an empty tree replaces existing files, because an unmounted directory also looks empty.
pub(super) async fn confirm_empty(session: &Session, set: &str) -> Result<(), Diagnostic> {
    match replaced_version(session, set).await?.filter(|newest| newest.files > 0) {
        Some(newest) => session.confirm(&format!(
            "The new version has no files: every member of {set} will lose the {} of v{}.",
            counted(newest.files, "file"),
            newest.version
        )),
        None => Ok(()),
    }
}
