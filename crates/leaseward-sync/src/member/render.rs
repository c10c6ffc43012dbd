//! Derives a member's tree from a published version: applies overlays, decrypts secrets and renders templates.
//!
//! Invariants:
//! - Equal inputs give equal trees, so every member can identify the tree that it has.
//! - Decrypted secrets exist only in the installed tree, readable only by their owner.
//!
//! Keys are handled by [`crate::format::secret`] and the template language by [`crate::member::template`].

use std::collections::BTreeMap;
use std::sync::Arc;

use leaseward_state::config::spec::SetSpec;
use leaseward_state::config::{Chunk, Digest, Manifest, ManifestEntry, ManifestNode};

use crate::digest_of;
use crate::error::{Error, Result};
use crate::format::secret::{Keys, MORE_BYTES, is_sealed};
use crate::format::tables::DigestMap;
use crate::limits::{CHUNK_BYTES_MAX, RENDERED_BYTES_MAX, TEMPLATE_INCLUDE_BYTES_MAX};
use crate::member::template::include::readers;
use crate::member::template::vars::VARS;
use crate::member::template::{Facts, RenderSession};

/// The file name suffix of a template.
pub(crate) const TEMPLATE: &str = ".tmpl";

/// The tree rendered for one member.
#[derive(Debug, Default)]
pub(crate) struct Rendered {
    pub(crate) manifest: Manifest,
    /// Rendered and decrypted chunks, which are in no store.
    pub(crate) generated: DigestMap<Arc<Vec<u8>>>,
}

/// A published manifest with one member's overlays applied.
#[derive(Debug, Clone, Default)]
pub(crate) struct OverlaidManifest {
    pub(crate) manifest: Manifest,
    /// The published path of each file that comes from an overlay. A secret's encryption is bound to that path.
    pub(crate) from: BTreeMap<String, String>,
}

impl From<Manifest> for OverlaidManifest {
    fn from(manifest: Manifest) -> Self {
        Self { manifest, from: BTreeMap::new() }
    }
}

/// Returns whether members derive their own tree from the published one.
pub(crate) fn is_needed(spec: &SetSpec) -> bool {
    spec.overlays || spec.templates || spec.key.is_some()
}

/// Applies this member's overlays to the base files. With `templates`, an overlay's template also replaces the file
/// that it renders to, and the reverse. Pure.
pub(crate) fn apply_overlays(published: &Manifest, facts: &Facts, templates: bool) -> OverlaidManifest {
    let mut layers: Vec<(&str, Vec<&ManifestEntry>)> = Vec::new();
    let mut tree: BTreeMap<String, (&str, ManifestNode)> = BTreeMap::new();
    for entry in &published.entries {
        let top = entry.path.split('/').next().unwrap_or_default();
        if !top.starts_with('@') || !top.contains('=') {
            tree.insert(entry.path.clone(), (&entry.path, entry.node.clone()));
            continue;
        }
        match layers.last_mut() {
            Some((layer, entries)) if *layer == top => entries.push(entry),
            _ => layers.push((top, vec![entry])),
        }
    }

    // Later layers win: labels in name order, then the layer for this machine.
    layers.retain(|(layer, _)| is_for(layer, facts));
    layers.sort_by_key(|(layer, _)| (layer.starts_with("@machine="), *layer));
    for (layer, entries) in layers {
        for entry in entries {
            let Some(path) = entry.path.strip_prefix(layer).and_then(|path| path.strip_prefix('/')) else { continue };
            if !matches!(entry.node, ManifestNode::Directory { .. }) {
                // A file that replaces a directory removes everything below it.
                let below = format!("{path}/");
                tree.retain(|other, _| !other.starts_with(&below));
            }
            for (end, _) in path.match_indices('/') {
                let ancestor = tree.get(&path[..end]);
                if !matches!(ancestor, None | Some((_, ManifestNode::Directory { .. }))) {
                    tree.remove(&path[..end]);
                }
                tree.entry(path[..end].to_owned()).or_insert(("", ManifestNode::Directory { mode: 0o755 }));
            }
            let mut node = entry.node.clone();
            match (&mut node, tree.get(path)) {
                // An overlay's directory may exist only to hold a file, so it must not widen the permissions.
                (ManifestNode::Directory { mode }, Some((_, ManifestNode::Directory { mode: below }))) => {
                    *mode &= below;
                }
                (ManifestNode::File { .. }, _) if templates => {
                    let counterpart =
                        path.strip_suffix(TEMPLATE).map_or_else(|| format!("{path}{TEMPLATE}"), str::to_owned);
                    let is_below = |(from, node): &(&str, ManifestNode)| {
                        matches!(node, ManifestNode::File { .. }) && from.split('/').next() != Some(layer)
                    };
                    if tree.get(&counterpart).is_some_and(is_below) {
                        tree.remove(&counterpart);
                    }
                }
                _ => {}
            }
            tree.insert(path.to_owned(), (&entry.path, node));
        }
    }

    // Extended attributes follow the file that they were published with.
    let xattrs = published.xattrs.as_ref().map(|by_path| {
        let xattrs_of = |(path, (from, _)): (&String, &(&str, _))| Some((path.clone(), by_path.get(*from)?.clone()));
        tree.iter().filter_map(xattrs_of).collect()
    });
    let overlay_entries = tree.iter().filter(|(path, (from, _))| !from.is_empty() && from != path);
    let from = overlay_entries.map(|(path, (from, _))| (path.clone(), (*from).to_owned())).collect();
    let entries = tree.into_iter().map(|(path, (_, node))| ManifestEntry { path, node }).collect();
    OverlaidManifest { manifest: Manifest { entries, xattrs }, from }
}

