//! Creates the agent's directories, and corrects the modes that earlier releases gave them.
//!
//! Invariant: other users can open no lock or socket of the agent, and can write none of its directories. The config
//! directory and its parents stay readable, because servers that run as other users read their sets there.

use std::path::{Path, PathBuf};
use std::{fs, io};

use leaseward_machine::DURABLE_LINK;
use leaseward_raft::runtime::private::{reclaim_lock, restrict_dir};
use leaseward_state::Code;

use super::failed;
use crate::error::Result;
use crate::machine::AgentConfig;

pub(super) fn prepare(config: &AgentConfig) -> Result<()> {
    let cannot =
        |verb: &str, path: &Path, error| failed(Code::Io, format!("cannot {verb} {}: {error}", path.display()));
    let (data, sync, durable) = (&config.data, config.data.join("sync"), config.data.join("run"));
    // Elsewhere, these may be shared with other programs.
    let if_own = |dir: &Path, mode| if dir.starts_with(data) { mode } else { 0o777 };
    for (dir, mode) in [
        (data, 0o755),
        (&config.config_dir, if_own(&config.config_dir, 0o755)),
        (&config.log_dir, if_own(&config.log_dir, 0o700)),
        (&config.run_dir, 0o700),
        (&durable, 0o700),
        (&sync, 0o700),
    ] {
        restrict_dir(dir, mode).map_err(|error| cannot("create", dir, error))?;
    }
    link_durable(&config.run_dir, &durable).map_err(|error| cannot("create a link in", &config.run_dir, error))?;
    let server_entries =
        entries(&config.run_dir).filter(|path| path.extension().is_some_and(|suffix| suffix == "lock"));
    let set_entries = entries(&sync.join("sets")).map(|set| set.join("lock"));
    let mut locks = server_entries.chain(set_entries).chain([config.run_dir.join("agent-lock")]);
    locks.try_for_each(|lock| reclaim_lock(&lock).map_err(|error| cannot("protect", &lock, error)))
}

/// Makes the records of OCF resources survive a reboot, wherever the run directory is.
fn link_durable(run_dir: &Path, durable: &Path) -> io::Result<()> {
    let (link, durable) = (run_dir.join(DURABLE_LINK), durable.canonicalize()?);
    // A working link stays, because another agent may own this run directory.
    if link.exists() || run_dir.canonicalize()? == durable {
        return Ok(());
    }
    let _ = fs::remove_file(&link);
    std::os::unix::fs::symlink(durable, link)
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}
