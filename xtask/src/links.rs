//! Checks that the relative links in Markdown files lead to existing files and headings.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::tidy::files;

/// Returns the broken links.
pub(crate) fn problems(root: &Path) -> Vec<String> {
    let mut problems = Vec::new();
    let mut pages = ["benches", "config", "crates", "docs", "tests"].map(|dir| files(&root.join(dir), "md")).concat();
    pages.extend(["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"].map(|name| root.join(name)));
    // A crate may embed a page through a symlink. Its links are relative to the real file.
    let pages: BTreeSet<_> = pages.iter().filter_map(|page| page.canonicalize().ok()).collect();
    for page in pages {
        let text = fs::read_to_string(&page).unwrap_or_default();
        let broken = targets(&text).filter(|link| !resolves(&page, link));
        problems.extend(broken.map(|link| format!("{} has a broken link: {link}", page.display())));
    }
    problems
}

/// Returns the targets of the relative links in a Markdown text.
pub(crate) fn targets(text: &str) -> impl Iterator<Item = &str> {
    text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0)).filter(|link| !link.contains(':'))
}

fn resolves(page: &Path, link: &str) -> bool {
    let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    if fragment.is_empty() || target.extension().is_none_or(|extension| extension != "md") {
        return target.exists();
    }
    let text = fs::read_to_string(target).unwrap_or_default();
    text.lines().any(|line| line.starts_with('#') && anchor(line) == fragment)
}

/// Returns the anchor that GitHub gives to a heading.
fn anchor(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_files_and_headings_are_broken_links() {
        let page = crate::root().join("docs/ARCHITECTURE.md");
        let links = ["#invariants", "../README.md", "#no-such-heading", "no-such-page.md"];
        assert_eq!(links.map(|link| resolves(&page, link)), [true, true, false, false]);
    }
}
