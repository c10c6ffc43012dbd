//! Finds the files that a template includes, imports or extends.
//!
//! The renderer has no access to the set. It treats a file that it has not been given as empty and records the path.
//! The member then supplies the recorded files, and the template is rendered again.
//!
//! Invariants:
//! - Paths are looked up in the member's manifest, never on a disk.
//! - The result of a render that lacked a file is discarded.
//! - A file whose mode shuts out its group or others is included only in a template whose mode does too.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use leaseward_state::config::{Manifest, ManifestNode};
use minijinja::{Environment, Error, ErrorKind};

use super::engine::whitespace_options;
use crate::limits::TEMPLATE_INCLUDE_PATH_BYTES_MAX;

/// The text of each path that a template has requested, or `None` if the set has no such file.
pub(super) type Files = BTreeMap<String, Option<String>>;

/// The files of one render.
#[derive(Debug, Default)]
pub(super) struct Includes {
    /// The path of the template that is rendered.
    pub(super) path: String,
    files: Files,
    missing: Mutex<BTreeSet<String>>,
}

impl Includes {
    pub(super) fn new(path: String, files: Files) -> Arc<Self> {
        Arc::new(Self { path, files, missing: Mutex::default() })
    }

    /// Returns the paths that the render requested, and that the member has yet to look up.
    pub(super) fn missing(&self) -> BTreeSet<String> {
        self.missing.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn add_to(self: &Arc<Self>, environment: &mut Environment<'_>) {
        let (resolver, loader) = (Arc::clone(self), Arc::clone(self));
        environment.set_path_join_callback(move |name, parent| resolver.resolve(name, parent).into());
        environment.set_loader(move |path| Ok(loader.load(path)));
    }

    /// Searches the top of the set and then the directory of `parent`. `./` and `../` select only the latter.
    fn resolve(&self, name: &str, parent: &str) -> String {
        let from_top = normalize(name);
        let is_relative = name.starts_with("./") || name.starts_with("../");
        match is_relative || self.files.get(&from_top) == Some(&None) {
            true => normalize(&format!("{parent}/../{name}")),
            false => from_top,
        }
    }

    fn load(&self, path: &str) -> Option<String> {
        if path.starts_with('/') || path.len() > TEMPLATE_INCLUDE_PATH_BYTES_MAX {
            return None;
        }
        if self.files.contains_key(path) {
            return self.text(path);
        }
        self.missing.lock().unwrap_or_else(PoisonError::into_inner).insert(path.to_owned());
        Some(String::new())
    }

    /// Returns a supplied file as it is compiled.
    pub(super) fn text(&self, path: &str) -> Option<String> {
        Some(whitespace_options(self.files.get(path)?.as_deref()?).1.into_owned())
    }
}

/// Removes `.`, and each `..` that stays inside the set.
fn normalize(path: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for (index, part) in path.split('/').enumerate() {
        match part {
            "" if index > 0 => {}
            "." => {}
            ".." if parts.last().is_some_and(|last| !matches!(*last, ".." | "")) => parts.truncate(parts.len() - 1),
            _ => parts.push(part),
        }
    }
    parts.join("/")
}

/// Returns the read bits of group and others that remain of a file's `mode` below the directories of its path.
pub(crate) fn readers(tree: &Manifest, path: &str, mode: u32) -> u32 {
    let parents = path.match_indices('/').filter_map(|(end, _)| tree.entry(&path[..end]));
    parents.fold(mode & 0o044, |readers, parent| match parent.node {
        ManifestNode::Directory { mode } => readers & (mode << 2),
        _ => readers,
    })
}

/// Returns the error in the included file itself, which the engine wraps once for each `include` or block.
pub(super) fn innermost(mut error: &Error) -> &Error {
    while matches!(error.kind(), ErrorKind::BadInclude | ErrorKind::EvalBlock)
        && let Some(inner) = std::error::Error::source(error).and_then(|source| source.downcast_ref::<Error>())
    {
        error = inner;
    }
    error
}
