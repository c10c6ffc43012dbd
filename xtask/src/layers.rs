//! Checks the order of the folders inside each crate: a folder must not import one that is listed after it.
//!
//! The lists are the last column of the table of crates in `docs/ARCHITECTURE.md`, so the page and the check agree.

use std::collections::BTreeMap;

use crate::cycles;

/// Returns a crate's folders, lowest first: every code span in its row's last column, except the names of files.
pub(crate) fn listed<'a>(page: &'a str, package: &str) -> Result<Vec<&'a str>, String> {
    let mut rows = page.lines().skip_while(|line| !line.ends_with("| Folders, lowest first |"));
    let row =
        rows.by_ref().take_while(|line| line.starts_with('|')).find(|row| row.starts_with(&format!("| `{package}` |")));
    let cell = row.and_then(|row| row.rsplit('|').nth(1));
    let cell = cell.ok_or_else(|| format!("docs/ARCHITECTURE.md lacks {package} in its table of crates"))?;
    Ok(cell.split('`').skip(1).step_by(2).filter(|span| !span.ends_with(".rs")).collect())
}

/// Returns the upward imports among `files`, which maps paths below a crate's `src` to their product code, and the
/// layers that do not exist.
pub(crate) fn problems(layers: &[&str], files: &BTreeMap<String, String>) -> Vec<String> {
    let mut problems = Vec::new();
    let imports = cycles::imported_modules(files);
    let folder = |file: &'_ str| file.split(['/', '.']).next().unwrap_or_default().to_owned();
    for (file, code) in files {
        let Some(level) = layers.iter().position(|layer| *layer == folder(file)) else { continue };
        for layer in &layers[level + 1..] {
            // The resolved imports omit re-exports, and a layer that is a re-export of another crate's module.
            let is_named = ["::", ";"].iter().any(|end| code.contains(&format!("crate::{layer}{end}")));
            if is_named || imports[file.as_str()].contains(layer) {
                problems.push(format!("{file} imports `{layer}`, which is a higher layer"));
            }
        }
    }

    let reexports = files.get("lib.rs").into_iter().flat_map(|code| code.lines()).filter(|line| line.contains("use "));
    let reexported: Vec<_> = reexports.flat_map(|line| line.split([' ', ':', '{', '}', ',', ';'])).collect();
    let exists = |layer: &str| files.keys().any(|file| folder(file) == layer) || reexported.contains(&layer);
    let missing = layers.iter().filter(|layer| !exists(layer));
    problems.extend(missing.map(|layer| format!("docs/ARCHITECTURE.md lists `{layer}`, which does not exist")));
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(low: &str, high: &str) -> Vec<String> {
        let files = [("lib.rs", "pub use high::High;"), ("low.rs", ""), ("low/a.rs", low), ("high.rs", high)];
        problems(&["low", "high"], &files.map(|(file, code)| (file.to_owned(), code.to_owned())).into())
    }

    #[test]
    fn upward_import_is_reported_however_it_is_written() {
        for low in [
            "use crate::high::High;",
            "pub use crate::high::High;",
            "use crate::{high, other};",
            "use super::super::high::High;",
            "use crate::High;",
        ] {
            assert_eq!(check(low, ""), ["low/a.rs imports `high`, which is a higher layer"], "{low}");
        }
        assert_eq!(check("use other::high::High;", "use crate::low::a::A;"), [""; 0]);
    }

    #[test]
    fn layers_are_those_of_the_page_and_must_exist() {
        let page =
            "| Crate | Job | Folders, lowest first |\n|---|---|---|\n| `a` | `x` | `low`, `high`; see `lib.rs` |\n";
        assert_eq!(listed(page, "a"), Ok(vec!["low", "high"]));
        listed(page, "b").unwrap_err();
        assert_eq!(problems(&["gone"], &BTreeMap::new()), ["docs/ARCHITECTURE.md lists `gone`, which does not exist"]);
    }
}
