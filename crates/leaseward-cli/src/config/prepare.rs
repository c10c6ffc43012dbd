//! Turns a directory or archive into a version to publish, and warns about likely mistakes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_http::model::{ConfigDiff, ConfigSet, ConfigVersion, FileDiff, FileKind, SetPolicy, entries};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::Code;
use leaseward_state::config::spec::{DrainRule, SetSpec};
use leaseward_state::config::{Manifest, ManifestNode};
use leaseward_state::text::counted;
use leaseward_sync::format::manifest;
use leaseward_sync::patterns::{Excludes, Patterns};
use leaseward_sync::publication::check_overlays;
use leaseward_sync::publication::encrypt::{TreeEncryptor, refuse_sealed};
use leaseward_sync::{
    Origin, ScanRules, SourceTop, narrow_scanned, paths_behind_private_directories, paths_with_acl, resolve_source,
    skip_ignored_special_files,
};

use super::contents::read_key;
use super::diff::differences;
use super::local_files::refused;
use super::query::{config_set, listing, policy};
use super::secrets::check_policy_key;
use super::upload::{PreparedPublish, Tree};
use super::{checks, origin, permissions, plan, render};
use crate::api::not_found_as_none;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{note, progress};
use crate::session::Session;
use crate::unfinished::TempPath;

/// How long `--if-changed` does not offer content again that was rolled back. The cause may end by itself.
const ROLLED_BACK_RETRY_AFTER: Duration = Duration::from_hours(1);

/// The options that apply to every set of one `publish`.
pub(super) struct Options {
    pub(super) key: Option<PathBuf>,
    pub(super) exclude: Vec<String>,
    pub(super) dereference: bool,
    pub(super) if_changed: bool,
    pub(super) keep_modes: bool,
    /// The directory is an unpacked archive, whose owners were reported when it was read.
    pub(super) is_unpacked: bool,
}

/// What is left to do for a directory.
pub(super) enum Prepared {
    /// Upload and commit it.
    New(Box<NewVersion>),
    /// Nothing: `--if-changed` found this identical version.
    Unchanged(ConfigVersion),
}

/// A directory that is ready to become a version.
pub(super) struct NewVersion {
    pub(super) upload: PreparedPublish,
    /// The only version that it may replace.
    pub(super) parent: Option<u64>,
    pub(super) set: String,
    from: PathBuf,
    policy: SetPolicy,
    origin: Option<Origin>,
    /// Whether a preview has given the warnings that depend on the replaced version.
    was_previewed: bool,
    /// The encrypted copy, which must outlive the upload.
    sealed: Option<TempPath>,
}

impl NewVersion {
    /// Records that the directory was committed as `version`, and warns about what that changed.
    pub(super) async fn committed(self, session: &Session, version: u64) {
        if self.sealed.is_none() {
            self.upload.save_scan_cache().await;
        }
        if let Some(origin) = self.origin.clone() {
            origin::record(&self.from, &Origin { version, ..origin });
        }
        // A script decides nothing by a warning, and the differences are far smaller than the replaced version's listing.
        if !self.was_previewed {
            let changes = match changes_of(session, &self.set, version).await {
                Some(changes) => changes,
                None if links(self.upload.tree()).all(|(_, to)| to.is_none()) => {
                    return;
                }
                None => differences(&[], &entries(self.upload.tree())),
            };
            self.warn_about(&changes);
        }
    }

    fn warn_about(&self, changes: &[FileDiff]) {
        let entries: Vec<_> = links(self.upload.tree()).collect();
        checks::warn_about_links(&self.set, (&entries, changes), Some(&self.from), &self.policy);
        if self.sealed.is_none() {
            permissions::warn_about_access(&self.set, changes);
        }
    }

