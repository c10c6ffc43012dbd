//! Patterns for paths in a set, in gitignore syntax: the policy's `ignore`, and what a publish excludes.
//!
//! Invariants:
//! - A matching directory includes everything below it.
//! - An `ignore` list matches at least what it matches as plain globs, which is how the baseline release reads it.
//!   Members delete the files that stop matching.

pub(crate) mod exclude;

use globset::{GlobBuilder, GlobSet, GlobSetBuilder};
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use leaseward_state::config::links::Links;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::config::{Manifest, ManifestNode};
use leaseward_state::limits::{IGNORES_MAX, SPEC_BYTES_MAX};

pub use self::exclude::{Excludes, IGNORE_FILE};
use crate::error::{Error, Result};

/// Patterns of paths.
#[derive(Debug, Clone, Default)]
pub struct Patterns {
    /// The patterns as plain globs from the top of the set.
    set: GlobSet,
    /// The patterns as gitignore rules.
    rules: Option<Gitignore>,
    texts: Vec<String>,
    /// The policy's rule for links.
    pub(crate) links: Links,
}

impl PartialEq for Patterns {
    fn eq(&self, other: &Self) -> bool {
        self.texts == other.texts && self.links == other.links && self.rules.is_some() == other.rules.is_some()
    }
}

impl Eq for Patterns {}

impl Patterns {
    /// Reads patterns such as `cache/**`, `*.pid`.
    ///
    /// # Errors
    /// [`Error::Unusable`] for an invalid pattern.
    pub fn new(patterns: &[String]) -> Result<Self> {
        let globs = Self::anchored(patterns)?;
        let mut rules = rule_builder();
        for pattern in patterns {
            let escape = if pattern.starts_with('!') { "\\" } else { "" };
            // A stored glob that is no gitignore rule must stay usable, and still matches as a glob.
            add_rule(&mut rules, &format!("{escape}{pattern}")).ok();
        }
        Ok(Self {
            rules: Some(rules.build().map_err(|error| Error::unusable("`ignore`", error.to_string()))?),
            ..globs
        })
    }

    /// Reads a policy's `ignore`, with its rule for links.
    pub(crate) fn of(spec: &SetSpec) -> Result<Self> {
        Ok(Self { links: spec.links, ..Self::new(&spec.ignore)? })
    }

    /// Reads patterns that match only from the top of the set. For `owner`, where a wider match would give files away.
    pub(crate) fn anchored(patterns: &[String]) -> Result<Self> {
        let mut builder = GlobSetBuilder::new();
        for pattern in patterns {
            let glob = GlobBuilder::new(pattern.trim_start_matches("./")).literal_separator(true).build();
            builder.add(
                glob.map_err(|error| Error::unusable(format!("invalid path pattern `{pattern}`"), error.to_string()))?,
            );
        }
        let set = builder.build().map_err(|error| Error::unusable("`ignore`", error.to_string()))?;
        Ok(Self { set, rules: None, texts: patterns.to_vec(), links: Links::Inside })
    }

    /// Checks the `ignore` list that replaces `current`, and returns the form to store. `/a` becomes `./a`, because the
    /// state machine refuses a leading slash.
    ///
    /// # Errors
    /// [`Error::Unusable`] for an invalid pattern, a new one that is negated or can match nothing, or a list that is too
    /// long to store.
    pub fn for_policy(patterns: &[String], current: &[String]) -> Result<Vec<String>> {
        // The state machine refuses such a list too, but compiling it first would take far more memory than its text.
        if patterns.len() > IGNORES_MAX || patterns.iter().map(String::len).sum::<usize>() > SPEC_BYTES_MAX {
            let reason = format!("use at most {IGNORES_MAX} patterns, with at most {SPEC_BYTES_MAX} bytes in all");
            return Err(Error::unusable("the list is too long", reason));
        }

        for pattern in patterns.iter().filter(|pattern| !current.contains(pattern)) {
            if pattern.starts_with('!') {
                let reason = "a policy cannot negate a pattern: use narrower patterns, or `\\!` for a literal `!`";
                return Err(invalid(pattern, reason));
            }
            add_rule(&mut rule_builder(), pattern)?;
        }
        let store = |pattern: &String| if pattern.starts_with('/') { format!(".{pattern}") } else { pattern.clone() };
        let stored: Vec<_> = patterns.iter().map(store).collect();
        Self::new(&stored).map(|_| stored)
    }

