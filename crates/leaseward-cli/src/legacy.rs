//! Recognizes errors by their text, where the sender provides no typed form.

use leaseward_http::internal::Reason;
use leaseward_http::model::{AdoptFiles, Problem};

/// Returns the reason for a problem from a node that predates the `reason` key.
pub(crate) fn reason(problem: &Problem) -> Option<Reason> {
    problem.detail.contains(AdoptFiles::UNLESS_MEANT).then_some(Reason::EmptyTree)
}
