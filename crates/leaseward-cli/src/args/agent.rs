//! Arguments of the daemon.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct AgentArguments {
    /// Path to the agent's settings file.
    #[arg(long, env = "LEASEWARD_CONFIG", default_value = "/etc/leaseward/leaseward.toml")]
    #[arg(value_parser = crate::value::path_flag())]
    pub(crate) config: PathBuf,
    /// Validate the settings and exit.
    #[arg(long)]
    pub(crate) check: bool,
    /// Have the running agent stop its servers and release them to other machines, as at a shutdown.
    #[arg(long, conflicts_with = "check")]
    pub(crate) hand_over: bool,
    /// Socket for hand-over requests. The daemon has none by default; --hand-over uses /run/leaseward/control.
    #[arg(long, value_name = "PATH", value_parser = crate::value::path_flag())]
    pub(crate) control_socket: Option<PathBuf>,
    /// Exit when the parent process exits.
    #[arg(long, hide = true)]
    pub(crate) die_with_parent: bool,
    /// Take the voter's listening sockets from standard input. For `leaseward dev`.
    #[arg(long, hide = true)]
    pub(crate) inherit_listeners: bool,
}
