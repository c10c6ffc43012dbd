//! What the CLI prints: results on standard output, and errors on standard error.

pub(crate) mod diagnostic;
pub(crate) mod escape;
pub(crate) mod password;
pub(crate) mod prediction;
pub(crate) mod printer;
pub(crate) mod style;
mod yaml;
