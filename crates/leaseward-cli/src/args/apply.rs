//! Arguments of `leaseward apply`.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct ApplyArguments {
    /// Spec folder or file; - is standard input.
    #[arg(short, long, value_name = "PATH", value_parser = crate::value::path_flag())]
    pub(crate) file: PathBuf,
    /// Stop and remove the objects that the folder lacks, after a confirmation.
    #[arg(long)]
    pub(crate) prune: bool,
    /// Accept servers that no machine could run, or that leave no spare capacity.
    #[arg(long)]
    pub(crate) force: bool,
}
