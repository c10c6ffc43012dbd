//! A manifest together with its encoding and digest, so that neither has to be recomputed.
//!
//! Invariants:
//! - The manifest, encoding and digest always match.
//! - Decoding with the help of another manifest gives the same result as decoding alone.

use std::ops::Deref;

use leaseward_state::config::{Digest, Manifest};

use crate::digest_of;
use crate::error::Result;
use crate::format::manifest;
use crate::format::manifest::BaseCursor;

/// A manifest with its encoded bytes and their digest. Dereferences to the manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncodedManifest {
    tree: Manifest,
    text: Vec<u8>,
    /// Where the line of each entry ends.
    ends: Vec<u32>,
    name: Digest,
}

impl EncodedManifest {
    /// Encodes and hashes a manifest.
    #[must_use]
    pub fn new(tree: Manifest) -> Self {
        let (text, ends) = manifest::encode_lines(&tree);
        Self { tree, name: digest_of(&text), text, ends }
    }

    /// Decodes and hashes an encoded manifest.
    ///
    /// # Errors
    /// As [`manifest::decode`].
    pub fn read(text: Vec<u8>) -> Result<Self> {
        let name = digest_of(&text);
        Self::read_named(text, name, None)
    }

    /// Like [`EncodedManifest::read`], for bytes already verified against the digest `name`. Lines shared with
    /// `other` are not parsed again.
    ///
    /// # Errors
    /// As [`manifest::decode`].
    pub fn read_named(text: Vec<u8>, name: Digest, other: Option<&Self>) -> Result<Self> {
        let cursor = other.map(|other| BaseCursor::new(&other.tree, &other.ends, &other.text)).unwrap_or_default();
        let (tree, ends) = manifest::decode_with_base(&text, cursor)?;
        debug_assert_eq!(digest_of(&text), name, "manifest digest mismatch");
        Ok(Self { tree, name, text, ends })
    }

    /// Returns the encoded bytes: the blob that a version refers to.
    #[must_use]
    pub fn text(&self) -> &[u8] {
        &self.text
    }

    /// Returns the digest of the encoded bytes.
    #[must_use]
    pub fn name(&self) -> Digest {
        self.name
    }

    /// Returns the manifest alone.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.tree
    }

    /// Like [`EncodedManifest::manifest`], by value.
    #[must_use]
    pub fn into_manifest(self) -> Manifest {
        self.tree
    }
}

impl Default for EncodedManifest {
    /// The manifest of an empty tree.
    fn default() -> Self {
        Self::new(Manifest::default())
    }
}

impl Deref for EncodedManifest {
    type Target = Manifest;

    fn deref(&self) -> &Manifest {
        &self.tree
    }
}