fn is_for(layer: &str, facts: &Facts) -> bool {
    let Some((key, value)) = layer.strip_prefix('@').and_then(|layer| layer.split_once('=')) else { return false };
    match key {
        "machine" => facts.machine == value,
        label => facts.labels.get(label).is_some_and(|actual| actual == value),
    }
}

/// Returns the files of an overlaid tree that rendering must read.
pub(crate) fn sources<'a>(overlaid: &'a Manifest, spec: &'a SetSpec) -> impl Iterator<Item = &'a ManifestEntry> {
    overlaid.entries.iter().filter(|entry| {
        matches!(entry.node, ManifestNode::File { .. })
            && (spec.key.is_some() || (spec.templates && (entry.path.ends_with(TEMPLATE) || entry.path == VARS)))
    })
}

/// Decrypts secrets and renders templates, reading file content through `read`.
///
/// # Errors
/// [`Error::IllegalTree`] for a template that cannot be rendered, a secret that cannot be decrypted, or two files with
/// the same path; any error from `read`.
pub(crate) fn render(
    overlaid: OverlaidManifest,
    spec: &SetSpec,
    mut session: RenderSession<'_>,
    keys: &Keys,
    read: &mut dyn FnMut(Digest) -> Result<Vec<u8>>,
) -> Result<Rendered> {
    let mut rendered = Rendered::default();
    let mut tree = BTreeMap::new();
    let (mut output_bytes, mut total) = (0, 0);
    let mut xattrs = overlaid.manifest.xattrs.clone();
    let mut entries = overlaid.manifest.entries.clone();
    let mut content = Content { overlaid: &overlaid, spec, keys, read };

    // The variables file goes first, because every template needs it.
    entries.sort_by_key(|entry| entry.path != VARS);
    for ManifestEntry { path, node } in entries {
        let ManifestNode::File { mode, size, chunks, .. } = &node else {
            put(&mut tree, path, node)?;
            continue;
        };
        let template = spec.templates && path.ends_with(TEMPLATE);
        let is_vars = spec.templates && path == VARS;
        let key = content.key(chunks)?;
        if key.is_none() && !template && !is_vars {
            put(&mut tree, path, node)?;
            continue;
        }

        // Check the size limit before reading the file into memory.
        output_bytes += if key.is_some() { size.saturating_sub(MORE_BYTES) } else { *size };
        check_rendered_size(output_bytes)?;
        let (mut bytes, mode) = content.open(&path, *mode, chunks, key)?;
        if is_vars {
            session.set_vars(&bytes, mode & 0o077 == 0)?;
            if let Some(by_path) = &mut xattrs {
                by_path.remove(&path);
            }
            continue;
        }

        let mut to = path.clone();
        if template {
            let (template_readers, mut included) = (readers(&overlaid.manifest, &path, mode), 0);
            let load = |name: &str| content.include(name, &path, template_readers, &mut included);
            bytes = session.render_template(&path, &bytes, template_readers == 0, load)?;
            to.truncate(path.len() - TEMPLATE.len());
            if let Some(by_path) = &mut xattrs
                && let Some(attributes) = by_path.remove(&path)
            {
                by_path.insert(to.clone(), attributes);
            }
        }

        total += bytes.len() as u64;
        check_rendered_size(total)?;
        let digest = digest_of(&bytes);
        let size = bytes.len() as u64;
        let mut chunks = Vec::new();
        for chunk_bytes in bytes.chunks(CHUNK_BYTES_MAX) {
            let chunk = Chunk { digest: digest_of(chunk_bytes), size: chunk_bytes.len() as u32 };
            rendered.generated.insert(chunk.digest, Arc::new(chunk_bytes.to_vec()));
            chunks.push(chunk);
        }
        put(&mut tree, to, ManifestNode::File { mode, size, digest, chunks })?;
    }

    rendered.manifest.xattrs = xattrs;
    rendered.manifest.entries = tree.into_iter().map(|(path, node)| ManifestEntry { path, node }).collect();
    crate::format::manifest::check_with(&rendered.manifest, spec.links)?;
    Ok(rendered)
}

