//! Publishes a member's files, drifted or not, as the next version of a config set: on an operator's request, or
//! automatically if the set's drift policy is `adopt`.
//!
//! Invariants:
//! - Content from the member is verified against its digest.
//! - Sets with overlays, templates or secrets are never adopted: their sources cannot be derived from a member's files.
//! - A file that the mode of the member's directory keeps private does not become readable.
//! - A version published in the meantime is never overwritten.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use leaseward_raft::Replica;
use leaseward_raft::net::wire::{AgentQueryKind, AgentQueryResult};
use leaseward_state::command::PublishSet;
use leaseward_state::config::exposure::repository_of;
use leaseward_state::config::spec::{DriftRule, Layout};
use leaseward_state::config::{Digest, Manifest, ManifestEntry, ManifestNode, SyncState};
use leaseward_state::propose::Propose;
use leaseward_state::state::ConfigSet;
use leaseward_state::{Code, Command, MachineName, Revision, SetName, State, Term};
use leaseward_sync::format::{frame, manifest};
use leaseward_sync::member::backoff::RetryPace;
use leaseward_sync::patterns::Patterns;
use leaseward_sync::{SourceKind, SourceTop, digest_of, is_work_file, narrow_modes};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use crate::content::QuorumContent;
use crate::error::{Error, Result};

/// Maximum chunks in one agent query.
const CHUNKS_PER_QUERY: usize = 1_000;

/// The pause before a failed adoption is retried.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The longest pause between adoptions of a set that drifts again after each one. Every adoption pushes a version out
/// of the set's history.
const PAUSE_MAX: Duration = Duration::from_hours(1);

/// Retry times of deferred adoptions, by set, machine and base version.
type DeferredAdoptions = BTreeMap<(SetName, MachineName, u64), Instant>;

impl QuorumContent {
    /// Copies a member's files of a config set into this voter's store, and returns the manifest's digest. Does not
    /// publish a version.
    ///
    /// # Errors
    /// [`Error::Failed`] with:
    /// - `LW0404` if the set, machine or directory does not exist.
    /// - `LW0101` if the set uses overlays, templates or a key, or if a readable file was changed in a private directory.
    /// - `LW0346` if the agent does not supply the files.
    /// - The agent's or the store's own code otherwise.
    pub async fn adopt(&self, set: &SetName, machine: &MachineName) -> Result<Digest> {
        let failed = |code: &str, why: String| Error::Failed { code: code.into(), why };
        let missing = |object: String| failed(Code::NotFound.as_str(), format!("{object} does not exist"));

        let state = Arc::clone(&self.replica().published().borrow().state);
        let config_set = state.set(set).ok_or_else(|| missing(format!("config/{set}")))?;
        let member = state.machine(machine).ok_or_else(|| missing(format!("machine/{machine}")))?;
        if is_rendered(config_set) {
            let why = format!(
                "cannot adopt config/{set}: members render its files (overlays, templates or a key); publish \
                 its sources instead"
            );
            return Err(failed(Code::Invalid.as_str(), why));
        }

        let unreachable = |why: &str| {
            failed(Code::AgentUnreachable.as_str(), format!("cannot adopt config/{set} from {machine}: {why}"))
        };
        if member.session.is_none() {
            return Err(unreachable("its agent is not connected"));
        }

        // The newest version supplies the paths to scan in the `files` layout, and the ignored paths to preserve.
        let newest = match config_set.newest() {
            Some(newest) if config_set.spec.layout == Layout::Files || !config_set.spec.ignore.is_empty() => {
                self.manifest(newest.manifest).await?
            }
            _ => Arc::default(),
        };
        let paths = newest.entries.iter().map(|entry| entry.path.clone());
        let only = (config_set.spec.layout == Layout::Files).then(|| paths.collect());

        let query = async |kind| match self.replica().query_agent(machine.clone(), kind).await {
            Some(AgentQueryResult::Failed { code, why }) => Err(failed(&code, format!("{machine}: {why}"))),
            Some(result) => Ok(result),
            None => Err(unreachable("timed out waiting for its agent")),
        };
        let request = AgentQueryKind::Tree {
            set: set.clone(),
            ignore: config_set.spec.stored_ignore(),
            only,
            xattrs: config_set.spec.xattrs,
        };
        let AgentQueryResult::Tree(encoded) = query(request).await? else {
            return Err(missing(format!("config/{set} on {machine}")));
        };

        let sync_error = |error: leaseward_sync::Error| failed(error.code(), error.to_string());
        let mut tree = manifest::decode(encoded.as_slice()).map_err(sync_error)?;

        let private_mode = member_private_mode(self.replica(), machine, set).await;
        if let Some(mode) = private_mode.ok_or_else(|| unreachable("timed out waiting for its agent"))? {
            let published = match config_set.newest() {
                Some(newest) => self.manifest(newest.manifest).await?,
                None => Arc::default(),
            };
            let top = SourceTop { name: format!("the set's directory on {machine}"), mode, kind: SourceKind::Member };
            top.narrow(&mut tree, &published).map_err(|rejection| failed(rejection.code, rejection.what))?;
        }

        // A response is bounded in size, so it may hold only some of the requested chunks.
        let mut to_fetch = self.lacking(&tree.chunk_names().into_iter().collect::<Vec<_>>()).await;
        while !to_fetch.is_empty() {
            let digests: Vec<Digest> = to_fetch.iter().take(CHUNKS_PER_QUERY).copied().collect();
            let AgentQueryResult::Pieces(chunks) = query(AgentQueryKind::Pieces { set: set.clone(), digests }).await?
            else {
                return Err(unreachable("its agent no longer has the files that it listed"));
            };
            let received: BTreeSet<Digest> = chunks.iter().map(|(digest, _)| *digest).collect();
            let before = to_fetch.len();
            self.keep(chunks).await?;
            to_fetch.retain(|digest| !received.contains(digest));
            if to_fetch.len() == before {
                return Err(unreachable("its agent did not send the requested chunks"));
            }
        }

        let encoded = manifest::encode(&with_ignored(
            tree,
            &newest,
            &Patterns::new(&config_set.spec.ignore).map_err(sync_error)?,
        ));
        let manifest_digest = digest_of(&encoded);
        self.keep(vec![(manifest_digest, frame::pack(&encoded).map_err(sync_error)?)]).await?;
        Ok(manifest_digest)
    }
}

