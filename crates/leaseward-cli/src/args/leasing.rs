//! Arguments of `leaseward leasing`.

use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum LeasingCommand {
    /// Print the SQL that creates the tables, for a database administrator to apply.
    #[command(after_help = "Examples:\n  leaseward leasing ddl\n  leaseward leasing ddl --schema payments")]
    Ddl {
        /// Name of the schema, as in `leasing.schema`.
        #[arg(long, value_name = "NAME", default_value = "leaseward")]
        schema: String,
    },
    /// Restart a cluster that stopped because its database may have lost commits.
    ///
    /// Stop the agent of one node, and run this there as the agent's user. Leave the other nodes running. It waits for
    /// `leasing.max_ttl` plus `leasing.max_grace`, then starts a new generation with higher fencing tokens. If all
    /// nodes are lost, run it with an empty data directory.
    #[command(after_help = "Examples:\n  leaseward leasing recover\n  leaseward leasing recover --generation 5")]
    Recover {
        /// Path to the agent's settings file.
        #[arg(long, env = "LEASEWARD_CONFIG", default_value = "/etc/leaseward/leaseward.toml")]
        #[arg(value_parser = crate::value::path_flag())]
        config: PathBuf,
        /// Number of the new generation, above every one that a recovery, conversion or restore has printed. Required
        /// if a node does not respond, and declares that it is down. Also recovers tables that look intact.
        #[arg(long, value_name = "N")]
        generation: Option<u16>,
    },
    /// Convert a stopped cluster between Raft and PostgreSQL.
    ///
    /// Stop all nodes, and run this on each as the agent's user, with the database in the `leasing` settings. For
    /// PostgreSQL, first use `node demote` on all nodes but one, and begin with that one. For Raft, remove the
    /// `leasing` settings afterwards. Servers restart.
    #[command(
        after_help = "Examples:\n  leaseward leasing convert --to postgres\n  leaseward leasing convert --to raft"
    )]
    Convert {
        /// The new backend.
        #[arg(long, value_name = "BACKEND")]
        to: LeasingBackend,
        /// Path to the agent's settings file.
        #[arg(long, env = "LEASEWARD_CONFIG", default_value = "/etc/leaseward/leaseward.toml")]
        #[arg(value_parser = crate::value::path_flag())]
        config: PathBuf,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum LeasingBackend {
    Raft,
    Postgres,
}
