//! Shows the files that a member would derive from a version, by running the member's own rendering in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use leaseward_state::config::spec::SetSpec;
use leaseward_state::config::{Digest, InputReads, Manifest, ManifestNode, TemplateInputs};

use super::{Facts, Filler, RenderSession};
use crate::error::{Error, Result};
use crate::format::secret::Keys;
use crate::member::render::{OverlaidManifest, TEMPLATE, apply_overlays, render, sources};
use crate::{DigestMap, DigestSet};

/// A version with one machine's overlays applied, ready to render.
#[derive(Debug)]
pub struct Preview {
    tree: OverlaidManifest,
    spec: SetSpec,
    facts: Facts,
    /// The published path of each file to show, by its path on the member.
    selected: BTreeMap<String, String>,
    chunks: DigestSet,
}

/// A file as a member would have it.
pub struct PreviewFile {
    /// The path on the member.
    pub path: String,
    /// The path in the version.
    pub source: String,
    /// The plain content.
    pub bytes: Vec<u8>,
    /// Whether the set has a key, or only the file's owner can read it.
    pub is_private: bool,
}

impl Preview {
    /// Selects the file that the member has at `only`, or else every file that comes from a template or an overlay.
    #[must_use]
    pub fn new(version: &Manifest, spec: SetSpec, facts: Facts, only: Option<&str>) -> Self {
        let tree = if spec.overlays { apply_overlays(version, &facts, spec.templates) } else { version.clone().into() };
        let mut needed: Vec<_> = sources(&tree.manifest, &spec).collect();
        let mut selected = BTreeMap::new();
        for entry in &tree.manifest.entries {
            let path = entry.path.strip_suffix(TEMPLATE).filter(|_| spec.templates).unwrap_or(&entry.path);
            let source = tree.from.get(&entry.path).unwrap_or(&entry.path);
            if only.map_or(path != source, |only| only == path || only == entry.path) {
                selected.insert(path.to_owned(), source.clone());
                needed.push(entry);
            }
        }

        let mut digests = DigestSet::default();
        for entry in needed {
            if let ManifestNode::File { chunks, .. } = &entry.node {
                digests.extend(chunks.iter().map(|chunk| chunk.digest));
            }
        }
        Self { tree, spec, facts, selected, chunks: digests }
    }

    /// Returns the chunks that [`Preview::render`] needs, apart from those of included files.
    pub fn chunks(&self) -> impl Iterator<Item = Digest> {
        self.chunks.iter().copied()
    }

    /// Renders the whole version, and returns the selected files. Blocks.
    ///
    /// # Errors
    /// The error with which the member's rendering would fail, or [`Error::BlobMissing`].
    pub fn render(self, blobs: &DigestMap<Vec<u8>>, keys: &Keys, renderer: &Filler) -> Result<Vec<PreviewFile>> {
        let reason = "they read the cluster; use `leaseward config render`";
        render_preview(&self, None, blobs, keys, renderer)?
            .ok_or_else(|| Error::unusable("cannot preview the templates", reason))
    }
}

/// A whole version as a member would have it.
#[derive(Default)]
pub struct RenderedPreview {
    /// The member's paths.
    pub manifest: Manifest,
    /// The chunks that are not in the published version.
    pub generated: DigestMap<Arc<Vec<u8>>>,
}

/// Renders every file of a version.
///
/// # Errors
/// As [`render_preview`], which also tells when the result is `None`.
pub fn render_version(
    preview: &Preview,
    inputs: Option<&Arc<TemplateInputs>>,
    blobs: &DigestMap<Vec<u8>>,
    keys: &Keys,
    renderer: &Filler,
) -> Result<Option<RenderedPreview>> {
    let (renderer, _lifeline) = renderer.with_lifeline()?;
    let mut read = |digest: Digest| blobs.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
    let mut reads = InputReads::default();
    let session = RenderSession::new(&preview.facts, Some(&renderer)).with_inputs(inputs.cloned().unwrap_or_default());
    let rendered = render(preview.tree.clone(), &preview.spec, session.recording(&mut reads), keys, &mut read);
    if inputs.is_none() && reads != InputReads::default() {
        return Ok(None);
    }
    rendered.map(|rendered| Some(RenderedPreview { manifest: rendered.manifest, generated: rendered.generated }))
}

/// As [`Preview::render`]. Returns `None` if the templates read the cluster and there are no `inputs`.
///
/// # Errors
/// [`Error::BlobMissing`] also for an included file: add the blob, and call again.
pub fn render_preview(
    preview: &Preview,
    inputs: Option<&Arc<TemplateInputs>>,
    blobs: &DigestMap<Vec<u8>>,
    keys: &Keys,
    renderer: &Filler,
) -> Result<Option<Vec<PreviewFile>>> {
    let Some(rendered) = render_version(preview, inputs, blobs, keys, renderer)? else { return Ok(None) };
    let read = |digest: Digest| blobs.get(&digest).cloned().ok_or(Error::BlobMissing { digest });

    let node = |path: &str| rendered.manifest.entry(path).map(|entry| &entry.node);
    let mut files = Vec::new();
    for (path, source) in preview.selected.clone() {
        let Some(ManifestNode::File { mode, chunks, .. }) = node(&path) else { continue };
        let mut bytes = Vec::new();
        for chunk in chunks {
            bytes.extend(
                rendered
                    .generated
                    .get(&chunk.digest)
                    .map_or_else(|| read(chunk.digest), |generated| Ok(generated.to_vec()))?,
            );
        }

        let mut parents = path.match_indices('/').filter_map(|(end, _)| node(&path[..end]));
        let is_private = preview.spec.key.is_some()
            || mode & 0o077 == 0
            || parents.any(|parent| matches!(parent, ManifestNode::Directory { mode } if mode & 0o077 == 0));
        files.push(PreviewFile { path, source, bytes, is_private });
    }
    Ok(Some(files))
}