/// Asks a member for the mode of a set's directory, which it tells only if other users cannot enter that. The outer
/// `None` means that the agent did not respond.
pub async fn member_private_mode(replica: &Replica, machine: &MachineName, set: &SetName) -> Option<Option<u32>> {
    let mode = match replica.query_agent(machine.clone(), AgentQueryKind::PrivateMode(set.clone())).await? {
        AgentQueryResult::Lines(mut lines) => lines.pop(),
        _ => None,
    };
    Some(mode.and_then(|mode| u32::from_str_radix(&mode, 8).ok()))
}

/// Adds the previous version's ignored paths to a member's tree, where their directory still exists. The member does
/// not report those paths, but they are still part of the set.
fn with_ignored(mut tree: Manifest, before: &Manifest, ignore: &Patterns) -> Manifest {
    let mut nodes: BTreeMap<_, _> = tree.entries.drain(..).map(|entry| (entry.path, entry.node)).collect();
    for ManifestEntry { path, node } in before.entries.iter().filter(|entry| ignore.ignores(&entry.path)) {
        let is_directory = |above| matches!(nodes.get(above), Some(ManifestNode::Directory { .. }));
        if path.rsplit_once('/').is_none_or(|(above, _)| is_directory(above)) {
            nodes.insert(path.clone(), node.clone());
            if let (Some(xattrs), Some(attributes)) =
                (&mut tree.xattrs, before.xattrs.as_ref().and_then(|xattrs| xattrs.get(path)))
            {
                xattrs.insert(path.clone(), attributes.clone());
            }
        }
    }
    tree.entries = nodes.into_iter().map(|(path, node)| ManifestEntry { path, node }).collect();
    tree
}

fn is_rendered(set: &ConfigSet) -> bool {
    set.spec.overlays || set.spec.templates || set.spec.key.is_some()
}

/// Sets whose files were rendered on members, each with the revision at which that stopped, if it has.
type RenderedSets = BTreeMap<SetName, Option<Revision>>;

fn track_rendered(state: &State, rendered: &mut RenderedSets) {
    rendered.retain(|name, _| state.set(name).is_some());
    for (name, set) in state.sets() {
        if is_rendered(set) {
            rendered.insert(name.clone(), None);
        } else if let Some(until) = rendered.get_mut(name) {
            until.get_or_insert(set.modified);
        }
    }
}

/// Returns a set to adopt, a member that has drifted from its newest version, and that version. Skips deferred ones.
fn drifted(
    state: &State,
    deferred: &DeferredAdoptions,
    rendered: &RenderedSets,
) -> Option<(SetName, MachineName, u64)> {
    for (name, set) in state.sets() {
        if set.spec.drift != DriftRule::Adopt || is_rendered(set) || set.rollout.is_some() {
            continue;
        }
        for (machine, member) in state.members_of(name, set) {
            let Some(sync) = state.sync(name, machine) else { continue };
            // An earlier report describes files with the member's overlay applied or its templates rendered.
            let is_unrendered = rendered.get(name).is_none_or(|until| until.is_some_and(|until| sync.reported > until));
            // A report about the directory alone, such as of a process in an old version, names nothing to adopt.
            let is_drift = is_unrendered
                && matches!(&sync.state, SyncState::Drifted { paths, .. } if paths.len() != 1 || !paths[0].path.is_empty());
            let is_due = !deferred.contains_key(&(name.clone(), machine.clone(), set.head));
            if is_due
                && is_drift
                && sync.applied == set.head
                && member.session.is_some()
                && set.pin_of(machine).is_none()
            {
                return Some((name.clone(), machine.clone(), set.head));
            }
        }
    }
    None
}

