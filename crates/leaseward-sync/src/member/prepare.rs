//! Prepares a version: fetches it, renders it for this member, stages it and runs the check hook.
//!
//! Invariants:
//! - No version becomes live before its check passes.
//! - Rendered and decrypted output is not written to a blob store.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};

use leaseward_state::config::spec::SetSpec;
use leaseward_state::config::{Digest, InputReads, ManifestNode, SetStep};
use leaseward_state::name::SetName;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::fetch::{AttemptError, Fetch, blocking, fetch_now};
use super::inputs::Inputs;
use super::open_set::OpenSet;
use super::running::Running;
use super::servers::Servers;
use super::{Blob, Source, WantedVersion};
use crate::EncodedManifest;
use crate::error::{Error, Result};
use crate::format::frame;
use crate::format::secret::Keys;
use crate::format::tables::DigestMap;
use crate::install::tree::{ChunkBytes, Live};
use crate::limits::LATE_FETCH_TIMEOUT;
use crate::member::hooks::Run;
use crate::member::render;
use crate::member::template::{Facts, Filler, RenderSession};

/// A version that has been fetched and rendered for this member.
#[derive(Debug, Clone)]
pub(crate) struct PreparedVersion {
    /// The version number, and the digest of the manifest as rendered for this member.
    pub(crate) wanted: Live,
    pub(crate) manifest: Arc<EncodedManifest>,
    /// Rendered and decrypted chunks, which are in no store.
    pub(crate) generated: Arc<DigestMap<Arc<Vec<u8>>>>,
    local_blobs: LocalBlobs,
    /// Whether every chunk that the version needs is on this machine.
    pub(crate) is_all_local: bool,
    /// Whether some chunks may have been left with this machine's voter, unverified.
    pub(crate) uses_local_voter: bool,
}

/// Reads blobs from this machine's voter.
#[derive(Clone)]
struct LocalBlobs(Arc<dyn Source>);

impl std::fmt::Debug for LocalBlobs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LocalBlobs")
    }
}

impl LocalBlobs {
    /// Returns the plain bytes of a blob, verified.
    fn get(&self, digest: Digest) -> Result<ChunkBytes> {
        match self.0.read_here(digest) {
            Some(Blob::Frame(bytes)) => {
                let plain = frame::unpack(digest, bytes.as_slice(), Path::new("this machine's voter"))?;
                Ok(ChunkBytes::Verified(Arc::new(plain)))
            }
            Some(Blob::Plain(plain)) => Ok(ChunkBytes::Unverified(plain)),
            None => Err(Error::BlobMissing { digest }),
        }
    }
}

/// The member's settings and services that preparing and reloading a version depend on.
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) set: SetName,
    pub(crate) spec: Arc<SetSpec>,
    pub(crate) facts: Arc<Facts>,
    pub(crate) inputs: Arc<Inputs>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) renderer: Option<Filler>,
    pub(crate) servers: Arc<dyn Servers>,
    pub(crate) running: Running,
    pub(crate) state_dir: PathBuf,
}

