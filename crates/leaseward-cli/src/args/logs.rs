//! The flags of the commands that show a log.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct LogFlags {
    /// Number of lines to show from the end of the log.
    #[arg(long, default_value = "200")]
    pub(crate) lines: u32,
    /// Machine whose log to read. Default: the one where it runs, or last ran.
    #[arg(long, conflicts_with = "here")]
    pub(crate) machine: Option<String>,
    /// Read the local log file without contacting the cluster.
    #[arg(long)]
    pub(crate) here: bool,
    /// With --here: settings file of the local agent.
    #[arg(long, env = "LEASEWARD_CONFIG", default_value = "/etc/leaseward/leaseward.toml")]
    #[arg(value_parser = crate::value::path_flag())]
    pub(crate) config: PathBuf,
}
