//! Fuzz targets for the parsers of external input.
//!
//! Invariants:
//! - A target panics only on a product bug.
//! - A target is deterministic, uses no network, runs no program, and writes only to its own temporary files.

mod api;
mod archives;
mod bodies;
mod certificates;
mod content;
mod documents;
mod etcd;
mod host;
mod imports;
mod join_tokens;
mod log_segments;
mod member_files;
mod patterns;
mod postgres_urls;
mod raft;
mod recorded;
mod requests;
mod settings;
mod specs;
mod templates;
mod values;

pub use bodies::{BODIES, Body};

/// A group of parsers that are fuzzed together.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// The name of the target and of its directory in `corpus`.
    pub name: &'static str,
    /// Parses the input and checks the result. Returns whether a parser accepted it.
    pub run: fn(&[u8]) -> bool,
    /// Returns valid inputs to mutate.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// The number of mutations that `cargo test` runs. Aim for one second in an unoptimised build.
    pub mutations: u32,
}

/// All targets.
pub const TARGETS: &[Target] = &[
    Target { name: "frames", run: raft::frames, seeds: raft::frame_seeds, mutations: 10_000 },
    Target { name: "entries", run: raft::entries, seeds: raft::entry_seeds, mutations: 10_000 },
    Target { name: "records", run: raft::records, seeds: raft::record_seeds, mutations: 10_000 },
    Target { name: "snapshots", run: raft::snapshots, seeds: raft::snapshot_seeds, mutations: 400 },
    Target { name: "backups", run: raft::backups, seeds: raft::backup_seeds, mutations: 400 },
    Target { name: "manifests", run: content::manifests, seeds: content::manifest_seeds, mutations: 10_000 },
    Target { name: "deltas", run: content::deltas, seeds: content::delta_seeds, mutations: 10_000 },
    Target { name: "patches", run: content::patches, seeds: content::patch_seeds, mutations: 10_000 },
    Target { name: "blobs", run: content::blobs, seeds: content::blob_seeds, mutations: 10_000 },
    Target { name: "bodies", run: api::bodies, seeds: api::body_seeds, mutations: 5_000 },
    Target { name: "specifications", run: api::specifications, seeds: api::specification_seeds, mutations: 3_000 },
    Target { name: "etcd-grpc", run: etcd::grpc, seeds: etcd::grpc_seeds, mutations: 5_000 },
    Target { name: "etcd-json", run: etcd::json, seeds: etcd::json_seeds, mutations: 5_000 },
    Target { name: "documents", run: documents::run, seeds: documents::seeds, mutations: 3_000 },
    Target { name: "log-segments", run: log_segments::run, seeds: log_segments::seeds, mutations: 3_000 },
    Target { name: "member-files", run: member_files::run, seeds: member_files::seeds, mutations: 5_000 },
    Target { name: "postgres-urls", run: postgres_urls::run, seeds: postgres_urls::seeds, mutations: 5_000 },
    Target { name: "templates", run: templates::run, seeds: templates::seeds, mutations: 1_500 },
    Target { name: "patterns", run: patterns::run, seeds: patterns::seeds, mutations: 500 },
    Target { name: "values", run: values::run, seeds: values::seeds, mutations: 10_000 },
    Target { name: "join-tokens", run: join_tokens::run, seeds: join_tokens::seeds, mutations: 3_000 },
    Target { name: "certificates", run: certificates::run, seeds: certificates::seeds, mutations: 500 },
    Target { name: "archives", run: archives::run, seeds: archives::seeds, mutations: 300 },
    Target { name: "specs", run: specs::run, seeds: specs::seeds, mutations: 1_000 },
    Target { name: "keepalived", run: imports::keepalived, seeds: imports::keepalived_seeds, mutations: 600 },
    Target { name: "pacemaker", run: imports::pacemaker, seeds: imports::pacemaker_seeds, mutations: 600 },
    Target { name: "settings", run: settings::run, seeds: settings::seeds, mutations: 500 },
    Target { name: "requests", run: requests::run, seeds: requests::seeds, mutations: 1_000 },
    Target { name: "host", run: host::run, seeds: host::seeds, mutations: 1_000 },
];
