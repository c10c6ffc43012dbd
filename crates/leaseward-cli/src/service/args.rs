//! Arguments of `leaseward service`.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum ServiceCommand {
    /// List services.
    #[command(after_help = "Examples:\n  leaseward service ls\n  leaseward service ls -o wide")]
    #[command(alias = "list")]
    Ls,
    /// Show one service, or its spec with `-o toml`.
    #[command(after_help = "Examples:\n  leaseward service get queue\n  leaseward service get queue -o field=.server")]
    Get {
        /// Name of the service.
        name: String,
    },
    /// Create or update services from TOML spec files.
    ///
    /// Waits until each service is active, unless no server can take it.
    #[command(after_help = "Examples:\n  \
            leaseward service apply -f queue.toml\n  \
            leaseward service apply -f queue.toml --dry-run")]
    Apply {
        /// Service spec file, or `-` for standard input; repeat for several.
        #[arg(short, long = "file", required = true, value_parser = crate::value::path_flag())]
        files: Vec<PathBuf>,
    },
    /// Move a service to another running server.
    ///
    /// If the service's deactivate command fails, its current host server is killed and restarted. A service with
    /// a position command moves only if the target catches up, and otherwise returns to its host.
    #[command(after_help = "Examples:\n  \
            leaseward service move queue --to pay-1 --dry-run\n  \
            leaseward service move queue --to pay-1 --yes")]
    Move {
        /// Name of the service.
        name: String,
        /// Server to move the service to.
        #[arg(long)]
        to: String,
        /// Promote the server whatever its position, and lose the writes that it lacks.
        #[arg(long)]
        force: bool,
    },
    /// Show a service's activations, moves and failures.
    #[command(after_help = "Examples:\n  leaseward service history queue\n  leaseward service history queue -o json")]
    History {
        /// Name of the service.
        name: String,
    },
    /// Deactivate a service and delete it.
    #[command(after_help = "Examples:\n  leaseward service rm queue --dry-run\n  leaseward service rm queue --yes")]
    #[command(aliases = ["del", "delete", "remove"])]
    Rm {
        /// Name of the service.
        name: String,
    },
}
