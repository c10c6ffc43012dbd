//! Support for stored text.

pub(crate) mod hook_output;
