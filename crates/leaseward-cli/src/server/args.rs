//! Arguments of `leaseward server`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;

use crate::args::logs::LogFlags;
use crate::args::steady::StableFor;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum ServerCommand {
    /// List servers.
    #[command(after_help = "Examples:\n  leaseward server ls\n  leaseward server ls -o wide")]
    #[command(alias = "list")]
    Ls,
    /// Show one server, or its spec with `-o toml`.
    #[command(after_help = "Examples:\n  leaseward server get pay-1\n  leaseward server get pay-1 -o field=.machine")]
    Get {
        /// Name of the server.
        name: String,
    },
    /// Create or update servers from TOML spec files.
    #[command(after_help = "Examples:\n  \
            leaseward server apply -f pay-1.toml\n  \
            leaseward server apply -f pay-1.toml --dry-run")]
    Apply {
        /// Server spec file, or `-` for standard input; repeat for several.
        #[arg(short, long = "file", required = true, value_parser = crate::value::path_flag())]
        files: Vec<PathBuf>,
        /// Apply even if no machine can run the server, or if it leaves too little capacity to survive a machine
        /// failure, and restart the server even if it is paused.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        steady: StableFor,
    },
    /// Start a stopped or failed server.
    #[command(after_help = "Examples:\n  leaseward server start pay-1\n  leaseward server start pay-1 --no-wait")]
    Start {
        /// Name of the server.
        name: String,
        #[command(flatten)]
        steady: StableFor,
    },
    /// Stop a server and keep it stopped.
    #[command(after_help = "Examples:\n  leaseward server stop pay-1\n  leaseward server stop pay-1 --yes")]
    Stop {
        /// Name of the server.
        name: String,
    },
    /// Kill a server at once and keep it stopped.
    ///
    /// Skips the pre_stop hook and the grace period, and cuts short a stop in progress. This is not counted as a failure.
    #[command(after_help = "Examples:\n  leaseward server kill pay-1 --dry-run\n  leaseward server kill pay-1 --yes")]
    Kill {
        /// Name of the server.
        name: String,
    },
    /// Run a command in a running server's context.
    ///
    /// The command has the server's namespaces, user, environment and working directory, and no standard input. When it
    /// ends, its exit code and the last 256 KiB of each output stream are passed on. It is killed after one minute, or
    /// after --timeout (at most 10m).
    #[command(after_help = "Examples:\n  \
            leaseward server exec pay-1 -- id\n  \
            leaseward server exec pay-1 --timeout 5m -- sh -c 'echo $LEASEWARD_MACHINE'")]
    Exec {
        /// Name of the server.
        name: String,
        /// The program and its arguments.
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Reload a running server with its `reload` command, `reload_signal`, unit or OCF agent.
    ///
    /// A reload command is killed after one minute, or after --timeout (at most 10m).
    #[command(after_help = "Examples:\n  leaseward server reload pay-1\n  leaseward server reload pay-1 --dry-run")]
    Reload {
        /// Name of the server.
        name: String,
    },
    /// Restart a server on its current machine.
    #[command(
        after_help = "Examples:\n  leaseward server restart pay-1 --dry-run\n  leaseward server restart pay-1 --yes"
    )]
    Restart {
        /// Name of the server.
        name: String,
        #[command(flatten)]
        steady: StableFor,
    },
    /// Move a server to another machine.
    ///
    /// If the server fails to start there, it moves back.
    #[command(
        after_help = "Examples:\n  leaseward server move pay-1 --to m2\n  leaseward server move pay-1 --to m2 --yes"
    )]
    Move {
        /// Name of the server.
        name: String,
        /// Machine to move the server to.
        #[arg(long)]
        to: String,
        /// Do not move the server back if it fails to start.
        #[arg(long)]
        no_rollback: bool,
        #[command(flatten)]
        steady: StableFor,
    },
    /// Move a server to the first eligible machine in its `candidates` list.
    #[command(
        after_help = "Examples:\n  leaseward server failback pay-1 --dry-run\n  leaseward server failback pay-1 --yes"
    )]
    Failback {
        /// Name of the server.
        name: String,
        #[command(flatten)]
        steady: StableFor,
    },
    /// Turn off automatic restarts and moves of a server.
    #[command(after_help = "Examples:\n  \
            leaseward server pause pay-1 -m \"debugging\" --for 2h\n  \
            leaseward server pause pay-1 -m \"debugging\" --dry-run")]
    Pause {
        /// Name of the server.
        name: String,
        /// Reason for the pause.
        #[arg(short, long)]
        message: String,
        /// End the pause automatically after this duration, such as 2h.
        #[arg(long = "for", value_name = "DURATION", value_parser = crate::value::duration)]
        lasting: Option<Duration>,
    },
    /// Pause a server and freeze its processes.
    ///
    /// The server keeps its lease, addresses and mounts, but serves no clients until `server resume`.
    #[command(after_help = "Examples:\n  \
            leaseward server suspend pay-1 -m \"disk snapshot\" --for 5m --yes\n  \
            leaseward server suspend pay-1 --dry-run")]
    Suspend {
        /// Name of the server.
        name: String,
        /// Reason for the suspension.
        #[arg(short, long, default_value = "suspended")]
        message: String,
        /// Resume automatically after this duration, such as 5m. Maintenance mode postpones that.
        #[arg(long = "for", value_name = "DURATION", value_parser = crate::value::duration)]
        lasting: Option<Duration>,
    },
    /// Resume a paused or suspended server.
    #[command(after_help = "Examples:\n  leaseward server resume pay-1\n  leaseward server resume pay-1 --dry-run")]
    Resume {
        /// Name of the server.
        name: String,
    },
    /// Show a server's outages, with the timing of each phase.
    #[command(after_help = "Examples:\n  leaseward server history pay-1\n  leaseward server history pay-1 -o json")]
    History {
        /// Name of the server.
        name: String,
    },
    /// Show a server's logs.
    #[command(
        after_help = "Examples:\n  leaseward server logs pay-1 --lines 20\n  leaseward server logs pay-1 --machine m2"
    )]
    Logs {
        /// Name of the server.
        name: String,
        #[command(flatten)]
        flags: LogFlags,
    },
    /// Show what applying a spec file would change.
    ///
    /// Exits with 1 if there are differences.
    #[command(
        after_help = "Examples:\n  leaseward server diff -f pay-1.toml\n  leaseward server diff -f pay-1.toml -o json"
    )]
    Diff {
        /// Server spec file to compare, or `-` for standard input.
        #[arg(short, long, value_parser = crate::value::path_flag())]
        file: PathBuf,
    },
    /// Delete a stopped server.
    #[command(after_help = "Examples:\n  leaseward server rm pay-1\n  leaseward server rm pay-1 --dry-run")]
    #[command(aliases = ["del", "delete", "remove"])]
    Rm {
        /// Name of the server.
        name: String,
    },
}
