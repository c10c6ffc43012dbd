//! The paths that a publish leaves out: repositories such as `.git`, those in `.leasewardignore`, and the caller's own
//! patterns.
//!
//! Invariant: an ignore file that cannot be used is an error, because skipping it could publish secrets.

use std::fs::FileType;
use std::io::ErrorKind;
use std::path::Path;

use ignore::gitignore::Gitignore;
use leaseward_os::{decode_text, read_text};
use leaseward_state::config::exposure::REPOSITORIES;
use leaseward_state::config::{Manifest, ManifestNode};

use super::{Patterns, add_rule, rule_builder};
use crate::error::{Error, Result};

/// The file at the top of a source that lists the patterns to exclude.
pub const IGNORE_FILE: &str = ".leasewardignore";

/// Gitignore rules for the source of a version. The last match wins. The default excludes nothing.
#[derive(Debug, Clone, Default)]
pub struct Excludes {
    rules: Option<Gitignore>,
    /// Names that are left out at any depth, whatever the rules say.
    repositories: Vec<&'static str>,
    /// Sockets, pipes and devices at these paths are left out too.
    special: Patterns,
    /// Whether a link counts as what it leads to.
    follows_links: bool,
}

/// Also leaves out the sockets, pipes and devices that match a policy's `ignore`.
#[must_use]
pub fn skip_ignored_special_files(excludes: Excludes, ignore: &[String]) -> Excludes {
    Excludes { special: Patterns::new(ignore).unwrap_or_default(), ..excludes }
}

fn not_text(error: std::io::Error) -> Error {
    Error::unusable(IGNORE_FILE, error.to_string())
}

impl Excludes {
    /// Reads the content of an [`IGNORE_FILE`], and then `patterns`.
    ///
    /// # Errors
    /// [`Error::Unusable`] for an invalid pattern, or a file that is not text.
    pub fn new(file: &[u8], patterns: &[String]) -> Result<Self> {
        Self::after(&[], &decode_text(file).map_err(not_text)?, patterns)
    }

    /// As [`Excludes::new`], and leaves out repositories. Only a pattern that names one, such as `!.git`, includes it.
    ///
    /// # Errors
    /// As [`Excludes::new`].
    pub fn of_source(file: &[u8], patterns: &[String]) -> Result<Self> {
        Self::of_source_text(&decode_text(file).map_err(not_text)?, patterns)
    }

    fn of_source_text(text: &str, patterns: &[String]) -> Result<Self> {
        let lines = text.lines().chain(patterns.iter().map(String::as_str));
        let included: Vec<_> =
            lines.filter_map(|it| it.trim_end().strip_prefix('!')).flat_map(|it| it.split('/')).collect();
        let (named, repositories): (Vec<_>, _) = REPOSITORIES.into_iter().partition(|name| included.contains(name));
        Ok(Self { repositories, ..Self::after(&named, text, patterns)? })
    }

    fn after(first: &[&str], text: &str, patterns: &[String]) -> Result<Self> {
        let mut rules = rule_builder();
        first.iter().try_for_each(|pattern| add_rule(&mut rules, pattern))?;
        for (number, line) in (1..).zip(text.trim_suffix('\r').lines()) {
            // Such a line would be one pattern that matches nothing. `Icon[\r]` is the usual pattern for macOS's icons.
            if line.trim_end().replace("[\r]", "").contains('\r') {
                let reason = "a carriage return ends no line; save the file with LF or CRLF line endings";
                return Err(Error::unusable(format!("{IGNORE_FILE}:{number}"), reason));
            }
            if !line.starts_with('#') && !line.trim().is_empty() {
                add_rule(&mut rules, line)
                    .map_err(|error| Error::unusable(format!("{IGNORE_FILE}:{number}"), error.to_string()))?;
            }
        }
        patterns.iter().try_for_each(|pattern| add_rule(&mut rules, pattern))?;
        let rules = rules.build().map_err(|error| Error::unusable("exclude patterns", error.to_string()))?;
        Ok(Self { rules: (!rules.is_empty()).then_some(rules), ..Self::default() })
    }

