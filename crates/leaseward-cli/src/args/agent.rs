//! Arguments of the daemon.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct AgentArguments {
    /// Path to the agent's settings file.
    #[arg(long, env = "LEASEWARD_CONFIG", default_value = "/etc/leaseward/leaseward.toml")]
    pub(crate) config: PathBuf,
    /// Validate the settings and exit.
    #[arg(long)]
    pub(crate) check: bool,
    /// Exit when the parent process exits.
    #[arg(long, hide = true)]
    pub(crate) die_with_parent: bool,
}