    /// Shows the changes, and asks for confirmation. The version then replaces only the one that was shown.
    async fn confirm(&mut self, session: &Session) -> Result<(), Diagnostic> {
        let (set, tree) = (self.set.as_str(), self.upload.tree());
        let ignore = Patterns::new(&self.policy.ignore).unwrap_or_default();
        let mut preview = None;
        if session.api.is_dry_run() || plan::is_asked(session) {
            let shown = config_set(session, set).await?.map_or(0, |set| set.version);
            let now = if shown == 0 { Vec::new() } else { listing(session, set, shown).await?.entries };
            self.parent = self.parent.or(plan::is_asked(session).then_some(shown));
            let (_, changes) = preview.insert((shown, differences(&now, &entries(tree))));
            self.warn_about(changes);
            self.was_previewed = true;
        }

        if files(tree).next().is_none() {
            return confirm_empty(session, set).await;
        }
        if files(tree).all(|path| ignore.ignores(path)) {
            confirm_only_ignored(session, set, &ignore).await?;
        }
        match preview {
            Some((shown, changes)) => plan::confirm(session, (set, shown), &changes, &self.policy).await,
            None => Ok(()),
        }
    }
}

/// Returns the paths that `version` has changed, or `None` if no earlier version can be compared.
pub(super) async fn changes_of(session: &Session, set: &str, version: u64) -> Option<Vec<FileDiff>> {
    let before = version.checked_sub(1).filter(|before| *before > 0)?;
    let route = Route::set(set).ok()?.then("diff").with("from", before).with("to", version);
    session.api.get::<ConfigDiff>(route).await.ok().map(|diff| diff.files)
}

fn links(tree: &Manifest) -> impl Iterator<Item = (&str, Option<&str>)> {
    tree.entries.iter().map(|entry| match &entry.node {
        ManifestNode::Symlink { target } => (entry.path.as_str(), Some(target.as_str())),
        _ => (entry.path.as_str(), None),
    })
}

/// Reads and checks a directory, and asks which of its content the cluster lacks.
pub(super) async fn prepare_directory(
    session: &Session,
    set: &str,
    from: &Path,
    if_version: Option<u64>,
    options: &Options,
) -> Result<Prepared, Diagnostic> {
    origin::refuse_replaced_tree(from)?;
    let from: &Path = &resolve_source(from).map_err(refused)?;
    let origin = origin::of(session, set, from).await;
    let policy_request = policy(session, set);
    let excludes = Excludes::of_directory(from, &options.exclude, options.dereference).map_err(refused)?;
    let key = read_key(options.key.clone())?;

    let (mut tree, sealed, policy) = match &key {
        None => {
            // Most sets use the default rules, so the scan starts before the policy arrives.
            let (policy, tree) = tokio::join!(policy_request, Tree::scan(from, ScanRules::default(), excludes.clone()));
            let policy = policy?;
            check_policy_key(set, &policy, None)?;
            let rules = ScanRules::new(policy.xattrs, policy.links());
            let excludes = skip_ignored_special_files(excludes, &policy.ignore);
            let is_outdated = rules != ScanRules::default() || tree.is_err() && !policy.ignore.is_empty();
            let tree = if is_outdated { Tree::scan(from, rules, excludes).await? } else { tree? };
            (tree, None, policy)
        }
        Some(key) => {
            let temp = TempPath::temporary()?;
            let policy = policy_request.await?;
            check_policy_key(set, &policy, Some(key))?;
            let to = temp.path().join("tree");
            let excludes = skip_ignored_special_files(excludes, &policy.ignore);
            TreeEncryptor::new(key, policy.xattrs, policy.overlays).excluding(excludes).tree(from, &to)?;
            (
                Tree::scan(&to, ScanRules::new(policy.xattrs, policy.links()), Excludes::default()).await?,
                Some(temp),
                policy,
            )
        }
    };

    checks::warn_about_acls(set, &paths_with_acl(&tree.scanned));
    if let guarded @ [_, ..] = paths_behind_private_directories(&tree.scanned) {
        note!(
            "{set}: links lead into private directories, so these paths are private too: {}; for a program under \
             another user, name the user in the policy's `owner`",
            checks::format_paths(guarded)
        );
    }
    if sealed.is_none() && !options.keep_modes {
        permissions::warn_about_narrowed(set, &narrow_scanned(&mut tree.scanned), "--keep-modes");
    }
    check_overlays(set, policy.overlays, tree.scanned.manifest())?;
    let mut top = SourceTop::of(from, origin.is_some());
    if options.is_unpacked {
        top.name = "the archive's top directory".into();
    }
    if sealed.is_none()
        && top.keeps_private(tree.scanned.manifest())
        && let Some(message) = top.narrow_scanned(&mut tree.scanned, &replaced_tree(session, set).await?)?
    {
        note!("{set}: {message}");
    }
    let upload = PreparedPublish::new(&session.api, set, tree).await?;
    let manifest = upload.manifest().to_string();
    checks::warn_about_selectors(session, set, &policy).await;

    // A wrong `--if-version` goes on to the commit, which refuses it.
    if options.if_changed
        && let Some(stored) = config_set(session, set).await?
        && let Some(newest) = stored.newest.clone().filter(|_| if_version.is_none_or(|asked| asked == stored.version))
    {
        if newest.manifest == manifest {
            if sealed.is_none() && !session.api.is_dry_run() {
                upload.save_scan_cache().await;
            }
            return Ok(Prepared::Unchanged(newest));
        }
        refuse_rolled_back(session, &stored, &newest, &manifest).await?;
    }
    let parent = match (if_version, &origin) {
        (None, Some(origin)) => Some(origin::parent(session, from, origin, &manifest).await?),
        _ => if_version,
    };

    if policy.templates {
        upload.check_templates(key).await?;
    } else {
        checks::warn_about_raw_templates(session, set, files(upload.tree())).await;
    }
    if sealed.is_none() {
        refuse_sealed(set, from, upload.tree())?;
    }

    progress!("{set}: {}", upload.summary());
    if !options.is_unpacked {
        upload.warn_about_owners(sealed.as_ref().map(|_| from), policy.owner.as_deref());
    }
    checks::warn_about_paths(set, files(upload.tree()), &Patterns::new(&policy.ignore).unwrap_or_default());

    let (set, from) = (set.to_owned(), from.to_owned());
    let mut version = NewVersion { upload, parent, set, from, policy, origin, was_previewed: false, sealed };
    version.confirm(session).await?;
    Ok(Prepared::New(Box::new(version)))
}

