//! Checks that short elections and bounds on time appear only in modules named `timed` or `alone` (tests/README.md).
//!
//! This scan covers what a test can do without the harness. `leaseward_tests::short_times` checks the rest at run time.

use std::fs;
use std::path::Path;

const MODULES: [&str; 2] = ["timed", "alone"];

/// Returns how to avoid the short time that a line relies on, if there is one.
fn advice(line: &str) -> Option<&'static str> {
    if line.contains("TestCluster::start(") && !line.contains("TestCluster::start(1)") {
        Some("start one node")
    } else if ["fast()", "\"fast\""].iter().any(|text| line.contains(text)) {
        Some("keep the default elections")
    } else if line.contains("assert") && line.contains("elapsed() <") {
        Some("call `assert_within` with a bound of 10 s or more")
    } else {
        None
    }
}

/// Returns the number of each such line outside the modules, with its advice. The source must be formatted.
fn violations(source: &str) -> Vec<(usize, &'static str)> {
    let (mut found, mut is_exempt) = (Vec::new(), false);
    for (number, line) in (1..).zip(source.lines()) {
        if is_exempt {
            is_exempt = line != "}";
        } else if MODULES.iter().any(|module| line == format!("mod {module} {{")) {
            is_exempt = true;
        } else if let Some(advice) = advice(line) {
            found.push((number, advice));
        }
    }
    found
}

fn scan(dir: &Path, problems: &mut Vec<String>) {
    for entry in fs::read_dir(dir).expect("readable") {
        let path = entry.expect("readable").path();
        let module = path.file_stem().and_then(|stem| stem.to_str()).expect("a name");
        if MODULES.contains(&module) || module == "timed_rule" {
            continue;
        }
        if path.is_dir() {
            scan(&path, problems);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            for (line, advice) in violations(&fs::read_to_string(&path).expect("readable")) {
                problems.push(format!("{}:{line}: {advice}, or move the test into `mod timed`", path.display()));
            }
        }
    }
}

#[test]
fn short_elections_and_bounds_are_only_in_timed_modules() {
    let mut problems = Vec::new();
    scan(&Path::new(env!("CARGO_MANIFEST_DIR")).join("it"), &mut problems);
    assert!(problems.is_empty(), "a busy machine can miss these times:\n{}", problems.join("\n"));
}

#[test]
fn scan_exempts_only_the_lines_inside_the_module() {
    for line in ["TestCluster::start(3)", "node.fast()", "profile: \"fast\"", "assert!(began.elapsed() < SECOND)"] {
        let source = format!("{line}\nmod timed {{\n    {line}\n}}\n{line}\nTestCluster::start(1)");
        let lines: Vec<_> = violations(&source).into_iter().map(|(number, _)| number).collect();
        assert_eq!(lines, [1, 5], "{line}");
    }
}
