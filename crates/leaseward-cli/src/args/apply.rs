//! Arguments of `leaseward diff` and `leaseward apply`.

use std::path::PathBuf;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;

use super::steady::StableFor;

#[derive(Debug, Args)]
pub(crate) struct FolderArguments {
    /// Spec folder or file; - is standard input.
    #[arg(short, long, value_name = "PATH", value_parser = crate::value::path_flag())]
    pub(crate) file: PathBuf,
    /// Of the objects that the folder lacks, consider only those whose names start with this.
    #[arg(long, value_name = "PREFIX", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) prune_prefix: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ApplyArguments {
    #[command(flatten)]
    pub(crate) folder: FolderArguments,
    /// Stop and remove the objects that the folder lacks, after a confirmation.
    #[arg(long)]
    pub(crate) prune: bool,
    /// Restart paused servers, and accept specs that no machine could run or that leave no spare capacity.
    #[arg(long)]
    pub(crate) force: bool,
    /// Restart the changed servers one at a time, and stop at the first that does not stay up.
    #[arg(long)]
    pub(crate) one_at_a_time: bool,
    #[command(flatten)]
    pub(crate) steady: StableFor,
}
