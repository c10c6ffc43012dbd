//! Arguments of `leaseward kv`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum KvCommand {
    /// List keys, without their values.
    #[command(after_help = "Examples:\n  leaseward kv ls\n  leaseward kv ls /app/ -o wide")]
    #[command(alias = "list")]
    Ls {
        /// List only keys that start with this prefix.
        prefix: Option<OsString>,
    },
    /// Print a key's value.
    ///
    /// A pipe or a file receives the exact bytes, without a newline. Use -o wide or -o json for the revisions.
    #[command(
        after_help = "Examples:\n  leaseward kv get /app/mode\n  leaseward kv get /app/mode -o field=.mod_revision"
    )]
    Get {
        /// The key.
        key: OsString,
    },
    /// Set a key, and detach it from its etcd lease.
    #[command(
        after_help = "Examples:\n  leaseward kv put /app/mode blue\n  leaseward kv put /app/report -f report.toml --if-revision 0"
    )]
    #[command(alias = "set")]
    Put {
        /// The key.
        key: OsString,
        /// The value. Other users of this machine can see arguments, so pass a secret with --file.
        #[arg(required_unless_present = "file", conflicts_with = "file", allow_negative_numbers = true)]
        value: Option<OsString>,
        /// Read the value from this file, or from standard input with `-`.
        #[arg(short, long, value_parser = crate::value::path_flag())]
        file: Option<PathBuf>,
        /// Write only if this is the key's `mod_revision`. With 0, the key must not exist.
        #[arg(long, value_name = "REVISION")]
        if_revision: Option<u64>,
    },
    /// Delete a key, or all keys with a prefix.
    #[command(after_help = "Examples:\n  leaseward kv rm /app/mode\n  leaseward kv rm /app/ --prefix --yes")]
    #[command(aliases = ["del", "delete", "remove"])]
    Rm {
        /// The key, or the prefix.
        key: OsString,
        /// Delete every key that starts with KEY.
        #[arg(long)]
        prefix: bool,
        /// Delete only if this is the key's `mod_revision`.
        #[arg(long, value_name = "REVISION", conflicts_with = "prefix")]
        if_revision: Option<u64>,
    },
    /// Show the store's size, quota and revision.
    #[command(after_help = "Examples:\n  leaseward kv status\n  leaseward kv status -o field=.bytes")]
    Status,
    /// Set the size above which the store refuses to grow. Every node holds the whole store in memory.
    #[command(after_help = "Examples:\n  leaseward kv quota 128MiB\n  leaseward kv quota 64MiB --dry-run")]
    Quota {
        /// The new quota, such as 128MiB.
        #[arg(value_parser = leaseward_state::value::size)]
        size: u64,
    },
    /// Copy all keys and leases from a running etcd into the empty store.
    ///
    /// Stop etcd's clients first: the import fails if a key changes. Revisions, versions and lease IDs are kept, and
    /// TTLs start again. History, users and roles are not copied. Nothing is written to etcd.
    #[command(after_help = "Examples:\n  leaseward kv import --from $ETCDCTL_ENDPOINTS\n  leaseward kv import --abort")]
    Import(ImportArguments),
}

#[derive(Debug, Args)]
pub(crate) struct ImportArguments {
    /// Client URL of a member of etcd 3.4 or later, such as `http://10.0.0.5:2379`. Of a list, the first is used.
    #[arg(long, value_name = "URL", required_unless_present = "abort")]
    pub(crate) from: Option<String>,
    /// File with the CA certificate of an https URL. Default: the system's CAs.
    #[arg(long, value_name = "FILE", value_parser = crate::value::path_flag())]
    pub(crate) from_ca: Option<PathBuf>,
    /// File with a client certificate for etcd.
    #[arg(long, value_name = "FILE", requires = "from_key", value_parser = crate::value::path_flag())]
    pub(crate) from_cert: Option<PathBuf>,
    /// File with that certificate's key.
    #[arg(long, value_name = "FILE", requires = "from_cert", value_parser = crate::value::path_flag())]
    pub(crate) from_key: Option<PathBuf>,
    /// Name of an etcd user who may read every key.
    #[arg(long, value_name = "NAME", requires = "from_password_file")]
    pub(crate) from_user: Option<String>,
    /// File with that user's password.
    #[arg(long, value_name = "FILE", requires = "from_user", value_parser = crate::value::path_flag())]
    pub(crate) from_password_file: Option<PathBuf>,
    /// Discard an unfinished import, and open the empty store to clients.
    #[arg(long, conflicts_with = "from")]
    pub(crate) abort: bool,
}
