//! Source checks that the compiler and clippy do not make.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use crate::{cycles, layers};

/// Library names, each with the folder or file that may use it.
const RESTRICTED_NAMES: &[(&str, &str)] = &[
    ("sled", "crates/leaseward-raft/src/storage/sled_store.rs"),
    ("bincode", "crates/leaseward-raft-proto/src/codec.rs"),
    ("ciborium", "crates/leaseward-state/src/doc.rs"),
    // Both Raft crates.
    ("openraft", "crates/leaseward-raft"),
];

/// Parts of the released encodings that hide one value in another field.
const HIDDEN: &[&str] = &[
    "\"/dev/null/",
    "\"leaseward=options",
    "\"leaseward=labels",
    "links//any",
    "; output: ",
    "LEASEWARD_SUCCESS_CODES=",
    "LEASEWARD_CHECK_CONTEXT=",
    "\"unknown:\"",
];

/// The folder that alone knows those encodings.
const FORMAT: &str = "crates/leaseward-state/src/format/";

/// The one file that spells out error codes.
const CODES: &str = "crates/leaseward-state/src/code.rs";

/// Returns a description of each problem.
pub(crate) fn problems(root: &Path) -> Vec<String> {
    let mut problems = Vec::new();
    let mut codes = BTreeSet::new();
    let mut crates = BTreeMap::<String, BTreeMap<String, String>>::new();
    for dir in ["crates", "tests", "benches", "xtask"] {
        for path in files(&root.join(dir), "rs") {
            let text = fs::read_to_string(&path).unwrap_or_default();
            let name = path.trim_prefix(root).display().to_string();
            problems.extend(file_problems(&name, &text));
            if let Some((package, file)) = name.split_once("/src/") {
                let code = if package == "xtask" { without_tests(&text) } else { product_code(&name, &text) };
                crates.entry(package.into()).or_default().insert(file.into(), code);
            }
            if name.contains("/src/") && !name.starts_with("xtask") {
                codes.extend(codes_in(&text));
            }
        }
    }
    let architecture = fs::read_to_string(root.join("docs/ARCHITECTURE.md")).unwrap_or_default();
    for (package, files) in crates {
        problems.extend(cycles::find(&files).iter().map(|cycle| format!("{package} has an import cycle: {cycle}")));
        match package.strip_prefix("crates/").map(|name| layers::listed(&architecture, name)) {
            Some(Ok(listed)) => {
                problems.extend(layers::problems(&listed, &files).iter().map(|found| format!("{package}: {found}")));
            }
            Some(Err(reason)) => problems.push(reason),
            None => {}
        }
    }
    problems.extend(without_page(root, &codes));
    problems
}

/// Returns the files below `dir` whose extension is `suffix`.
pub(crate) fn files(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let Ok(entries) = fs::read_dir(dir) else { return found };
    for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
        if path.is_dir() && path.file_name().is_some_and(|name| name != "target") {
            found.extend(files(&path, suffix));
        } else if path.extension().is_some_and(|extension| extension == suffix) {
            found.push(path);
        }
    }
    // Ascending names, so that the report is the same everywhere.
    found.sort();
    found
}

fn file_problems(name: &str, text: &str) -> Vec<String> {
    let mut problems = Vec::new();
    // This file is full of the words that it looks for.
    if name.ends_with("xtask/src/tidy.rs") {
        return problems;
    }
    if !text.starts_with("//!") {
        problems.push(format!("{name} does not open with `//!`: what is it for?"));
    }
    for (symbol, allowed_path) in RESTRICTED_NAMES {
        let is_mentioned = text.lines().any(|line| names(line, symbol));
        if is_mentioned && !name.starts_with(allowed_path) {
            problems.push(format!("{name} names `{symbol}`, which belongs to {allowed_path}"));
        }
    }
    for (symbol, reason) in [
        ("#[ignore", "a test that does not run is no test"),
        ("todo!(", "make the real thing"),
        ("unimplemented!(", "make the real thing"),
    ] {
        if text.contains(symbol) {
            problems.push(format!("{name} holds `{symbol}`: {reason}"));
        }
    }
    let code = product_code(name, text);
    if let Some(marker) = HIDDEN.iter().find(|marker| code.contains(**marker) && !name.starts_with(FORMAT)) {
        problems
            .push(format!("{name} spells `{marker}`, which belongs in {FORMAT}: give the value a field of its own"));
    }
    if name != CODES && codes_in(&code).iter().any(|found| found != "LW0000" && code.contains(&format!("\"{found}"))) {
        problems.push(format!("{name} writes an error code as a string: use `leaseward_state::Code`"));
    }
    if name.starts_with("crates/leaseward-state/src") && (text.contains("HashMap") || text.contains("tokio::")) {
        problems.push(format!("{name} names a HashMap or tokio: the state is pure"));
    }
    problems
}

/// Returns the lines of a file that ship: no tests, comments or attributes.
pub(crate) fn product_code(name: &str, text: &str) -> String {
    if name.starts_with("crates/") && !name.contains("tests") { without_tests(text) } else { String::new() }
}

