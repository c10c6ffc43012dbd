//! Tests `leaseward import`: the command here, and the two translations in the submodules.

mod crm_simulate;
mod keepalived;
mod pacemaker;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use expect_test::expect_file;
use leaseward_http::desired::{Kind, Spec, SpecSource, validate_specs};
use leaseward_import::{Import, Outcome};
use serde_json::Value;
use tempfile::TempDir;

const SAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/import");

/// An import whose specs have passed validation.
struct Imported(Import);

impl Imported {
    fn new(import: Import) -> Self {
        let source =
            |(name, text): &(String, String)| SpecSource::new(Kind::Server, name.clone(), name.clone(), text.clone());
        let errors =
            validate_specs(&import.servers.iter().map(source).collect::<Vec<_>>(), Some(&[]), &|_, _| false).errors;
        assert!(errors.is_empty(), "{errors:?}\n{:?}", import.servers);
        Self(import)
    }

    fn names(&self) -> Vec<&str> {
        self.0.servers.iter().map(|(name, _)| name.as_str()).collect()
    }

    fn spec(&self, name: &str) -> Value {
        let (_, text) = self.0.servers.iter().find(|(own, _)| own == name).expect("the server exists");
        toml::from_str(text).expect("it is TOML")
    }

    /// Returns the servers whose file the cluster refuses.
    fn held(&self) -> Vec<&str> {
        let refused = self.0.servers.iter().filter(|(_, text)| Spec::parse(Kind::Server, text).is_err());
        refused.map(|(name, _)| name.as_str()).collect()
    }

    /// Asserts that each finding which needs work contains one of these texts, and that each text is found.
    #[track_caller]
    fn assert_open(&self, expected: &[&str]) {
        let open = self.0.findings.iter().filter(|finding| finding.outcome >= Outcome::NeedsWork);
        let open: Vec<_> = open.map(ToString::to_string).collect();
        let is_expected = open.iter().all(|finding| expected.iter().any(|text| finding.contains(text)));
        let is_found = expected.iter().all(|text| open.iter().any(|finding| finding.contains(text)));
        assert!(is_expected && is_found, "expected {expected:?}, found {open:#?}");
    }
}

fn folder(files: &[(&str, &str)]) -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    for sample in fs::read_dir(SAMPLES).expect("the samples exist").flatten() {
        fs::copy(sample.path(), dir.path().join(sample.file_name())).expect("copied");
    }
    for (name, text) in files {
        let path = dir.path().join(name);
        fs::create_dir_all(path.with_file_name("")).and_then(|()| fs::write(path, text)).expect("written");
    }
    dir
}

