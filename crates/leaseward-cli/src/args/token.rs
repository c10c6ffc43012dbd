//! Arguments of `leaseward token`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum TokenCommand {
    /// Create an access token or a join token, and print it once.
    ///
    /// The first access token must have the admin role. Creating it turns on token authentication for the API.
    #[command(after_help = "Examples:\n  \
            leaseward token create ops --role admin --dry-run\n  \
            leaseward token create ci --role publisher:app --ttl 30d --dry-run")]
    Create(TokenArguments),
    /// List access tokens and their roles.
    ///
    /// The cluster does not store token secrets, so they cannot be shown.
    #[command(after_help = "Examples:\n  leaseward token ls\n  leaseward token ls -o json")]
    #[command(alias = "list")]
    Ls {
        /// List join tokens instead.
        #[arg(long)]
        join: bool,
    },
    /// Revoke an access token.
    ///
    /// In a cluster without TLS, revoking the last token turns off token authentication, so clients that can reach the
    /// API may get full access.
    #[command(
        after_help = "Examples:\n  leaseward token revoke ci --dry-run\n  leaseward token revoke ci --dry-run --yes"
    )]
    Revoke {
        /// Name of the access token.
        name: String,
        /// Revoke the join token of this name instead.
        #[arg(long)]
        join: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct TokenArguments {
    /// Name of the token.
    pub(crate) name: String,
    /// Role to grant: metrics, viewer, operator, publisher:SET, publisher:PREFIX*, holder:PREFIX, keys:PREFIX,
    /// keys-read:PREFIX or admin; repeat for several. With --join, the highest role: voter, witness or member. Default:
    /// voter, or with --replace the machine's role.
    #[arg(long, required_unless_present = "join")]
    pub(crate) role: Vec<String>,
    /// Expire the token after this duration, such as 30d. Default: never, or 1h with --join.
    #[arg(long, value_parser = crate::value::duration)]
    pub(crate) ttl: Option<Duration>,
    /// Write the token to this new file, readable only by its owner, instead of printing it.
    #[arg(long, value_name = "FILE", value_parser = crate::value::path_flag())]
    pub(crate) to: Option<PathBuf>,
    /// Create a TLS client certificate for the etcd port instead of a secret. One PEM text holds it and its key.
    #[arg(long, conflicts_with = "join")]
    pub(crate) certificate: bool,
    /// Create a one-time token for `leaseward join`.
    #[arg(long)]
    pub(crate) join: bool,
    /// Let only the machine NAME use the join token, and revoke that machine's earlier certificate when it does.
    #[arg(long, requires = "join")]
    pub(crate) replace: bool,
    /// Let one more `remote run` gateway manage the member NAME, beside those that are enrolled.
    #[arg(long, requires = "join", conflicts_with = "replace")]
    pub(crate) gateway: bool,
}
