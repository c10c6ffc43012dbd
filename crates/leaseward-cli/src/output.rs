//! What the CLI prints: results on standard output, and errors on standard error.

pub(crate) mod diagnostic;
pub(crate) mod escape;
pub(crate) mod outcome;
pub(crate) mod password;
pub(crate) mod prediction;
pub(crate) mod printer;
pub(crate) mod queue;
pub(crate) mod style;
mod yaml;

use std::sync::OnceLock;
use std::time::Duration;

use similar::TextDiff;

use crate::args::OutputFlags;

static FLAGS: OnceLock<OutputFlags> = OnceLock::new();

/// Applies the flags to everything that is printed from now on.
pub(crate) fn init(flags: OutputFlags) {
    FLAGS.set(flags).ok();
}

/// Returns the flags, which are all off before [`init`].
pub(crate) fn flags() -> OutputFlags {
    FLAGS.get().copied().unwrap_or_default()
}

/// Compares two texts by line. The shortest diff of large, unrelated texts takes minutes, so they get a longer one.
pub(crate) fn line_diff<'a>(old: &'a str, new: &'a str) -> TextDiff<'a, 'a, str> {
    TextDiff::configure().timeout(Duration::from_secs(1)).diff_lines(old, new)
}
