//! Tests `leaseward validate`, the loader that `apply` shares, and the JSON Schemas.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use expect_test::expect_file;
use leaseward_http::desired::{Kind, Spec, SpecSource, validate_specs};
use leaseward_test_support::left_out;
use tempfile::TempDir;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const SERVER: &str = "command = ['true']";

fn folder(files: &[(&str, &str)]) -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    for (name, text) in files {
        let path = dir.path().join(name);
        fs::create_dir_all(path.with_file_name("")).and_then(|()| fs::write(path, text)).expect("written");
    }
    dir
}

fn validate(dir: &TempDir, path: &str, exit: i32) -> String {
    let output = Command::new(crate::binary::path())
        .args(["validate", "-f", path])
        .current_dir(dir)
        .env_clear()
        .output()
        .expect("it runs");
    let report = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(exit), "{report}");
    report
}

#[test]
fn every_error_is_reported_once_at_its_line() {
    // In the fixture, `== PATH` begins a file, and `#! TEXT` marks a line whose error contains the text.
    let fixture = fs::read_to_string(format!("{ROOT}/crates/leaseward-cli/tests/cli/invalid-specs.txt")).unwrap();
    let files: Vec<_> = fixture.split("== ").filter_map(|file| file.split_once('\n')).collect();
    let report = validate(&folder(&files), ".", 2);
    for (name, text) in files {
        for (number, line) in (1..).zip(text.lines()) {
            let Some((_, cause)) = line.split_once("#! ") else { continue };
            let location = format!("{name}: line {number}: ");
            assert!(
                report.lines().any(|it| it.contains(&location) && it.contains(cause)),
                "{location}{cause}\n{report}"
            );
        }
    }
    assert!(report.contains(&format!(" has {} errors", fixture.matches("#! ").count())), "{report}");
}

#[test]
fn misplaced_and_unreadable_files_are_reported() {
    let names =
        ["web.toml", "server/a.toml", "servers/b.TOML", "servers/c.yaml", "misc/d.toml", ".e.toml", "README.md"];
    let dir = folder(&names.map(|name| (name, SERVER)));
    symlink("nowhere", dir.path().join("timers")).unwrap();
    symlink(".", dir.path().join("servers/loop")).unwrap();
    let report = validate(&dir, ".", 2);
    for text in
        ["5 errors", "web.toml:", "/server:", "b.TOML:", "timers:", "loop:", "c.yaml is ignored", "misc is ignored"]
    {
        assert!(report.contains(text), "{text}\n{report}");
    }
    assert!(validate(&folder(&[]), ".", 2).contains("no specs"));
}

#[test]
fn single_file_gets_its_kind_from_its_folder_or_keys() {
    for (name, text, kind) in [
        ("a.toml", "\u{feff}command = ['true']\r\nafter = ['elsewhere']\r\n", Kind::Server),
        ("notify/a.toml", "command = ['/bin/true']", Kind::Receiver),
        ("timers/a/b.toml", "every = '1h'", Kind::Timer),
        ("policy.toml", "drift = 'repair'", Kind::Set),
        ("policy.toml", "voters_max = 1", Kind::Policy),
    ] {
        assert!(validate(&folder(&[(name, text)]), name, 0).contains(&format!("valid {kind} spec")), "{text}");
    }
    validate(&folder(&[("web.toml", "candidates = ['m1']")]), "web.toml", 2);
}

fn source(kind: Kind, name: &str, text: &str) -> SpecSource {
    SpecSource::new(kind, name.into(), name.into(), text.into())
}

#[test]
fn specs_follow_their_dependencies() {
    let sources = [
        source(Kind::Server, "a", "command = ['true']\nwith = 'service/b'"),
        source(Kind::Service, "b", "candidates = ['c']\nactivate = ['x']\ndeactivate = ['y']"),
        source(Kind::Server, "c", "command = ['true']\nafter = ['d']"),
        source(Kind::Server, "d", SERVER),
        source(Kind::Set, "e", ""),
    ];
    let report = validate_specs(&sources, Some(&[]), &|_, _| true);
    assert_eq!(report.specs.iter().map(|it| it.name.as_str()).collect::<String>(), "edcba", "{report:?}");
}

#[test]
fn live_objects_count_unless_they_are_pruned() {
    let address = "vips = [{ ip = '10.0.0.1' }]";
    let live = [("db".to_owned(), Spec::parse(Kind::Server, address).unwrap())];
    let errors = |name, text| {
        [true, false].map(|is_retained| {
            validate_specs(&[source(Kind::Server, name, text)], Some(&live), &|_, _| is_retained).errors.len()
        })
    };
    assert_eq!(errors("app", "command = ['true']\nafter = ['db']"), [0, 1]);
    assert_eq!(errors("app", address), [1, 0]);
    assert_eq!(errors("db", address), [0, 0]);
}

#[test]
fn real_validator_accepts_every_example_and_rejects_bad_specs() {
    if !Command::new("python3").args(["-c", "import jsonschema, tomllib"]).output().is_ok_and(|it| it.status.success())
    {
        return left_out!("it needs Python 3.11 with jsonschema");
    }
    let script = format!("{ROOT}/tests/clients/spec_schemas.py");
    let output = Command::new("python3").arg(script).arg(ROOT).arg(crate::binary::path()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// The command that regenerates the references selects this module by its name.
mod reference {
    use super::*;

    #[test]
    fn shipped_schemas_match_the_types() {
        for kind in ["server", "service", "timer", "set", "notify", "policy"] {
            let output = Command::new(crate::binary::path()).args(["validate", "--schema", kind]).output().unwrap();
            expect_file![format!("{ROOT}/config/schemas/{kind}.schema.json")]
                .assert_eq(&String::from_utf8_lossy(&output.stdout));
        }
    }
}
