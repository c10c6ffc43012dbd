//! Quotes a program's output in an error.

use leaseward_os::one_line;
use leaseward_state::Failure;

use crate::limits::HOOK_TAIL_BYTES;

/// Returns a failure with the end of a program's output, on one line.
pub(crate) fn with_output(reason: String, output: &[u8]) -> Failure {
    Failure::from(reason).with_output(&one_line(&output[output.len().saturating_sub(HOOK_TAIL_BYTES)..]))
}
