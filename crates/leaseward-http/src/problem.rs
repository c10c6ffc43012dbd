//! Maps error codes to an HTTP status, a title and a hint, and converts refusals to problems.
//!
//! Invariants: a code never changes its meaning. Codes from the state machine (`leaseward_state::Refusal`), the content
//! store and members keep their meaning here. Every code has a one-line hint.

mod catalog;

use leaseward_state::kv::KvError;
use leaseward_state::propose::NotCommitted;
use leaseward_state::{Refusal, ServerName, SetName, State};

use crate::model::Problem;
use crate::problem::catalog::page;

/// Returns the problem for one of the API's own codes.
#[must_use]
pub fn of(code: leaseward_state::Code, detail: impl Into<String>) -> Problem {
    with_code(code.as_str(), detail)
}

/// Returns the problem for an invalid value in a spec.
pub(crate) fn invalid(detail: impl Into<String>) -> Box<Problem> {
    Box::new(of(leaseward_state::Code::Invalid, detail))
}

/// Returns the problem for a code from a lower layer.
#[must_use]
pub fn with_code(code: &str, detail: impl Into<String>) -> Problem {
    let (status, title, retryable, hint) = page(code);
    Problem {
        // Clients may compare this released identifier. Nothing may fetch it or link to it.
        page: format!("https://leaseward.dev/errors/{code}"),
        title: title.to_owned(),
        status,
        detail: detail.into(),
        instance: String::new(),
        code: code.to_owned(),
        retryable,
        retry_after_ms: matches!(status, 429 | 503 | 507).then_some(1_000),
        leader: None,
        current_version: None,
        current_token: None,
        holder: None,
        waited: None,
        part: None,
        hint: hint.to_owned(),
    }
}

/// Returns the problem for a refusal, with details from `state`.
#[must_use]
pub fn of_refusal(refusal: &Refusal, state: &State) -> Problem {
    let mut problem = with_code(refusal.code(), refusal.to_string());
    match refusal {
        Refusal::Part { part, refusal } => {
            problem = of_refusal(refusal, state);
            problem.part = Some(*part);
        }
        Refusal::Version { kind, name, current, expected } => {
            problem.current_version = Some(*current);
            if kind == "config" && *expected < *current {
                problem.hint = format!(
                    "see what changed: leaseward config diff {name} {expected} {current}; then retry based on \
                     v{current}"
                );
            }

            if let Some(newest) =
                (kind == "config").then(|| state.set(&SetName::new(name.as_str()).ok()?)?.newest()).flatten()
            {
                problem.detail =
                    format!("{refusal}: {} published v{} (\"{}\")", newest.author, newest.number, newest.message);
            }
        }
        Refusal::Exists { kind, name } if kind == "server" => {
            let server = ServerName::new(name.as_str()).ok();
            problem.current_version = server.and_then(|name| state.server(&name)).map(|server| server.version);
        }
        Refusal::TooMany { .. } => {
            if let full @ KvError::QuotaExceeded(_) = KvError::from(refusal.clone()) {
                problem.detail = full.to_string();
                "see the store's size: leaseward kv status".clone_into(&mut problem.hint);
            }
        }
        Refusal::StaleToken { current, .. } => problem.current_token = current.map(Into::into),
        Refusal::Held { holder, token, .. } => {
            problem.holder = Some(holder.clone());
            problem.current_token = Some((*token).into());
        }
        _ => {}
    }
    problem
}

/// Returns the problem for a proposal that is not known to be committed.
#[must_use]
pub fn of_not_committed(error: &NotCommitted) -> Problem {
    let (code, why) = (error.code(), error.reason());
    // The only limit that rejects a proposal before it is appended is its size.
    if code == leaseward_state::Code::LimitReached {
        of(leaseward_state::Code::BodyTooLarge, why)
    } else {
        with_code(code, why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_follows_rfc_9457() {
        let problem = of(leaseward_state::Code::Unavailable, "the cluster has no leader that answers");
        expect_test::expect![[r#"
            {
              "type": "https://leaseward.dev/errors/LW0501",
              "title": "no leader",
              "status": 503,
              "detail": "the cluster has no leader that answers",
              "code": "LW0501",
              "retryable": true,
              "retry_after_ms": 1000,
              "do": "try again, or see leaseward status; if most voters are lost for good: leaseward node recover"
            }"#]]
        .assert_eq(&serde_json::to_string_pretty(&problem).unwrap());
    }

    #[test]
    fn proposal_errors_map_to_statuses() {
        let overloaded = |reason: &str| of_not_committed(&NotCommitted::Rejected(reason.into()));
        assert_eq!(overloaded("the queue is full").status, 503);
        assert_eq!(overloaded("LW0605: the leader's disk is nearly full").code, "LW0605");
        assert_eq!(overloaded("LW0105: a command has at most 1 bytes").status, 413);
        assert_eq!(of_not_committed(&NotCommitted::Unknown).status, 504);
        for code in [leaseward_state::Code::PermissionDenied, leaseward_state::Code::LimitReached] {
            assert!(!of_not_committed(&leaseward_state::Failure::coded(code, "why").into()).retryable, "{code}");
        }
    }
}