fn without_tests(text: &str) -> String {
    let lines = text.lines().take_while(|line| !line.ends_with("mod tests {")).map(str::trim_start);
    lines.filter(|line| !line.starts_with("//") && !line.starts_with("#[")).collect::<Vec<_>>().join("\n")
}

/// Returns whether a line of code names a crate: in a path, or in a `use` of its own.
fn names(line: &str, symbol: &str) -> bool {
    let line = line.trim_start();
    if line.starts_with("//") {
        return false;
    }
    let is_part = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(symbol).any(|(at, _)| {
        let (before, after) = (&line[..at], &line[at + symbol.len()..]);
        let is_used = after.starts_with("::") || (before.trim_end().ends_with("use") && !after.starts_with(is_part));
        is_used && !before.ends_with(is_part)
    })
}

/// Returns the codes that have no page.
fn without_page(root: &Path, codes: &BTreeSet<String>) -> Vec<String> {
    // Only crash tests use this code, so a released build never reports it.
    let codes = codes.iter().filter(|code| *code != "LW0000");
    let missing = codes.filter(|code| !root.join("docs/errors").join(format!("{code}.md")).is_file());
    missing.map(|code| format!("{code} has no page: docs/errors/{code}.md")).collect()
}

/// Returns the error codes that a text names.
fn codes_in(text: &str) -> BTreeSet<String> {
    let bytes = text.as_bytes();
    let mut codes = BTreeSet::new();
    for (at, _) in text.match_indices("LW") {
        if let Some(code) = bytes.get(at..at + 6)
            && code[2..].iter().all(u8::is_ascii_digit)
        {
            codes.insert(String::from_utf8_lossy(code).into_owned());
        }
    }
    codes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(name: &str, text: &str) -> usize {
        file_problems(name, text).len()
    }

    #[test]
    fn each_rule_detects_a_violation() {
        let good = "//! What it is for.\n";
        assert_eq!(count("crates/x/src/a.rs", good), 0);
        let hidden = format!("{good}const C: &str = \"/dev/null/group\";\n");
        assert_eq!((count("crates/x/src/a.rs", &hidden), count(&format!("{FORMAT}a.rs"), &hidden)), (1, 0));
        let literal = format!("{good}const C: &str = \"LW0404\";\n");
        assert_eq!((count("crates/x/src/a.rs", &literal), count("crates/x/tests/a.rs", &literal)), (1, 0));
        assert_eq!(count("crates/x/src/a.rs", "fn f() {}\n"), 1, "no header");
        assert_eq!(count("crates/x/src/a.rs", &format!("{good}use sled::Db;\n")), 1, "sled elsewhere");
        assert_eq!(count("crates/leaseward-raft/src/storage/sled_store.rs", &format!("{good}use sled::Db;\n")), 0);
        assert_eq!(count("crates/leaseward/src/a.rs", &format!("{good}use openraft::Raft;\n")), 1);
        assert_eq!(count("crates/x/src/a.rs", &format!("{good}    let x = bincode::serialize(&y);\n")), 1);
        assert_eq!(
            count("crates/x/src/a.rs", &format!("{good}// as bincode::serialize does\n")),
            0,
            "allowed in a comment"
        );
        assert_eq!(
            count("crates/x/src/a.rs", &format!("{good}use leaseward_raft::storage::sled_store::SledStore;\n")),
            0
        );
        assert_eq!(count("crates/x/src/a.rs", &format!("{good}use sled as s;\n")), 1);
        assert_eq!(count("crates/x/src/a.rs", &format!("{good}#[ignore]\n")), 1);
        assert_eq!(count("crates/x/src/a.rs", &format!("{good}#[ignore = \"slow\"]\n")), 1);
        assert_eq!(count("crates/x/src/a.rs", &format!("{good}fn f() {{ todo!() }}\n")), 1);
        assert_eq!(count("crates/x/src/a.rs", &format!("{good}fn f() {{ unimplemented!() }}\n")), 1);
        assert_eq!(count("crates/leaseward-state/src/a.rs", &format!("{good}use tokio::time;\n")), 1);
        assert_eq!(count("crates/leaseward-state/src/a.rs", &format!("{good}use std::collections::HashMap;\n")), 1);
    }

    #[test]
    fn codes_are_found() {
        let found: Vec<_> = codes_in("\"LW0412\" and LW0203, not LWxxxx or LW12").into_iter().collect();
        assert_eq!(found, ["LW0203", "LW0412"]);
    }

    #[test]
    fn a_code_without_a_page_is_found() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask lies in the workspace");
        let codes = codes_in("LW0203 LW9999 LW0000");
        assert_eq!(without_page(root, &codes), ["LW9999 has no page: docs/errors/LW9999.md"]);
    }

    #[test]
    fn this_tree_is_tidy() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask lies in the workspace");
        assert_eq!(problems(root), Vec::<String>::new());
    }
}
