//! Arguments of `leaseward lease`.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum LeaseCommand {
    /// List leases.
    #[command(after_help = "Examples:\n  leaseward lease ls\n  leaseward lease ls batch/ -w")]
    #[command(alias = "list")]
    Ls {
        /// List only leases whose names start with this prefix.
        prefix: Option<String>,
    },
    /// Show one lease.
    #[command(after_help = "Examples:\n  \
            leaseward lease get batch/nightly\n  \
            leaseward lease get batch/nightly -o field=.token")]
    Get {
        /// Name of the lease.
        name: String,
        /// Succeed only if this machine holds the lease, for one of its servers or services. Never uses a stale read.
        #[arg(long)]
        local: bool,
        /// Settings file that names this machine, for --local. Default: `LEASEWARD_CONFIG`, then
        /// /etc/leaseward/leaseward.toml; without one, the host name is used.
        #[arg(long, value_name = "FILE", value_parser = crate::value::path_flag())]
        config: Option<PathBuf>,
    },
    /// Print a lease's holder, then every grant, end and new waiter, until interrupted.
    #[command(after_help = "Examples:\n  leaseward lease watch batch/nightly\n  leaseward lease watch x -o jsonl")]
    Watch {
        /// Name of the lease. It need not exist yet.
        name: String,
    },
    /// List a lease's holders and fencing tokens, oldest first.
    ///
    /// The list goes back as far as the cluster's event history.
    #[command(after_help = "Examples:\n  \
            leaseward lease history batch/nightly\n  \
            leaseward lease history server/pay-1 -o json")]
    History {
        /// Name of the lease.
        name: String,
    },
    /// Acquire a lease in a new session, and print the lease.
    ///
    /// The session and its lease expire after --ttl unless renewed with `lease renew`. Use `-o wide` to see the session
    /// ID.
    #[command(after_help = "Examples:\n  \
            leaseward lease acquire x --holder me --ttl 30s\n  \
            leaseward lease acquire y --wait 1m -o field=.token")]
    Acquire {
        /// Name of the lease.
        name: String,
        /// Holder name to record on the lease. Default: "cli on HOST (pid N)".
        #[arg(long)]
        holder: Option<String>,
        /// Time to live of the session.
        #[arg(long, default_value = "30s")]
        ttl: String,
        /// How long to wait if another client holds the lease. Default: fail immediately.
        #[arg(long)]
        wait: Option<String>,
    },
    /// Renew a lease or a session.
    ///
    /// Fails if the lease is lost, or if the session has lost its last lease.
    #[command(after_help = "Examples:\n  \
            leaseward lease renew batch/nightly --token $(leaseward lease get batch/nightly -o field=.token)\n  \
            leaseward lease renew $(leaseward lease acquire x -o field=.session)")]
    Renew {
        /// Lease name (with --token), or session ID (without).
        #[arg(value_name = "NAME|SESSION")]
        target: String,
        /// Fencing token with which the lease was granted.
        #[arg(long)]
        token: Option<u64>,
    },
    /// Release a lease.
    #[command(after_help = "Examples:\n  \
            leaseward lease release x --token $(leaseward lease get x -o field=.token)\n  \
            leaseward lease release y --token $(leaseward lease acquire y -o field=.token)")]
    Release {
        /// Name of the lease.
        name: String,
        /// Fencing token with which the lease was granted.
        #[arg(long)]
        token: u64,
    },
    /// Revoke a lease from its holder.
    ///
    /// The lease can be granted again after the holder's time to live has passed.
    #[command(after_help = "Examples:\n  leaseward lease revoke x\n  leaseward lease revoke x --yes")]
    Revoke {
        /// Name of the lease.
        name: String,
    },
    /// Grant leases again after a restore, without waiting for earlier holders.
    ///
    /// A restored or recovered cluster grants clients no leases until every earlier one must have expired. Stop all
    /// programs that may hold one first, or a lease can have two holders.
    #[command(after_help = "Examples:\n  leaseward lease resume\n  leaseward lease resume --yes")]
    Resume,
}
