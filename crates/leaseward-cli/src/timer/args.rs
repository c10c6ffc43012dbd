//! Arguments of `leaseward timer`.

use std::path::PathBuf;

use clap::Subcommand;

use crate::args::logs::LogFlags;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum TimerCommand {
    /// List timers.
    #[command(after_help = "Examples:\n  leaseward timer ls\n  leaseward timer ls -o wide")]
    #[command(alias = "list")]
    Ls,
    /// Show a timer and its next runs, or its spec with `-o toml`.
    #[command(after_help = "Examples:\n  leaseward timer get report\n  leaseward timer get report -o yaml")]
    Get {
        /// Name of the timer.
        name: String,
    },
    /// Define a timer from a TOML file, or replace its spec, and print its next runs.
    #[command(
        after_help = "Examples:\n  leaseward timer apply -f report.toml\n  leaseward timer apply -f report.toml --dry-run"
    )]
    Apply {
        /// Timer spec file, or `-` for standard input; repeat for several.
        /// The name defaults to the file name without its extension.
        #[arg(short, long = "file", required = true, value_parser = crate::value::path_flag())]
        files: Vec<PathBuf>,
        /// Apply even if no machine can run the timer.
        #[arg(long)]
        force: bool,
    },
    /// Start a run now, wait for it and print the end of its output.
    ///
    /// The run starts after the current one, also while the timer is paused. Exits with 1 if it does not succeed.
    #[command(after_help = "Examples:\n  leaseward timer run report\n  leaseward timer run report --no-wait")]
    Run {
        /// Name of the timer.
        name: String,
    },
    /// Stop the current run, and wait until it has ended.
    ///
    /// Every process of the job gets SIGTERM, and SIGKILL after `stop_grace`. The run is not retried, and the schedule
    /// continues. Without a current run, cancels a manual run that has not started yet.
    #[command(
        alias = "cancel",
        after_help = "Examples:\n  leaseward timer stop report\n  leaseward timer stop report --no-wait"
    )]
    Stop {
        /// Name of the timer.
        name: String,
        /// Stop only the run with this ID, and nothing if it has ended.
        #[arg(long, value_name = "ID")]
        run: Option<String>,
    },
    /// Stop scheduled runs. An attempt in progress continues.
    #[command(after_help = "Examples:\n  leaseward timer pause report\n  leaseward timer pause report --dry-run")]
    Pause {
        /// Name of the timer.
        name: String,
    },
    /// Resume scheduled runs, without catching up on the pause.
    #[command(after_help = "Examples:\n  leaseward timer resume report\n  leaseward timer resume report --dry-run")]
    Resume {
        /// Name of the timer.
        name: String,
    },
    /// Show the latest attempts with their exit codes and the last line of their output.
    ///
    /// With -o wide, also prints the last 4 KiB of each output. `timer logs` has the rest.
    #[command(after_help = "Examples:\n  leaseward timer history report\n  leaseward timer history report -o wide")]
    History {
        /// Name of the timer.
        name: String,
    },
    /// Show the output of a timer's jobs on one machine.
    #[command(after_help = "Examples:\n  leaseward timer logs report\n  leaseward timer logs report --lines 20")]
    Logs {
        /// Name of the timer.
        name: String,
        #[command(flatten)]
        flags: LogFlags,
    },
    /// Delete a timer and its history, and stop an attempt in progress.
    #[command(after_help = "Examples:\n  leaseward timer rm report\n  leaseward timer rm report --dry-run")]
    #[command(aliases = ["del", "delete", "remove"])]
    Rm {
        /// Name of the timer.
        name: String,
    },
}