/// Runs the binary, and returns its standard output and error.
#[track_caller]
fn run(dir: &TempDir, line: &str, exit: i32) -> String {
    let mut command = Command::new(crate::binary::path());
    let output = command.args(line.split(' ')).current_dir(dir).env_clear().output().expect("it runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(exit), "{line}: {text}");
    text
}

/// Returns the specs and the report of a folder, each after its name.
fn contents(dir: &Path) -> String {
    let mut paths: Vec<_> =
        fs::read_dir(dir.join("servers")).expect("it has specs").flatten().map(|it| it.path()).collect();
    paths.sort();
    paths.push(dir.join("import-report.txt"));
    let show = |path: &std::path::PathBuf| {
        assert_eq!(fs::metadata(path).expect("it exists").permissions().mode() & 0o077, 0, "it is private");
        let name = path.strip_prefix(dir).expect("it is inside").display();
        format!("== {name}\n{}", fs::read_to_string(path).expect("readable"))
    };
    paths.iter().map(show).collect()
}

#[test]
fn samples_give_valid_folders_and_reports_without_passwords() {
    let samples = [
        ("pair", "keepalived m2.conf m1.conf", 0),
        ("groups", "pacemaker groups.xml", 0),
        ("clones", "pacemaker clones.xml", 0),
        ("shared-disk", "pacemaker shared-disk.xml", 1),
    ];
    for (name, arguments, exit) in samples {
        let dir = folder(&[]);
        let printed = run(&dir, &format!("import {arguments} --to out"), exit);
        let validated = run(&dir, "validate -f out", 0);
        assert_eq!(validated.contains("cannot be applied yet"), exit == 1, "{validated}");

        let json = run(&dir, &format!("import {arguments} --to other --dry-run -o json"), exit);
        let report = fs::read_to_string(dir.path().join("out/import-report.txt")).unwrap();
        assert!(![&printed, &validated, &json, &report].iter().any(|text| text.contains("hunter2")));
        assert!(!dir.path().join("other").exists());
        let golden = format!("{}/tests/cli/import/{name}.txt", env!("CARGO_MANIFEST_DIR"));
        expect_file![golden].assert_eq(&format!("{printed}{}", contents(&dir.path().join("out"))));
    }
}

#[test]
fn import_replaces_nothing_and_a_failure_writes_nothing() {
    let dir = folder(&[("git/README.md", "mine"), ("bad.conf", "vrrp_instance A {\n"), ("file", "")]);
    run(&dir, "import keepalived m1.conf m2.conf --to git", 0);
    fs::write(dir.path().join("git/servers/front.toml"), "edited").unwrap();
    assert!(run(&dir, "import keepalived m1.conf m2.conf --to git", 2).contains("git/servers exists"));
    assert_eq!(fs::read_to_string(dir.path().join("git/servers/front.toml")).unwrap(), "edited");
    assert_eq!(fs::read_dir(dir.path().join("git")).unwrap().count(), 3);

    for (arguments, cause) in [
        ("keepalived m1.conf bad.conf --to out", "bad.conf: line 1: the block"),
        ("keepalived m1.conf missing.conf --to out", "cannot read missing.conf"),
        ("keepalived m1.conf m1.conf --to out", "also belongs to the machine m1"),
        ("keepalived a;b=m1.conf m2.conf --to out", "a machine's name needs"),
        ("keepalived groups.xml --to out", "there is no vrrp_instance"),
        ("keepalived /dev/zero --to out", "larger than 16 MiB"),
        ("pacemaker m1.conf --to out", "this is not XML"),
        ("pacemaker groups.xml --to file/out", "cannot write to file/out"),
    ] {
        let printed = run(&dir, &format!("import {arguments}"), 2);
        assert!(printed.contains("error LW010") && printed.contains(cause), "{arguments}: {printed}");
        assert!(!dir.path().join("out").exists());
    }
}

#[test]
fn each_machine_gets_the_includes_beside_its_own_file() {
    let instance = |priority| format!("vrrp_instance A {{\npriority {priority}\ninclude ../address\n}}\n");
    let main = "include /etc/keepalived/conf.d/*.{conf,inc}\ninclude conf.d/none-*\n";
    let dir = folder(&[
        ("lb1/etc/keepalived/keepalived.conf", main),
        ("lb1/etc/keepalived/conf.d/a.conf", &instance(10)),
        ("lb1/etc/keepalived/conf.d/.hidden.conf", "}"),
        ("lb1/etc/keepalived/conf.d/a.conf.bak", "}"),
        ("lb1/etc/keepalived/address", "virtual_ipaddress { 10.0.0.5 }"),
        ("old/keepalived-lb2.conf", main),
        ("old/conf.d/a.inc", &instance(20)),
        ("old/address", "virtual_ipaddress { 10.0.0.5 }"),
        ("loop.conf", "include loop.conf"),
        ("lost.conf", "vrrp_instance A {\ninclude /dev/zero\ninclude gone/*.conf\n}"),
    ]);
    run(&dir, "import keepalived lb1/etc/keepalived/keepalived.conf old/keepalived-lb2.conf --to out", 0);
    let spec = fs::read_to_string(dir.path().join("out/servers/A.toml")).unwrap();
    assert!(spec.contains(r#"candidates = ["lb2", "lb1"]"#) && spec.contains("10.0.0.5"), "{spec}");

    assert!(run(&dir, "import keepalived loop.conf --to loop", 2).contains("nested more than 32 deep"));
    assert_eq!(run(&dir, "import keepalived lost.conf --to lost", 1).matches("cannot be read here").count(), 2);
}

#[test]
fn advice_names_pages_and_headings_of_the_manual() {
    let root = Path::new(SAMPLES).join("../..");
    for importer in ["keepalived", "pacemaker"] {
        let gaps = fs::read_to_string(root.join(format!("crates/leaseward-import/src/{importer}/gaps.rs"))).unwrap();
        let links: Vec<_> = gaps.split('"').filter(|text| text.contains(".md")).collect();
        assert!(links.len() > 20);
        for link in links {
            let (page, anchor) = link.split_once('#').unwrap_or((link, ""));
            let text = fs::read_to_string(root.join("docs").join(page)).expect(link);
            let slug = |heading: &str| {
                heading.trim_start_matches(['#', ' ']).to_lowercase().replace(',', "").replace(' ', "-")
            };
            assert!(
                anchor.is_empty() || text.lines().any(|line| line.starts_with('#') && slug(line) == anchor),
                "{link}"
            );
        }
    }
}
