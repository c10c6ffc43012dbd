//! What route handlers return: an object with its revision, or a fault.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use leaseward_state::Revision;
use serde::Serialize;

use crate::content::ContentError;
use crate::model::problem::Reason;
use crate::model::{Prediction, Problem};
use crate::problem;

/// The reason that a handler returns early.
#[derive(Debug, Clone)]
pub(crate) enum Fault {
    /// An error, which [`finish`] writes as a problem document.
    Problem(Box<Problem>),
    /// A problem that clients must distinguish from others with its code.
    Specific(Box<Problem>, Reason),
    /// The result of a dry run.
    DryRun(Box<Prediction>),
}

impl From<Problem> for Fault {
    fn from(problem: Problem) -> Self {
        Self::Problem(Box::new(problem))
    }
}

impl From<Box<Problem>> for Fault {
    fn from(problem: Box<Problem>) -> Self {
        Self::Problem(problem)
    }
}

impl From<ContentError> for Fault {
    fn from(error: ContentError) -> Self {
        problem::with_code(&error.code, error.why).into()
    }
}

impl IntoResponse for Fault {
    fn into_response(self) -> Response {
        match self {
            Self::Problem(problem) => {
                let status = StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
                let mut response = status.into_response();
                response.extensions_mut().insert(PendingProblem(problem));
                response
            }
            Self::Specific(problem, reason) => (Extension(reason), Self::Problem(problem)).into_response(),
            Self::DryRun(prediction) => AtRevision(prediction.revision.into(), Json(prediction)).into_response(),
        }
    }
}

/// A problem that [`finish`] has yet to write.
#[derive(Debug, Clone)]
pub(crate) struct PendingProblem(pub(crate) Box<Problem>);

/// The revision that a response reflects, if it is not this node's newest.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ResponseRevision(pub(crate) Revision);

/// A response together with the revision that it reflects.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AtRevision<T>(pub(crate) Revision, pub(crate) T);

impl<T: IntoResponse> IntoResponse for AtRevision<T> {
    fn into_response(self) -> Response {
        let mut response = self.1.into_response();
        response.extensions_mut().insert(ResponseRevision(self.0));
        response
    }
}

/// Returns an object with its version as its entity tag.
pub(crate) fn tagged<T: Serialize>(status: StatusCode, version: u64, object: T) -> Response {
    let tag = format!("\"v{version}\"");
    (status, [(header::ETAG, tag)], Json(object)).into_response()
}