/// Adopts drifted files of sets whose policy is `adopt`. Runs until the state is no longer published. Cancel safe.
pub(crate) async fn run(
    replica: Replica,
    content: QuorumContent,
    mut states: watch::Receiver<Arc<State>>,
    mut leadership: watch::Receiver<Option<Term>>,
) {
    // Each backoff belongs to the version adopted last. Any other version resets it.
    let (mut deferred, mut paces) = (DeferredAdoptions::new(), BTreeMap::<SetName, (u64, RetryPace)>::new());
    let mut rendered = RenderedSets::new();

    loop {
        let state = Arc::clone(&states.borrow_and_update());
        track_rendered(&state, &mut rendered);
        let leads = leadership.borrow_and_update().is_some();
        deferred.retain(|_, until| *until > Instant::now());
        let candidate = if leads { drifted(&state, &deferred, &rendered) } else { None };
        drop(state);

        if let Some((set, machine, head)) = candidate {
            let mut pace = paces
                .remove(&set)
                .filter(|(adopted, _)| *adopted == head)
                .map_or_else(RetryPace::default, |(_, pace)| pace);
            if let Some(left) = pace.undone(PAUSE_MAX) {
                paces.insert(set.clone(), (head, pace));
                warn!(%set, %machine, ?left, "files drift again after every version; delaying adoption");
                deferred.insert((set, machine, head), Instant::now() + left);
                continue;
            }

            match publish_drift(&replica, &content, &set, &machine, head).await {
                Ok(version) => {
                    info!(%set, %machine, version, "published drifted files as a new version");
                    pace.done();
                    paces.insert(set.clone(), (version, pace));
                    // Waits until this node has applied the version.
                    let newer = states.wait_for(|state| state.set(&set).is_none_or(|set| set.head != head));
                    tokio::time::timeout(RETRY_AFTER, newer).await.ok();
                    continue;
                }
                Err(error) => {
                    warn!(%set, %machine, %error, "failed to adopt drifted files");
                    paces.insert(set.clone(), (head, pace));
                    // A failed adoption must not block the others.
                    deferred.insert((set, machine, head), Instant::now() + RETRY_AFTER);
                    continue;
                }
            }
        }

        let retry_at = deferred.values().min().copied();
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            changed = leadership.changed() => if changed.is_err() { return },
            () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => {}
        }
    }
}

async fn publish_drift(
    replica: &Replica,
    content: &QuorumContent,
    set: &SetName,
    machine: &MachineName,
    head: u64,
) -> Result<u64> {
    let manifest_digest = content.adopt(set, machine).await?;
    let (base, ignore) = {
        let state = Arc::clone(&replica.published().borrow().state);
        let base = state.set(set).and_then(|set| set.newest()).map(|newest| (newest.number, newest.manifest));
        (base, state.set(set).and_then(|set| Patterns::new(&set.spec.ignore).ok()).unwrap_or_default())
    };

    if ignore.other_files(&*content.manifest(manifest_digest).await?).next().is_none() {
        // Probably an unmounted disk or a mistake. Adopting it would delete every member's files.
        let why = format!("the member has no files of config/{set}; if that is intended, publish manually");
        return Err(Error::Failed { code: Code::Invalid.into(), why });
    }

    // The member does not offer such drift, but its files may have changed since its report.
    let tree = content.manifest(manifest_digest).await?;
    let newest = match base {
        Some((_, newest)) => content.manifest(newest).await?,
        None => Arc::default(),
    };
    let work_file =
        tree.entries.iter().find(|entry| is_work_file(&entry.path, &newest)).map(|entry| entry.path.clone());
    let mut repositories = tree.entries.iter().filter_map(|entry| repository_of(&entry.path));
    let repository = repositories.find(|path| newest.entry(path).is_none()).map(str::to_owned);
    if let Some(path) = work_file.or(repository).or_else(|| narrow_modes(&mut Manifest::clone(&tree), &newest).pop()) {
        let why = format!("{path} is a temporary file or a repository, or every user may write to it");
        return Err(Error::Failed { code: Code::Invalid.into(), why });
    }

    let ready = content.ready(Some(base), manifest_digest).await?;
    let publish = PublishSet {
        set: set.clone(),
        parent: Some(head),
        manifest: manifest_digest,
        files: ready.files,
        bytes: ready.bytes,
        delta: ready.delta,
    };

    let message = format!("adopted drift from {machine}");
    let command = Command::Publish { sets: vec![publish], author: "leaseward".into(), message };
    let committed = replica.propose(command.into()).await?;
    match committed.reply {
        leaseward_state::Reply::Versions(versions) => Ok(versions.first().map_or(0, |(_, number)| *number)),
        leaseward_state::Reply::Refused(refusal) => Err(Error::Refused(refusal)),
        other => Err(Error::Unavailable(format!("unexpected response to a publish: {other:?}"))),
    }
}