/// Refuses the content that `newest` has just rolled back. Otherwise each run of a job would add two versions, and try
/// the same files on a canary. A change of the policy or a `config sync` allows another attempt.
async fn refuse_rolled_back(
    session: &Session,
    set: &ConfigSet,
    newest: &ConfigVersion,
    manifest: &str,
) -> Result<(), Diagnostic> {
    let Some(bad) = set.taken_back.iter().find(|bad| bad.version == newest.parent) else { return Ok(()) };
    // The rollback of a set that drains has steps, which also modify the set.
    let is_modified = set.modified != newest.revision && SetSpec::from(&set.policy).drain == DrainRule::Never;
    let age = Duration::from_millis(wall_millis().saturating_sub(newest.at.unix_millis().max(0) as u64));
    if is_modified || age > ROLLED_BACK_RETRY_AFTER {
        return Ok(());
    }
    let tried = not_found_as_none(listing(session, &set.name, bad.version).await)?;
    if tried.is_none_or(|tried| tried.version.manifest != manifest) {
        return Ok(());
    }
    let message = format!("these files were rolled back as {} v{}; nothing was published", set.name, bad.version);
    Err(Diagnostic::new(Code::RolledBack, message)
        .cause(bad.why.clone())
        .hint("correct the files, or omit --if-changed to try them again now; with it, they are tried once an hour"))
}

/// Returns the paths of all but directories.
pub(super) fn files(tree: &Manifest) -> impl Iterator<Item = &str> {
    let files = tree.entries.iter().filter(|entry| !matches!(entry.node, ManifestNode::Directory { .. }));
    files.map(|entry| entry.path.as_str())
}

/// Returns the version that the next one replaces.
pub(super) async fn replaced_version(session: &Session, set: &str) -> Result<Option<ConfigVersion>, Diagnostic> {
    Ok(config_set(session, set).await?.and_then(|set| set.newest))
}

/// Returns the files of the version that the next one replaces.
async fn replaced_tree(session: &Session, set: &str) -> Result<Manifest, Diagnostic> {
    let Some(newest) = replaced_version(session, set).await? else { return Ok(Manifest::default()) };
    manifest::decode(&render::blob(session, &newest.manifest).await?).map_err(refused)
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
