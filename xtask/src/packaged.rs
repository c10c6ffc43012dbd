//! Tests, without a build, that each product crate's package has its registry page and the files that its code embeds,
//! and no test program.

use std::fs;
use std::path::{Component, Path, PathBuf};

use serde_json::Value;

use crate::root;
use crate::suites::cargo_output;
use crate::tidy::{files, product_code};

/// Returns the files that `code` in the file `source` embeds, with `..` resolved but links not followed.
fn embedded(source: &Path, code: &str) -> Vec<PathBuf> {
    let calls = ["include_str!(", "include_bytes!(", "include!("].into_iter().flat_map(|call| code.split(call).skip(1));
    let literals = calls.filter_map(|rest| rest.trim_start().strip_prefix('"')?.split('"').next());
    let resolve = |literal| {
        source.with_file_name(literal).components().fold(PathBuf::new(), |path, part| match part {
            Component::ParentDir => path.parent().map(Path::to_owned).unwrap_or_default(),
            part => path.join(part),
        })
    };
    literals.map(resolve).collect()
}

#[test]
fn embedded_paths_are_resolved() {
    let found = embedded(Path::new("/crate/src/lib.rs"), "include_str!(\n\"../../docs/a.md\") include_bytes!(\"b\")");
    assert_eq!(found, ["/docs/a.md", "/crate/src/b"].map(PathBuf::from));
}

#[test]
fn packages_have_a_registry_page_their_embedded_files_and_no_test_program() {
    let metadata = cargo_output(&["metadata", "--locked", "--no-deps", "--format-version=1"]).unwrap();
    let metadata: Value = serde_json::from_str(&metadata).unwrap();
    let published: Vec<_> =
        metadata["packages"].as_array().unwrap().iter().filter(|package| package["publish"].is_null()).collect();
    let mut programs = Vec::new();
    for package in published {
        let (name, manifest) = (package["name"].as_str().unwrap(), package["manifest_path"].as_str().unwrap());
        let dir = Path::new(manifest).parent().unwrap();
        let list = cargo_output(&["package", "--list", "--allow-dirty", "--offline", "--package", name]).unwrap();
        let packaged: Vec<_> = list.lines().map(|file| dir.join(file)).collect();

        // crates.io accepts at most five of each.
        for key in ["keywords", "categories"] {
            assert!((1..=5).contains(&package[key].as_array().unwrap().len()), "{name} needs one to five {key}");
        }
        let targets = package["targets"].as_array().unwrap().iter();
        let targets = targets.filter(|target| target["kind"][0] == "bin" || target["kind"][0] == "test");
        let shipped = targets.filter(|target| packaged.contains(&target["src_path"].as_str().unwrap().into()));
        programs.extend(shipped.map(|target| target["name"].as_str().unwrap()));

        let mut needed = ["LICENSE-APACHE", "LICENSE-MIT", "README.md"].map(|file| dir.join(file)).to_vec();
        for source in files(&dir.join("src"), "rs") {
            let name = source.strip_prefix(root()).unwrap().display().to_string();
            needed.extend(embedded(&source, &product_code(&name, &fs::read_to_string(&source).unwrap())));
        }
        if dir.ends_with("leaseward-cli") {
            let pages = files(&root().join("docs/errors"), "md");
            needed.extend(pages.iter().map(|page| dir.join("errors").join(page.file_name().unwrap())));
        }
        needed.retain(|file| !packaged.contains(file));
        assert!(needed.is_empty(), "{} is packaged without {needed:?}: link them into the crate", dir.display());
    }
    assert_eq!(programs, ["leaseward"]);
}
