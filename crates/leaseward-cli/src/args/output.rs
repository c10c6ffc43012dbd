//! Global flags that control how much is printed, and how it looks.

use clap::Args;
use clap::builder::FalseyValueParser;

// Not a doc comment, which clap could take for the description of the command.
#[derive(Debug, Clone, Copy, Default, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct OutputFlags {
    /// Omit progress and success messages. Results, warnings, prompts and errors are still printed.
    #[arg(short, long, global = true, env = "LEASEWARD_QUIET", value_parser = FalseyValueParser::new())]
    pub(crate) quiet: bool,
    /// Print each HTTP request, with its status and duration, on standard error.
    #[arg(short, long, global = true, env = "LEASEWARD_VERBOSE", value_parser = FalseyValueParser::new())]
    pub(crate) verbose: bool,
    /// Do not use colour, even on a terminal.
    #[arg(long, global = true, env = "LEASEWARD_NO_COLOR", value_parser = FalseyValueParser::new())]
    pub(crate) no_color: bool,
    /// Replace symbols with ASCII and escape other non-ASCII text, for serial consoles.
    #[arg(long, global = true, env = "LEASEWARD_ASCII", value_parser = FalseyValueParser::new())]
    pub(crate) ascii: bool,
}
