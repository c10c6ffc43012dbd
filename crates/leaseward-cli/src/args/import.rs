//! Arguments of `leaseward import`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum ImportCommand {
    /// Translate the VRRP instances in the keepalived.conf of each machine.
    ///
    /// Instances are merged across the files, and their priorities give the order of `candidates`. Includes below
    /// /etc/keepalived are read from the directory of the machine's file.
    #[command(after_help = "Examples:\n  \
            leaseward import keepalived m1.conf m2.conf --to front\n  \
            leaseward import keepalived lb1=m1.conf lb2=m2.conf --to front-lb --dry-run")]
    Keepalived {
        /// One file for each machine. NAME is the machine's name in the cluster. Default: from the path, as in m1.conf
        /// or m1/keepalived.conf.
        #[arg(required = true, value_name = "[NAME=]FILE")]
        files: Vec<PathBuf>,
        #[command(flatten)]
        folder: ImportFolder,
    },
    /// Translate the resources and constraints of a Pacemaker cluster.
    #[command(after_help = "Examples:\n  \
            leaseward import pacemaker cib.xml --to imported\n  \
            leaseward import pacemaker cib.xml --to preview --dry-run -o json")]
    Pacemaker {
        /// The XML from `cibadmin -Q` or `pcs cluster cib`; - is standard input.
        #[arg(value_parser = crate::value::path_flag())]
        file: PathBuf,
        #[command(flatten)]
        folder: ImportFolder,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ImportFolder {
    /// Spec folder to write. It must not have servers/ or import-report.txt yet.
    #[arg(long, value_name = "DIR", value_parser = crate::value::path_flag())]
    pub(crate) to: PathBuf,
}
