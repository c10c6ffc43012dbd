//! Arguments of `leaseward cert`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum CertCommand {
    /// List the machines' certificates.
    #[command(after_help = "Examples:\n  leaseward cert ls\n  leaseward cert ls -o wide")]
    #[command(alias = "list")]
    Ls,
    /// Print the CA certificate that clients need.
    #[command(after_help = "Examples:\n  leaseward cert ca\n  leaseward cert ca --to ca.pem")]
    Ca {
        /// Create or replace this file instead. Unlike `>`, it is safe for the CA file that this command uses.
        #[arg(long, value_name = "FILE", value_parser = crate::value::path_flag())]
        to: Option<PathBuf>,
    },
    /// Renew certificates now. Machines also renew them by themselves.
    #[command(after_help = "Examples:\n  leaseward cert renew\n  leaseward cert renew n1")]
    Renew {
        /// Name of the machine. Default: all machines.
        name: Option<String>,
    },
    /// Revoke a member's certificate. `machine rm` and `node rm` also revoke.
    #[command(after_help = "Examples:\n  leaseward cert revoke m1 --dry-run\n  leaseward cert revoke m1")]
    Revoke {
        /// Name of the machine.
        name: String,
        /// Proceed even if servers run on the machine. They are killed without a clean stop.
        #[arg(long)]
        force: bool,
    },
    /// Replace the CA without interrupting servers or leases.
    ///
    /// The rotation waits for every enrolled machine, and continues if this command ends. Running the command again
    /// waits for the same rotation.
    #[command(after_help = "Examples:\n  \
            leaseward cert rotate-ca\n  \
            leaseward cert rotate-ca --ca-cert new-ca.pem --ca-key new-ca.key")]
    RotateCa {
        #[command(flatten)]
        ca: OwnCaArguments,
        /// Abandon a rotation that is in its first phase, for example because the node with the new key is lost.
        #[arg(long)]
        restart: bool,
        /// Proceed although a `pathlen` keeps OpenSSL clients with only the old CA file from connecting.
        #[arg(long)]
        force: bool,
    },
    /// Save the CA with its private key, which backups do not contain. Run it on a node.
    #[command(after_help = "Examples:\n  \
            leaseward cert export-ca ca-backup.pem\n  \
            leaseward cert export-ca ca-copy.pem --config /etc/leaseward/leaseward.toml")]
    ExportCa {
        /// New file, readable only by its owner.
        #[arg(value_parser = crate::value::path_flag())]
        file: PathBuf,
        /// The node's settings file.
        #[arg(long, value_name = "FILE", env = "LEASEWARD_CONFIG", default_value = "/etc/leaseward/leaseward.toml")]
        #[arg(value_parser = crate::value::path_flag())]
        config: PathBuf,
    },
    /// Start moving a running plaintext cluster to TLS: create the CA and enrol one node.
    ///
    /// Run it on that node. Then enrol every other machine with `leaseward join`, and run `leaseward cert require`.
    #[command(after_help = "Examples:\n  leaseward cert init --cert-ttl 90d --dry-run\n  leaseward cert init")]
    Init {
        #[command(flatten)]
        ca: OwnCaArguments,
        /// Lifetime of machine certificates, from 10s to 365d.
        #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = crate::value::duration)]
        cert_ttl: Duration,
    },
    /// Finish the move to TLS: switch the machines over, wait until no caller uses plaintext, and then refuse it.
    #[command(after_help = "Examples:\n  leaseward cert require\n  leaseward cert require --force")]
    Require {
        /// Do not wait for plaintext callers. They lose their leases, and their servers stop.
        #[arg(long)]
        force: bool,
        #[arg(long, hide = true)]
        restrict_reads: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct OwnCaArguments {
    /// Certificate of your own root or intermediate CA, in PEM format. Default: a new CA.
    #[arg(long, value_name = "FILE", value_parser = crate::value::path_flag())]
    pub(crate) ca_cert: Option<PathBuf>,
    /// Private key of that CA, as PKCS #8 in PEM format. Default: the key in the --ca-cert file.
    #[arg(long, value_name = "FILE", requires = "ca_cert", value_parser = crate::value::path_flag())]
    pub(crate) ca_key: Option<PathBuf>,
}
