//! Checks the order of the folders inside each crate: a folder must not import one that is listed after it.

/// Each crate with its folders, lowest first.
const LAYERS: &[(&str, &[&str])] = &[
    ("leaseward-raft-proto", &["runtime", "tls", "net"]),
    // `tls` and `net` are re-exported.
    ("leaseward-raft", &["storage", "tls", "net", "consensus", "database", "replica"]),
    ("leaseward-node", &["os", "address", "shim", "resources", "supervisor", "doctor"]),
    ("leaseward-sync", &["fs", "format", "store", "install", "scan", "member"]),
    (
        "leaseward-core",
        &[
            "client",
            "fetch",
            "content",
            "leader",
            "machine",
            "kv",
            "timer",
            "service",
            "config",
            "server",
            "webhook",
            "problems",
            "notify",
            "capabilities",
            "voter",
            "cluster",
            "agent",
            "remote",
            "testing",
        ],
    ),
    ("leaseward-http", &["view", "api", "routes", "listener"]),
    (
        "leaseward-cli",
        &["output", "api", "session", "kv", "notify", "timer", "service", "server", "config", "commands"],
    ),
];

/// Returns the upward imports in `code`, the product code of the file `name`.
pub(crate) fn problems(name: &str, code: &str) -> Vec<String> {
    let higher = layers_above(name).unwrap_or_default();
    let imports = |layer: &&&str| ["::", ";"].iter().any(|end| code.contains(&format!("crate::{layer}{end}")));
    higher.iter().filter(imports).map(|layer| format!("{name} imports `{layer}`, which is a higher layer")).collect()
}

fn layers_above(name: &str) -> Option<&'static [&'static str]> {
    let (package, path) = name.strip_prefix("crates/")?.split_once("/src/")?;
    let (_, layers) = LAYERS.iter().find(|(known, _)| *known == package)?;
    let folder = path.split(['/', '.']).next()?;
    Some(&layers[layers.iter().position(|layer| *layer == folder)? + 1..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_upward_imports_are_reported() {
        let file = "crates/leaseward-raft/src/consensus/network.rs";
        assert_eq!(problems(file, "use crate::replica::Replica;").len(), 1);
        assert_eq!(problems(file, "use crate::storage::wal;\nuse crate::net::frame;").len(), 0);
    }
}
