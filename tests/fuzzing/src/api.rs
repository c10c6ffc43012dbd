//! Input to the HTTP API: JSON bodies, and the TOML of servers and config policies.

use leaseward_http::model::{ServerFile, SetPolicy};

use crate::bodies::BODIES;

const SPECIFICATIONS: [&str; 4] = [
    include_str!("../../../config/examples/hello.toml"),
    include_str!("../../../config/examples/database.toml"),
    "command = [\"/bin/true\"]\nvips = [{ ip = \"10.0.0.1\", announce = \"after_ready\" }]\n[restart]\nbackoff = [\"0s\", \"1m\"]\n",
    "drift = \"repair\"\nscan_each = \"5s\"\nkeep_versions = 5\ncheck = { command = [\"nginx\", \"-t\"] }\n[rollout]\ncanaries = 1\nbake = \"1m\"\n",
];

pub(crate) fn bodies(bytes: &[u8]) -> bool {
    // `any` would skip the remaining types.
    BODIES.iter().filter(|body| (body.parses)(bytes)).count() > 0
}

pub(crate) fn body_seeds() -> Vec<Vec<u8>> {
    BODIES.iter().flat_map(|body| body.like).map(|text| text.as_bytes().to_vec()).collect()
}

pub(crate) fn specifications(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    let server = ServerFile::from_toml(text);
    if let Ok(file) = &server {
        let written = file.to_toml().expect("a parsed file can be printed");
        let reparsed = ServerFile::from_toml(&written).expect("a printed file parses");
        assert_eq!(reparsed.to_spec().ok(), file.to_spec().ok(), "printing changes the spec");
    }
    let policy = SetPolicy::from_toml(text);
    if let Ok(policy) = &policy {
        let written = policy.to_toml().expect("a parsed file can be printed");
        assert_eq!(SetPolicy::from_toml(&written).as_ref().ok(), Some(policy), "printing changes the policy");
    }
    server.is_ok() || policy.is_ok()
}

pub(crate) fn specification_seeds() -> Vec<Vec<u8>> {
    SPECIFICATIONS.iter().map(|text| text.as_bytes().to_vec()).collect()
}
