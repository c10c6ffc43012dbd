//! Quotes a program's output in an error.

use leaseward_os::one_line;
use leaseward_state::code::join_hook_output;

use crate::limits::HOOK_TAIL_BYTES;

/// Appends the end of a program's output to a reason, on one line.
pub(crate) fn with_output(reason: String, output: &[u8]) -> String {
    join_hook_output(reason, &one_line(&output[output.len().saturating_sub(HOOK_TAIL_BYTES)..]))
}
