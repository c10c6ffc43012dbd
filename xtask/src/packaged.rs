//! Tests, without a build, that each product crate's package has the files that its code embeds.

use std::fs;
use std::path::{Component, Path, PathBuf};
use std::process::Command;

use crate::root;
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
fn packages_contain_their_embedded_files() {
    for entry in fs::read_dir(root().join("crates")).unwrap() {
        let dir = entry.unwrap().path();
        let mut list = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".into()));
        let list = list.args(["package", "--list", "--allow-dirty", "--offline"]).current_dir(&dir).output().unwrap();
        assert!(list.status.success(), "{}", String::from_utf8_lossy(&list.stderr));
        let packaged: Vec<_> = String::from_utf8_lossy(&list.stdout).lines().map(|file| dir.join(file)).collect();

        let mut needed = vec![dir.join("LICENSE-APACHE"), dir.join("LICENSE-MIT")];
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
}