    /// Returns whether nothing is ignored.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.texts.is_empty()
    }

    /// Returns whether a path, or a directory above it, is ignored. `a/` also protects a file or link named `a`.
    #[must_use]
    pub fn ignores(&self, path: &str) -> bool {
        if self.is_empty() {
            return false;
        }
        let ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
        ends.map(|end| &path[..end]).any(|path| {
            self.set.is_match(path) || self.rules.as_ref().is_some_and(|rules| rules.matched(path, true).is_ignore())
        })
    }

    /// Returns the paths and sizes of a tree's regular files that are not ignored.
    pub fn other_files<'a>(&'a self, tree: &'a Manifest) -> impl Iterator<Item = (&'a str, u64)> {
        tree.entries.iter().filter_map(|entry| match entry.node {
            ManifestNode::File { size, .. } if !self.ignores(&entry.path) => Some((entry.path.as_str(), size)),
            _ => None,
        })
    }
}

fn invalid(pattern: &str, reason: impl Into<String>) -> Error {
    Error::unusable(format!("invalid path pattern `{pattern}`"), reason)
}

fn rule_builder() -> GitignoreBuilder {
    let mut builder = GitignoreBuilder::new(".");
    builder.allow_unclosed_class(false);
    builder
}

/// Adds one pattern, which is never a comment. `./a` means `/a`; git would accept it and match nothing.
fn add_rule(rules: &mut GitignoreBuilder, pattern: &str) -> Result<()> {
    let (negation, rest) = pattern.strip_prefix('!').map_or(("", pattern), |rest| ("!", rest));
    let (prefix, rest) = match rest.strip_prefix("./").or_else(|| rest.strip_prefix('/')) {
        Some(rest) => ("/", rest),
        None => (if rest.starts_with('#') { "\\" } else { "" }, rest),
    };
    let path = rest.trim_end();
    if path.trim_suffix('/').split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err(invalid(pattern, "it must be relative to the set and not empty, without `.`, `..` or `//`"));
    }
    let added = rules.add_line(None, &format!("{negation}{prefix}{rest}"));
    added.map(drop).map_err(|error| invalid(pattern, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignore_and_exclude_agree() {
        for (pattern, matched, other) in [
            ("*.pid", "sub/app.pid", "app.conf"),
            ("cache", "a/cache/b", "caches"),
            ("uploads/", "a/uploads/x", "upload/x"),
            ("./cache", "cache/x", "a/cache/x"),
            ("/cache/", "cache/x", "a/cache/x"),
            ("run/**", "run/x/y.sock", "run"),
            ("log/?.txt", "log/1.txt", "a/log/1.txt"),
            ("#*#", "a/#b#", "b"),
            ("\\!a", "b/!a", "a"),
            ("*.{a,b}", "d/x.b", "x.c"),
        ] {
            let list = [pattern.to_owned()];
            let ignore = Patterns::new(&Patterns::for_policy(&list, &[]).unwrap()).unwrap();
            let exclude = Excludes::new(b"", &list).unwrap();
            assert!(ignore.ignores(matched) && exclude.matches(matched, false), "{pattern}");
            assert!(!ignore.ignores(other) && !exclude.matches(other, false), "{pattern}");
        }
        for bad in ["a[", "", " ", "/", ".", "./", "../a", "a//b", "!"] {
            let list = [bad.to_owned()];
            assert!(Patterns::for_policy(&list, &[]).is_err() && Excludes::new(b"", &list).is_err(), "{bad}");
        }
    }

    #[test]
    fn list_that_cannot_be_stored_is_refused_before_it_is_compiled() {
        assert!(Patterns::for_policy(&vec!["*.a".to_owned(); IGNORES_MAX], &[]).is_ok());
        // Compiling these would report the unclosed `[`.
        for list in [vec!["[".to_owned(); IGNORES_MAX + 1], vec!["[".repeat(SPEC_BYTES_MAX + 1)]] {
            let reason = Patterns::for_policy(&list, &[]).unwrap_err().to_string();
            assert!(reason.contains("at most 256 patterns"), "{reason}");
        }
    }

    #[test]
    fn stored_patterns_protect_what_they_did_as_globs() {
        let stored = ["*.log", "!keep.log", "#a", "b ", " ", "../c"].map(str::to_owned);
        let patterns = Patterns::new(&Patterns::for_policy(&stored, &stored).unwrap()).unwrap();
        for path in ["keep.log", "!keep.log", "#a", "b ", " /x"] {
            assert!(patterns.ignores(path), "{path}");
        }
        assert!(!patterns.ignores("c") && !Patterns::default().ignores("c"));
        assert!(Patterns::for_policy(&stored[..2], &[]).is_err());
    }

    #[test]
    fn owner_patterns_match_only_from_the_top() {
        let owners = crate::Owners::find("keys=1, ./db=2").unwrap();
        assert_eq!(["keys/a", "db", "sub/keys"].map(|path| owners.of(path).is_some()), [true, true, false]);
    }
}
