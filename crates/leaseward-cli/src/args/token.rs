//! Arguments of `leaseward token`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum TokenCommand {
    /// Create an access token and print it once.
    ///
    /// The first token must have the admin role. Creating it turns on token authentication for the API.
    #[command(after_help = "Examples:\n  \
            leaseward token create ops --role admin --dry-run\n  \
            leaseward token create ci --role publisher:app --ttl 30d --dry-run")]
    Create {
        /// Name of the access token.
        name: String,
        /// Role to grant: viewer, operator, publisher:SET, publisher:PREFIX*, holder:PREFIX or admin; repeat for
        /// several.
        #[arg(long, required = true)]
        role: Vec<String>,
        /// Expire the token after this duration, such as 30d. Default: never.
        #[arg(long, value_parser = crate::duration::parse)]
        ttl: Option<Duration>,
        /// Write the token to this new file, readable only by its owner, instead of printing it.
        #[arg(long, value_name = "FILE")]
        to: Option<PathBuf>,
    },
    /// List access tokens and their roles.
    ///
    /// The cluster does not store token secrets, so they cannot be shown.
    #[command(after_help = "Examples:\n  leaseward token ls\n  leaseward token ls -o json")]
    Ls,
    /// Revoke an access token.
    ///
    /// Revoking the last token turns off token authentication, so clients that can reach the API may get full access.
    #[command(
        after_help = "Examples:\n  leaseward token revoke ci --dry-run\n  leaseward token revoke ci --dry-run --yes"
    )]
    Revoke {
        /// Name of the access token.
        name: String,
    },
}
