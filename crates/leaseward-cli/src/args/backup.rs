//! Arguments of `leaseward backup`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub(crate) struct SealCaArguments {
    /// Include the CA, encrypted for this age public key. Repeatable. Run the command as root on a voter or witness.
    #[arg(long, value_name = "KEY")]
    pub(crate) ca_recipient: Vec<String>,
    /// Include the CA, encrypted with the passphrase in this file instead.
    #[arg(long, value_name = "FILE", conflicts_with = "ca_recipient", value_parser = crate::value::path_flag())]
    pub(crate) ca_passphrase_file: Option<PathBuf>,
    /// The node's settings file, which says where the CA is.
    #[arg(long, value_name = "FILE", env = "LEASEWARD_CONFIG", default_value = "/etc/leaseward/leaseward.toml")]
    #[arg(value_parser = crate::value::path_flag())]
    pub(crate) config: PathBuf,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum BackupCommand {
    /// List the scheduled backups on every node, newest first.
    ///
    /// It needs no leader. The `[backup]` section of each node's settings has the schedule.
    #[command(after_help = "Examples:\n  leaseward backup ls\n  leaseward backup ls -o field=.path")]
    #[command(alias = "list")]
    Ls,
    /// Write the cluster's state and config content to a backup file.
    ///
    /// Only the file's owner can read it. If the cluster has no leader, use `--consistency stale` to back up one node's
    /// local state.
    #[command(
        after_help = "Examples:\n  leaseward backup create monday.lwb\n  leaseward backup create tuesday.lwb -o json"
    )]
    Create {
        /// Backup file to write. Must not exist, unless --force is given.
        #[arg(value_parser = crate::value::path_flag())]
        file: PathBuf,
        /// Replace an existing file once the new backup is complete.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        ca: SealCaArguments,
    },
    /// Verify a backup and summarize its contents.
    ///
    /// Reads the entire file. Exits with 1 if it is truncated or corrupt.
    #[command(after_help = "Examples:\n  \
            leaseward backup verify app.lwb\n  \
            leaseward backup verify app.lwb -o field=.versions")]
    Verify {
        /// Backup file to verify.
        #[arg(value_parser = crate::value::path_flag())]
        file: PathBuf,
        /// Also check that the passphrase or age identity in this file unlocks the backup's CA.
        #[arg(long, value_name = "FILE", value_parser = crate::value::path_flag())]
        ca_unlock: Option<PathBuf>,
    },
    /// Restore a backup into a data directory, as the first voter of a new cluster generation.
    ///
    /// Stop every node of the old cluster first, unless this is a rehearsal. The command refuses while a node that it
    /// knows may have a leader. If it is interrupted, repeat it.
    #[command(after_help = "Examples:\n  \
            leaseward backup restore app.lwb --to restored\n  \
            leaseward backup restore app.lwb --to restored-too --wait 6s")]
    Restore {
        /// Backup file to restore.
        #[arg(value_parser = crate::value::path_flag())]
        file: PathBuf,
        /// Data directory (`node.data`) for the new generation's first voter. The old node's data in it moves to a
        /// subdirectory. For a rehearsal it must be empty.
        #[arg(long, value_name = "DIR", value_parser = crate::value::path_flag())]
        to: PathBuf,
        /// Minimum time to wait for the old cluster's servers to stop. The restore always waits for the time computed
        /// from the backup; set this if a longer `timing.lease_ttl` or server `grace` was configured after the backup.
        #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = crate::value::duration)]
        wait: Duration,
        /// Number of the new generation: one more than the last restore printed, so that fencing tokens and versions
        /// keep increasing. Default: one more than the highest generation in the data directory, and in the backups and
        /// marker files beside the backup.
        #[arg(long, value_name = "N")]
        generation: Option<u16>,
        /// Restore a separate copy that cannot affect the live cluster. Its servers are stopped, its timers paused and
        /// its receivers removed.
        #[arg(long, conflicts_with_all = ["wait", "generation"])]
        rehearse: bool,
    },
}