    /// As [`Excludes::of_source`], with the [`IGNORE_FILE`] of a directory, if it has one. If it `follows_links`, each
    /// link counts as what it leads to.
    ///
    /// # Errors
    /// As [`Excludes::new`], and if the file is unreadable or not a regular file.
    pub fn of_directory(directory: &Path, patterns: &[String], follows_links: bool) -> Result<Self> {
        let path = directory.join(IGNORE_FILE);
        let text = match path.symlink_metadata() {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => String::new(),
            Ok(metadata) if !(metadata.is_file() || follows_links && path.is_file()) => {
                return Err(Error::unusable(IGNORE_FILE, "it must be a regular file"));
            }
            _ => read_text(&path).map_err(|error| Error::io("read", &path, error))?,
        };
        Ok(Self { follows_links, ..Self::of_source_text(&text, patterns)? })
    }

    /// Returns whether the source's links are followed.
    #[must_use]
    pub fn follows_links(&self) -> bool {
        self.follows_links
    }

    /// Returns whether a path, or a directory above it, is excluded.
    #[must_use]
    pub fn matches(&self, path: &str, is_directory: bool) -> bool {
        if path.split('/').any(|part| self.repositories.contains(&part)) {
            return true;
        }
        let Some(rules) = &self.rules else { return false };
        rules.matched(path, is_directory).is_ignore()
            || path.match_indices('/').any(|(end, _)| rules.matched(&path[..end], true).is_ignore())
    }

    /// Returns whether a path is an ignored socket, pipe or device.
    pub(crate) fn skips_special(&self, path: &str, kind: impl FnOnce() -> Option<FileType>) -> bool {
        self.special.ignores(path) && kind().is_some_and(|kind| !(kind.is_file() || kind.is_dir() || kind.is_symlink()))
    }

    /// Returns whether a path below `directory` is published. Looks at the disk only if the path's type decides.
    #[must_use]
    pub fn keeps(&self, directory: &Path, path: &str) -> bool {
        let (as_file, as_directory) = (self.matches(path, false), self.matches(path, true));
        let examine: fn(&Path) -> _ = if self.follows_links { Path::metadata } else { Path::symlink_metadata };
        let kind = || examine(&directory.join(path)).ok().map(|metadata| metadata.file_type());
        let is_directory = as_file != as_directory && kind().is_some_and(|kind| kind.is_dir());
        if is_directory { !as_directory } else { !as_file && !self.skips_special(path, kind) }
    }

    /// Returns a tree without its excluded paths.
    #[must_use]
    pub fn filter(&self, tree: &Manifest) -> Manifest {
        let mut tree = tree.clone();
        tree.entries.retain(|entry| !self.matches(&entry.path, matches!(entry.node, ManifestNode::Directory { .. })));
        if let Some(xattrs) = &mut tree.xattrs {
            xattrs.retain(|path, _| !self.matches(path, false));
        }
        tree
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_in_utf16_exclude_their_files_or_are_refused() {
        let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
        assert!(Excludes::of_source(&utf16("\u{feff}*.key\r\n"), &[]).unwrap().matches("a.key", false));
        let appended = [b"*.log\n".to_vec(), utf16("*.key\r\n")].concat();
        let error = Excludes::of_source(&appended, &[]).unwrap_err().to_string();
        assert!(error.starts_with(".leasewardignore: line 2 has a NUL byte"), "{error}");
    }

    #[test]
    fn lines_that_end_in_a_carriage_return_alone_are_refused() {
        let error = Excludes::of_source(b"# secrets\r*.key\r", &[]).unwrap_err().to_string();
        assert!(error.starts_with(".leasewardignore:1: a carriage return"), "{error}");
        assert!(Excludes::of_source(b"Icon[\r]\r\n*.key\r", &[]).unwrap().matches("a.key", false));
    }

    #[test]
    fn only_a_pattern_that_names_a_repository_includes_it() {
        let paths = [".git/config", "d/.git/config", ".hg/hgrc", ".gitignore"];
        for (file, expected) in [
            ("", &paths[3..]),
            ("!*\n!.gitignore", &paths[3..]),
            ("!.git", &[paths[0], paths[1], paths[3]]),
            ("!/d/.git/", &[paths[1], paths[3]]),
        ] {
            let excludes = Excludes::of_source(file.as_bytes(), &[]).unwrap();
            assert_eq!(Vec::from_iter(paths.into_iter().filter(|it| !excludes.matches(it, false))), expected, "{file}");
        }
    }
}
