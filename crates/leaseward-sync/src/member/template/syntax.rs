//! Checks template syntax on the publisher, which has the plaintext even of an encrypted set.

use leaseward_state::config::{ManifestEntry, ManifestNode};

use super::vars::{self, VARS};
use super::{Facts, Filler, RenderSession};
use crate::Scanned;
use crate::error::{Error, Result};
use crate::format::secret::{Key, is_sealed};
use crate::member::render::TEMPLATE;

/// Returns whether a set with `templates` renders the file at this path.
#[must_use]
pub fn is_template(path: &str) -> bool {
    path.ends_with(TEMPLATE)
}

/// Returns whether [`check_syntax`] applies to the file at this path: a template, or the variables.
#[must_use]
pub fn has_syntax(path: &str) -> bool {
    is_template(path) || is_vars(path)
}

/// An overlay may replace the variables.
fn is_vars(path: &str) -> bool {
    path == VARS
        || path.split_once('/').is_some_and(|(top, rest)| top.starts_with('@') && top.contains('=') && rest == VARS)
}

/// A template that is about to be published.
pub struct Source {
    path: String,
    bytes: Vec<u8>,
    is_secret: bool,
}

impl Source {
    /// Takes plain or encrypted content. Errors quote nothing of a template that `is_private` or has a key.
    ///
    /// # Errors
    /// As [`Key::open`].
    pub fn new(path: &str, bytes: Vec<u8>, is_private: bool, key: Option<&Key>) -> Result<Self> {
        let bytes = match key {
            Some(key) if is_sealed(&bytes) => key.open(path, bytes)?,
            _ => bytes,
        };
        Ok(Self { path: path.to_owned(), bytes, is_secret: is_private || key.is_some() })
    }

    /// Reads the templates and variables of a scanned directory, one at a time. Blocks.
    pub fn all(scanned: &Scanned, key: Option<&Key>) -> impl Iterator<Item = Result<Self>> {
        scanned.manifest().entries.iter().filter_map(move |ManifestEntry { path, node }| match node {
            ManifestNode::File { mode, chunks, .. } if has_syntax(path) => {
                let chunks: Result<Vec<_>> = chunks.iter().map(|chunk| scanned.read(chunk.digest)).collect();
                Some(chunks.and_then(|chunks| Self::new(path, chunks.concat(), mode & 0o077 == 0, key)))
            }
            _ => None,
        })
    }
}

/// Compiles templates without rendering them: in `renderer`, or else in this process without resource limits. Blocks.
///
/// # Errors
/// [`Error::Unusable`], which names every invalid template; the errors of `sources`; [`Error::Io`].
pub fn check_syntax(sources: impl IntoIterator<Item = Result<Source>>, renderer: Option<&Filler>) -> Result<()> {
    let facts = Facts::default();
    let renderer = renderer.map(Filler::with_lifeline).transpose()?;
    let mut session = RenderSession::new(&facts, renderer.as_ref().map(|(renderer, _lifeline)| renderer));
    let mut invalid = Vec::new();
    for source in sources {
        let Source { path, bytes, is_secret } = source?;
        let reason = match is_vars(&path) {
            true => vars::resolve(&bytes, &facts, is_secret).err(),
            false => session.check(&bytes, is_secret).map_err(|error| Error::io("check template", &path, error))?,
        };
        invalid.extend(reason.map(|reason| format!("{path}: {reason}")));
    }
    if invalid.is_empty() {
        return Ok(());
    }
    Err(Error::unusable("nothing was published; correct these templates", invalid.join("; ")))
}
