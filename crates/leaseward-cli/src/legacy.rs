//! Recognizes errors by their text, where the sender provides no typed form.

use std::io::ErrorKind;

use leaseward_http::internal::Reason;
use leaseward_http::model::{AdoptFiles, Problem};

/// Returns the reason for a problem from a node that predates the `reason` key.
pub(crate) fn reason(problem: &Problem) -> Option<Reason> {
    problem.detail.contains(AdoptFiles::UNLESS_MEANT).then_some(Reason::EmptyTree)
}

/// Returns why a command could not be started. The shim's released protocol reports that only as text.
pub(crate) fn launch_error_kind(error: &leaseward_node::Error) -> ErrorKind {
    match error.to_string() {
        text if text.contains("No such file") || text.contains("ENOENT") => ErrorKind::NotFound,
        text if text.contains("Permission denied") || text.contains("EACCES") => ErrorKind::PermissionDenied,
        _ => ErrorKind::Other,
    }
}