impl Member {
    /// Fetches the missing blobs of a version and renders it. Cancel safe: fetched blobs stay cached.
    pub(crate) async fn fetch(&self, fetch: &Fetch, want: WantedVersion) -> Result<PreparedVersion, AttemptError> {
        let local_blobs = LocalBlobs(Arc::clone(&fetch.source));
        if !render::is_needed(&self.spec) {
            let (manifest, is_all_local) = fetch.version(want).await?;
            let links = self.spec.links;
            for entry in &manifest.entries {
                if let ManifestNode::Symlink { target } = &entry.node {
                    links.check(&entry.path, target).map_err(Error::from)?;
                }
            }
            let wanted = Live { version: want.number, manifest: want.manifest };
            let (generated, uses_local_voter) = (Arc::default(), fetch.uses_local_voter);
            return Ok(PreparedVersion { wanted, manifest, generated, local_blobs, is_all_local, uses_local_voter });
        }

        // Apply the overlays first, so that only this member's templates and secrets are fetched.
        let published = fetch.manifest(want).await?;
        let overlaid = match self.spec.overlays {
            true => render::apply_overlays(&published, &self.facts, self.spec.templates),
            false => published.into_manifest().into(),
        };
        let mut sources = BTreeMap::new();
        for entry in render::sources(&overlaid.manifest, &self.spec) {
            if let ManifestNode::File { chunks, .. } = &entry.node {
                sources.extend(chunks.iter().map(|chunk| (chunk.digest, *chunk)));
            }
        }
        fetch.chunks(sources.into_values().collect()).await?;

        let render = |inputs| {
            let (member, cache, overlaid) = (self.clone(), Arc::clone(&fetch.cache), overlaid.clone());
            async move {
                // Dropping this future cannot stop the blocking thread, but closing `lifeline` stops the renderer.
                let renderer = member.renderer.as_ref().filter(|_| member.spec.templates);
                let shared_inputs = Arc::clone(&member.inputs);
                let renderer = renderer
                    .map(|renderer| shared_inputs.swap_renderer(None).map_or_else(|| renderer.with_lifeline(), Ok));
                let (renderer, lifeline) = renderer.transpose()?.unzip();
                let done = blocking(move || {
                    let mut read = InputReads::default();
                    let session =
                        RenderSession::new(&member.facts, renderer.as_ref()).with_inputs(inputs).recording(&mut read);
                    let mut chunk = |digest| cache.get(digest).map(|bytes| bytes.to_vec());
                    let rendered = render::render(overlaid, &member.spec, session, &member.keys, &mut chunk);
                    let renderer = renderer.filter(|_| read != InputReads::default());
                    Ok(((rendered, read), renderer))
                });
                done.await.map(|(outcome, renderer)| {
                    shared_inputs.swap_renderer(renderer.zip(lifeline));
                    outcome
                })
            }
        };

        // Only a render shows which other files the templates include.
        let mut requested = crate::DigestSet::default();
        let rendered = loop {
            match self.inputs.render(want, &render).await {
                Err(Error::BlobMissing { digest } | Error::BlobCorrupt { digest, .. }) if requested.insert(digest) => {
                    fetch.chunks(render::chunks_to_include(&overlaid.manifest, digest)).await?;
                }
                rendered => break rendered?,
            }
        };

        // Only the rendered manifest shows which of the plain files this machine lacks.
        let generated = Arc::new(rendered.generated);
        let (disk, tree, held) = (Arc::clone(&fetch.disk), rendered.manifest, Arc::clone(&generated));
        let cache = Arc::clone(&fetch.cache);
        let (manifest, needs) = blocking(move || {
            let tree = Arc::new(EncodedManifest::new(tree));
            let is_held = |digest: Digest| held.contains_key(&digest);
            let mut disk = disk.lock().unwrap_or_else(PoisonError::into_inner);
            let needs = disk.needs(tree.name(), &tree, &is_held, &cache)?;
            Ok((tree, needs))
        })
        .await?;
        fetch.chunks(needs.fetch.into_iter().filter(|chunk| !generated.contains_key(&chunk.digest)).collect()).await?;
        let wanted = Live { version: want.number, manifest: manifest.name() };
        Ok(PreparedVersion { wanted, manifest, generated, local_blobs, is_all_local: true, uses_local_voter: false })
    }
}

