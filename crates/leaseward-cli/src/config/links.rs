//! Finds the symbolic links of a new version that may dangle on members.
//!
//! A target counts as present if any overlay has it, a template renders it, or `ignore` leaves it to a program.

use std::collections::HashMap;
use std::path::Path;

use leaseward_http::model::SetPolicy;
use leaseward_sync::patterns::Patterns;

/// The kernel follows at most this many links in one path.
const HOPS_MAX: usize = 40;

/// A path of a version, with its target if it is a link.
pub(super) type Entry<'a> = (&'a str, Option<&'a str>);

/// Links that may dangle, each as `PATH -> TARGET`.
#[derive(Debug, Default)]
pub(super) struct DanglingLinks {
    /// The version lacks the target.
    pub(super) missing: Vec<String>,
    /// The target is an absolute path into the source directory.
    pub(super) into_source: Vec<String>,
    /// The target is elsewhere on the member.
    pub(super) outside: Vec<String>,
}

impl DanglingLinks {
    /// Of the links that leave the set, finds only those that `is_changed` accepts.
    pub(super) fn find(
        entries: &[Entry<'_>],
        source: Option<&Path>,
        policy: &SetPolicy,
        is_changed: &dyn Fn(&str) -> bool,
    ) -> Self {
        let mut dangling = Self::default();
        if entries.iter().all(|(_, target)| target.is_none()) {
            return dangling;
        }
        let ignore = Patterns::new(&policy.ignore).unwrap_or_default();
        let source = source.and_then(|source| source.canonicalize().ok());
        let tree: HashMap<_, _> = entries.iter().map(|entry| (installed_path(*entry, policy), entry.1)).collect();
        for entry in entries {
            let (path, Some(target)) = *entry else { continue };
            let (link, installed) = (format!("{path} -> {target}"), installed_path(*entry, policy));
            if let Some(inside) = source.as_deref().and_then(|source| path_in(source, Path::new(target))) {
                let to_root = "../".repeat(installed.matches('/').count());
                dangling
                    .into_source
                    .extend(is_changed(path).then(|| format!("{link} (use {to_root}{})", inside.display())));
                continue;
            }
            match resolves(&tree, &ignore, installed, target) {
                Some(true) => {}
                Some(false) => dangling.missing.push(link),
                None => dangling.outside.extend(is_changed(path).then_some(link)),
            }
        }
        dangling
    }
}

/// Returns an entry's path on a member.
fn installed_path<'a>((path, target): Entry<'a>, policy: &SetPolicy) -> &'a str {
    let overlay = path.split_once('/').filter(|(top, _)| policy.overlays && top.starts_with('@') && top.contains('='));
    let path = overlay.map_or(path, |(_, rest)| rest);
    path.strip_suffix(".tmpl").filter(|_| policy.templates && target.is_none()).unwrap_or(path)
}

/// Returns where an absolute target is in `source`, which it may name through a link.
fn path_in<'a>(source: &Path, target: &'a Path) -> Option<&'a Path> {
    let is_source = |parent: &&Path| parent.is_absolute() && parent.canonicalize().is_ok_and(|parent| parent == source);
    let inside = target.strip_prefix(target.ancestors().find(is_source)?).ok()?;
    Some(if inside.is_empty() { Path::new(".") } else { inside })
}

/// Returns whether the link at `path` leads to an entry of `tree`, or `None` if it leaves the tree.
fn resolves(tree: &HashMap<&str, Option<&str>>, ignore: &Patterns, path: &str, target: &str) -> Option<bool> {
    let (mut reached, mut left): (Vec<_>, Vec<_>) = (path.split('/').collect(), Vec::new());
    let mut link = Some(target);
    for _ in 0..=HOPS_MAX {
        let Some(target) = link.take() else { return Some(true) };
        if target.starts_with('/') {
            return None;
        }
        reached.pop();
        left.extend(target.rsplit('/').filter(|part| !matches!(*part, "" | ".")));
        while link.is_none()
            && let Some(part) = left.pop()
        {
            if part == ".." {
                reached.pop()?;
                continue;
            }
            reached.push(part);
            let Some(entry) = tree.get(reached.join("/").as_str()) else {
                reached.extend(left.iter().rev());
                return Some(ignore.ignores(&reached.join("/")));
            };
            link = *entry;
        }
    }
    Some(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_resolved_in_the_tree_that_members_get() {
        let policy = SetPolicy::from_toml("templates = true\noverlays = true\nignore = ['*.pid']").unwrap();
        let source = tempfile::tempdir().unwrap();
        let counts = |target: &str| {
            let mut entries = ["d", "d/a", "b.tmpl", "@x=y", "@x=y/c"].map(|path| (path, None)).to_vec();
            entries.extend([("alias", Some("d")), ("@x=y/d/link", Some(target))]);
            let dangling = DanglingLinks::find(&entries, Some(source.path()), &policy, &|_| true);
            [dangling.missing.len(), dangling.into_source.len(), dangling.outside.len()]
        };
        for target in ["a", "..", "../alias/./a", "../b", "../c", "run/x.pid"] {
            assert_eq!(counts(target), [0, 0, 0], "{target}");
        }
        for target in ["b", "link", "../b.tmpl", "../alias/none", "../@x=y/c"] {
            assert_eq!(counts(target), [1, 0, 0], "{target}");
        }
        assert_eq!(counts(source.path().join("d/a").to_str().unwrap()), [0, 1, 0]);
        assert_eq!(["/usr/share/x", "../../x"].map(counts), [[0, 0, 1]; 2]);
    }
}