/// Reads the files of a member's tree as plaintext.
struct Content<'a> {
    overlaid: &'a OverlaidManifest,
    spec: &'a SetSpec,
    keys: &'a Keys,
    read: &'a mut dyn FnMut(Digest) -> Result<Vec<u8>>,
}

impl<'a> Content<'a> {
    /// Returns the set's key if the file is encrypted. A rollback may restore a version from before the set had a key.
    fn key(&mut self, chunks: &[Chunk]) -> Result<Option<&'a str>> {
        let (Some(key), Some(first)) = (self.spec.key.as_deref(), chunks.first()) else { return Ok(None) };
        Ok(is_sealed(&(self.read)(first.digest)?).then_some(key))
    }

    /// Returns a file's content, and its mode on the member.
    fn open(&mut self, path: &str, mode: u32, chunks: &[Chunk], key: Option<&str>) -> Result<(Vec<u8>, u32)> {
        let mut bytes = Vec::with_capacity(chunks.iter().map(|chunk| chunk.size as usize).sum());
        for chunk in chunks {
            bytes.extend_from_slice(&(self.read)(chunk.digest)?);
        }
        let Some(key) = key else { return Ok((bytes, mode)) };
        Ok((self.keys.open(key, self.overlaid.from.get(path).map_or(path, String::as_str), bytes)?, mode & 0o700))
    }

    /// Returns the text at `path` for a template with these [`readers`], and adds its size to `total`.
    fn include(
        &mut self,
        path: &str,
        template: &str,
        template_readers: u32,
        total: &mut u64,
    ) -> Result<Option<String>> {
        let refuse = |reason: &str| Error::unusable(template, format!("cannot include {path}: {reason}"));
        let tree = &self.overlaid.manifest;
        let (mode, size, chunks) = match tree.entry(path).map(|entry| &entry.node) {
            Some(ManifestNode::File { mode, size, chunks, .. }) => (*mode, *size, chunks),
            Some(ManifestNode::Symlink { .. }) => return Err(refuse("it is a link; name a regular file of the set")),
            _ => return Ok(None),
        };
        *total += size;
        if *total > TEMPLATE_INCLUDE_BYTES_MAX {
            return Err(refuse(&format!("a template may include {} MiB in total", TEMPLATE_INCLUDE_BYTES_MAX >> 20)));
        }
        let key = self.key(chunks)?;
        let (bytes, mode) = self.open(path, mode, chunks, key)?;
        if template_readers & !readers(tree, path, mode) != 0 {
            return Err(refuse("more users may read the template than that file; restrict the template's mode"));
        }
        leaseward_os::decode_text(&bytes).map(Some).map_err(|error| refuse(&error.to_string()))
    }
}

/// Returns what to fetch when a template includes a file with the `missing` chunk. That covers the files beside it,
/// which the template is likely to include next.
pub(crate) fn chunks_to_include(overlaid: &Manifest, missing: Digest) -> Vec<Chunk> {
    let files = overlaid.entries.iter().filter_map(|ManifestEntry { path, node }| match node {
        ManifestNode::File { size, chunks, .. } if *size <= TEMPLATE_INCLUDE_BYTES_MAX => {
            Some((path.rsplit_once('/').unwrap_or_default().0, chunks))
        }
        _ => None,
    });
    let included = files.clone().find(|(_, chunks)| chunks.iter().any(|chunk| chunk.digest == missing));
    let siblings = files.filter(|(directory, _)| included.is_some_and(|(wanted, _)| wanted == *directory));
    let unique: BTreeMap<_, _> = siblings.flat_map(|(_, chunks)| chunks).map(|chunk| (chunk.digest, *chunk)).collect();
    unique.into_values().collect()
}

fn check_rendered_size(size: u64) -> Result<()> {
    if size <= RENDERED_BYTES_MAX {
        return Ok(());
    }
    Err(Error::TooLarge { what: "bytes of templates and secrets in a set", size, limit: RENDERED_BYTES_MAX })
}

/// Refuses a version whose secrets exceed the size limit, because every member would reject it. With overlays, members
/// get different files, so each file is checked on its own.
///
/// # Errors
/// [`Error::TooLarge`].
pub fn secrets_fit(published: &Manifest, spec: &SetSpec) -> Result<()> {
    if spec.key.is_none() {
        return Ok(());
    }
    let sizes = published.entries.iter().filter_map(|entry| match &entry.node {
        ManifestNode::File { size, .. } => Some(size.saturating_sub(MORE_BYTES)),
        _ => None,
    });
    check_rendered_size(if spec.overlays { sizes.max().unwrap_or(0) } else { sizes.sum() })
}

fn put(tree: &mut BTreeMap<String, ManifestNode>, path: String, node: ManifestNode) -> Result<()> {
    if tree.contains_key(&path) {
        return Err(Error::illegal(&path, "a template renders to this path, which already exists in the set"));
    }
    tree.insert(path, node);
    Ok(())
}

#[cfg(test)]
#[path = "render_tests.rs"]
mod tests;
