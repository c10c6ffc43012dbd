//! Arguments of `leaseward notify`.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum NotifyCommand {
    /// List receivers and their backlogs.
    #[command(after_help = "Examples:\n  leaseward notify ls\n  leaseward notify ls -o wide")]
    #[command(alias = "list")]
    Ls,
    /// Show a receiver. With -o toml, print its spec with the secrets.
    #[command(after_help = "Examples:\n  leaseward notify get alerts\n  leaseward notify get alerts -o toml")]
    Get {
        /// Name of the receiver.
        name: String,
    },
    /// Define a receiver from a TOML file, or replace its spec. Needs the admin role.
    ///
    /// The file sets `url` for a JSON POST, or `command`. It may set `events`, `format` (json, slack or alertmanager),
    /// `secret` for a signature, `bearer_token`, `ca_file` and `timeout`.
    #[command(
        after_help = "Examples:\n  leaseward notify apply -f alerts.toml\n  leaseward notify apply -f alerts.toml --dry-run"
    )]
    Apply {
        /// Receiver spec file, or `-` for standard input; repeat for several.
        /// The name defaults to the file name without its extension.
        #[arg(short, long = "file", required = true, value_parser = crate::value::path_flag())]
        files: Vec<PathBuf>,
    },
    /// Send a sample notification from the leader, and exit with 1 if that fails.
    #[command(after_help = "Examples:\n  leaseward notify test alerts\n  leaseward notify test")]
    Test {
        /// Name of the receiver. Default: all receivers.
        name: Option<String>,
    },
    /// Delete a receiver and its backlog.
    #[command(after_help = "Examples:\n  leaseward notify rm alerts\n  leaseward notify rm alerts --dry-run")]
    #[command(aliases = ["del", "delete", "remove"])]
    Rm {
        /// Name of the receiver.
        name: String,
    },
}
