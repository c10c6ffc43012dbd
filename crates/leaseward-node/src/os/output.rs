//! Quotes a program's output in an error.

use leaseward_state::internal::join_hook_output;

use crate::limits::HOOK_TAIL_BYTES;

/// Appends the end of a program's output to a reason, on one line.
pub(crate) fn with_output(why: String, output: &[u8]) -> String {
    let output = String::from_utf8_lossy(&output[output.len().saturating_sub(HOOK_TAIL_BYTES)..]);
    let lines: Vec<_> = output.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    join_hook_output(why, &lines.join(" | "))
}
