//! Checks that the manual's relative links lead to existing files and headings.

use std::fs;
use std::path::Path;

use crate::tidy::files;

/// Returns the broken links.
pub(crate) fn problems(root: &Path) -> Vec<String> {
    let mut pages = files(&root.join("docs"), "md");
    pages.extend(["README.md", "CONTRIBUTING.md"].map(|name| root.join(name)));
    let mut problems = Vec::new();
    for page in pages {
        let text = fs::read_to_string(&page).unwrap_or_default();
        let links = text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
        let broken = links.filter(|link| !link.contains("://") && !resolves(&page, link));
        problems.extend(broken.map(|link| format!("{} has a broken link: {link}", page.display())));
    }
    problems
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
