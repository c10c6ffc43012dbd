//! Checks the layering of the crates and their external dependencies.
//!
//! A crate imports only lower layers. The state machine depends on nothing that uses a clock or a socket. The build
//! needs no cmake, no OpenSSL and no unlisted licence.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// Each of our crates with the ones that it may import.
const LAYERS: &[(&str, &[&str])] = &[
    ("leaseward-state", &[]),
    ("leaseward-os", &[]),
    ("leaseward-raft-proto", &["leaseward-state", "leaseward-os"]),
    ("leaseward-postgres", &["leaseward-state", "leaseward-os"]),
    ("leaseward-raft", &["leaseward-state", "leaseward-os", "leaseward-raft-proto", "leaseward-postgres"]),
    ("leaseward-failover", &["leaseward-state"]),
    ("leaseward-machine", &["leaseward-state", "leaseward-os"]),
    ("leaseward-sync", &["leaseward-state", "leaseward-os"]),
    ("leaseward-import", &["leaseward-state", "leaseward-os"]),
    ("leaseward-etcd", &["leaseward-state", "leaseward-os", "leaseward-raft"]),
    (
        "leaseward-core",
        &[
            "leaseward-state",
            "leaseward-os",
            "leaseward-raft-proto",
            "leaseward-raft",
            "leaseward-failover",
            "leaseward-machine",
            "leaseward-sync",
        ],
    ),
    (
        "leaseward-http",
        &[
            "leaseward-core",
            "leaseward-state",
            "leaseward-os",
            "leaseward-raft",
            "leaseward-failover",
            "leaseward-sync",
        ],
    ),
    ("leaseward", &["leaseward-core", "leaseward-etcd", "leaseward-http"]),
    (
        "leaseward-cli",
        &[
            "leaseward-core",
            "leaseward",
            "leaseward-http",
            "leaseward-etcd",
            "leaseward-import",
            "leaseward-os",
            "leaseward-state",
            "leaseward-raft",
            "leaseward-failover",
            "leaseward-machine",
            "leaseward-sync",
        ],
    ),
    ("xtask", &[]),
];

/// What the state machine may import: nothing that reads a clock, a disk or randomness. `serde_json` encodes the options
/// of a server spec.
const PURE: &[&str] = &["ciborium", "imbl", "serde", "serde_json", "thiserror"];

/// Packages that must not be in the build, and why.
const BANNED: &[(&str, &str)] = &[
    ("openssl-sys", "a fresh Debian with gcc must do"),
    ("aws-lc-sys", "a fresh Debian with gcc must do"),
    ("cmake", "a fresh Debian with gcc must do"),
    ("serde_yaml", "unsound and unmaintained"),
    ("async-std", "unmaintained"),
];

/// Where packages may come from.
const CRATES_IO: &str = "registry+https://github.com/rust-lang/crates.io-index";

/// Licences that may be in the binary.
const LICENCES: &[&str] = &[
    "MIT",
    "Apache-2.0",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "ISC",
    "Zlib",
    "Unicode-3.0",
    "CC0-1.0",
    "MPL-2.0",
    "MPL-2.0+",
    "BSL-1.0",
    "0BSD",
    "Unlicense",
    "MIT-0",
];

/// Returns a description of each problem.
pub(crate) fn problems(root: &Path) -> Vec<String> {
    let output = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".into()))
        .args(["metadata", "--format-version", "1", "--locked", "--filter-platform", "x86_64-unknown-linux-gnu"])
        .current_dir(root)
        .output();
    let metadata: Option<Value> = output
        .ok()
        .filter(|output| output.status.success())
        .and_then(|output| serde_json::from_slice(&output.stdout).ok());
    match metadata {
        Some(metadata) => {
            // Informational only: duplicates cost build time and size, but are not errors.
            println!("packages that stand twice: {}", duplicates(&metadata).join(", "));
            violations(&metadata)
        }
        None => vec!["cargo metadata --locked fails: is Cargo.lock up to date?".into()],
    }
}

