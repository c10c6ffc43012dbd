//! Raises the agent's open file limit without affecting its servers.
//!
//! Invariant: servers get the limit that the agent was started with. Some programs close every descriptor up to the
//! limit at startup, and some cannot handle descriptors above about a thousand.

use std::sync::OnceLock;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

static BEFORE: OnceLock<Option<u64>> = OnceLock::new();

/// Raises this process's open file limit to the hard limit, because sessions and watches need sockets. Servers are not
/// affected.
pub fn raise() {
    let limit = getrlimit(Resource::Nofile);
    BEFORE.get_or_init(|| limit.current);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum }).ok();
}

/// Returns the open file limit from before [`raise`], or `None` if that was never called or there was no limit.
pub(crate) fn before() -> Option<u64> {
    BEFORE.get().copied().flatten()
}

/// Sets this process's open file limit to `files`, or to the hard limit if that is lower.
pub(crate) fn lower_to(files: u64) -> std::io::Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = maximum.map_or(files, |most| most.min(files));
    Ok(setrlimit(Resource::Nofile, Rlimit { current: Some(current), maximum })?)
}