impl PreparedVersion {
    /// Stages the version and runs the set's check hook on it. Blocks.
    ///
    /// Chunks that did not fit in the cache are fetched while `is_needed` is true. If `is_awaited` becomes false during
    /// the check, the hook is killed, the version is unstaged and the result is `false`.
    pub(crate) fn stage(
        &self,
        opened: &OpenSet,
        member: &Member,
        is_needed: &dyn Fn() -> bool,
        is_awaited: &dyn Fn() -> bool,
    ) -> Result<bool> {
        let mut disk = opened.disk.lock().unwrap_or_else(PoisonError::into_inner);

        // Chunk sources, cheapest first: rendered output, the cache, live files, the local voter, other voters.
        let live = disk.live_files()?;
        let from_live = |digest| match live.as_ref().map(|live| live.read(digest)) {
            Some(Ok(bytes)) => Ok(ChunkBytes::Unverified(bytes)),
            _ => Err(Error::BlobMissing { digest }),
        };
        let from_voters = |digest| {
            let until = Instant::now() + LATE_FETCH_TIMEOUT;
            if self.is_all_local {
                return Err(Error::BlobMissing { digest });
            }
            fetch_now(&*self.local_blobs.0, &Handle::current(), digest, until, is_needed)
        };
        let is_missing = |result: &Result<ChunkBytes>| matches!(result, Err(Error::BlobMissing { .. }));
        let mut source = |digest: Digest| {
            if let Some(bytes) = self.generated.get(&digest) {
                return Ok(ChunkBytes::Verified(Arc::clone(bytes)));
            }
            let mut result = opened.cache.get(digest).map(ChunkBytes::Verified);
            let sources: [&dyn Fn(Digest) -> Result<ChunkBytes>; 3] =
                [&from_live, &|digest| self.local_blobs.get(digest), &from_voters];
            for read_chunk in sources {
                if !is_missing(&result) {
                    break;
                }
                result = read_chunk(digest);
            }
            result
        };

        disk.set_progress(Arc::clone(&member.running.written));
        disk.stage(self.wanted, &self.manifest, &mut source, &opened.cache)?;

        let Some(hook) = &member.spec.check else { return Ok(true) };
        let tree = disk.staged_tree()?;
        let before = disk.live().map_or(0, |live| live.version);
        let target = disk.target();
        let environment = environment(&member.set, self.wanted.version, before);
        let is_secret = member.spec.key.is_some();
        let run = Run { hook, environment, target: &target, tree: &tree, state_dir: &member.state_dir, is_secret };

        // The check may pass without the ignored files, so a failed copy only adds to its error message.
        let omitted = match disk.add_ignored_for_check() {
            Ok(None) => String::new(),
            Ok(Some((count, first))) => {
                format!("; {count} of the ignored paths could not be copied for the check: {first} …")
            }
            // With the files layout, this step also builds the tree to check.
            Err(error) if !disk.can_mount_over_target() => return disk.unstage().and(Err(error)),
            Err(error) => format!("; the ignored paths could not be copied for the check: {error}"),
        };

        let checked = if disk.can_mount_over_target() || run.names_tree() {
            let _running = member.running.begin(SetStep::Check, hook);
            run.run_while(is_awaited)
        } else {
            // At the set's own path the hook would check the old files.
            Err("with layout=files, `check.command` must use {tree} to see the new version".into())
        };

        // Remove the copies and the hook's own files before the version can become live.
        if checked == Ok(true)
            && let Err(error) = disk.undo_check_changes()
        {
            disk.unstage()?;
            return Err(error);
        }
        // Discard a version that did not pass, because a staged version counts as checked.
        if checked != Ok(true)
            && let Err(error) = disk.unstage()
        {
            tracing::warn!(set = %member.set, %error, "cannot discard the staged version after its check");
        }
        checked.map_err(|reason| Error::CheckFailed { why: format!("{reason}{omitted}").into() })
    }
}

/// Returns the environment variables for a set's hooks.
pub(crate) fn environment(set: &SetName, version: u64, before: u64) -> BTreeMap<&'static str, String> {
    BTreeMap::from([
        ("LEASEWARD_SET", set.to_string()),
        ("LEASEWARD_VERSION", version.to_string()),
        ("LEASEWARD_PREVIOUS", before.to_string()),
    ])
}