fn violations(metadata: &Value) -> Vec<String> {
    let none = Vec::new();
    let mut problems = Vec::new();
    let layers: BTreeMap<_, _> = LAYERS.iter().copied().collect();
    for package in metadata["packages"].as_array().unwrap_or(&none) {
        let name = package["name"].as_str().unwrap_or_default();
        if let Some((_, reason)) = BANNED.iter().find(|(banned, _)| *banned == name) {
            problems.push(format!("{name} is in the build: {reason}"));
        }
        let is_workspace = package["source"].is_null();
        if !is_workspace && !package["source"].as_str().is_some_and(|source| source.starts_with(CRATES_IO)) {
            problems.push(format!("{name} comes from {}, not from crates.io", package["source"]));
        }
        if !is_workspace && !is_allowed(package["license"].as_str().unwrap_or_default()) {
            problems.push(format!("{name} has the licence {}", package["license"]));
        }
        let Some(allowed) = layers.get(name).filter(|_| is_workspace) else { continue };
        for dependency in package["dependencies"].as_array().unwrap_or(&none) {
            let kind = dependency["kind"].as_str().unwrap_or("normal");
            let imported = dependency["name"].as_str().unwrap_or_default();
            let is_workspace = imported.starts_with("leaseward");
            if kind == "normal" && is_workspace && !allowed.contains(&imported) {
                problems.push(format!("{name} imports {imported}: a crate may import only lower layers"));
            }
            if kind == "normal" && name == "leaseward-state" && !PURE.contains(&imported) {
                problems.push(format!("leaseward-state imports {imported}: it is pure"));
            }
        }
    }
    problems
}

/// Returns the packages of which there is more than one version, by name.
fn duplicates(metadata: &Value) -> Vec<String> {
    let mut versions: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let (name, version) = (package["name"].as_str(), package["version"].as_str());
        versions.entry(name.unwrap_or_default()).or_default().insert(version.unwrap_or_default());
    }
    let several = versions.into_iter().filter(|(_, versions)| versions.len() > 1);
    several.map(|(name, versions)| format!("{name} {}", Vec::from_iter(versions).join(" and "))).collect()
}

/// Returns whether a licence expression can be met with allowed licences.
fn is_allowed(expression: &str) -> bool {
    let allowed: BTreeSet<&str> = LICENCES.iter().copied().collect();
    let any_of = |part: &str| {
        part.split(" OR ").any(|licence| {
            licence.trim_matches(|c: char| "() ".contains(c)).split(" AND ").all(|licence| {
                allowed.contains(
                    licence.trim_matches(|c: char| "() ".contains(c)).trim_end_matches(" WITH LLVM-exception"),
                )
            })
        })
    };
    let expression = expression.replace('/', " OR ");
    expression.split(") AND (").all(any_of) || expression.split(" AND ").all(any_of)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn package(name: &str, imports: &[&str]) -> Value {
        let dependencies: Vec<_> = imports.iter().map(|name| json!({ "name": name, "kind": null })).collect();
        json!({ "packages": [{ "name": name, "source": null, "license": null, "dependencies": dependencies }] })
    }

    #[test]
    fn dependency_on_a_sibling_or_higher_layer_is_reported() {
        assert_eq!(violations(&package("leaseward-raft", &["leaseward-state", "tokio"])), Vec::<String>::new());
        assert_eq!(violations(&package("leaseward-raft", &["leaseward-sync"])).len(), 1);
        assert_eq!(violations(&package("leaseward-state", &["leaseward"])).len(), 2);
        assert_eq!(violations(&package("leaseward-state", &["tokio"])).len(), 1);
    }

    #[test]
    fn banned_package_and_unlisted_licence_are_reported() {
        let metadata = |name: &str, licence: &str| json!({ "packages": [{ "name": name, "source": CRATES_IO, "license": licence, "dependencies": [] }] });
        assert_eq!(violations(&metadata("openssl-sys", "MIT")).len(), 1);
        assert_eq!(violations(&metadata("x", "GPL-3.0")).len(), 1);
        for good in [
            "MIT OR Apache-2.0",
            "MIT/Apache-2.0",
            "(MIT OR Apache-2.0) AND Unicode-3.0",
            "Apache-2.0 WITH LLVM-exception",
        ] {
            assert_eq!(violations(&metadata("x", good)), Vec::<String>::new(), "{good}");
        }
    }

    #[test]
    fn package_from_another_source_is_reported() {
        let source = "git+https://example.org/x";
        let package = json!({ "name": "x", "source": source, "license": "MIT", "dependencies": [] });
        assert_eq!(violations(&json!({ "packages": [package] })).len(), 1);
    }

    #[test]
    fn duplicate_packages_are_listed() {
        let entry = |name: &str, version: &str| json!({ "name": name, "version": version });
        let metadata = json!({ "packages": [entry("a", "1.0.0"), entry("b", "1.0.0"), entry("a", "2.0.0")] });
        assert_eq!(duplicates(&metadata), ["a 1.0.0 and 2.0.0"]);
    }
}
