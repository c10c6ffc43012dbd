//! `leaseward server exec` and `leaseward server reload`.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use leaseward_http::limits::{ACTION_TIMEOUT, REQUEST_WITHIN};
use leaseward_http::model::{self, ExecCommand, ExecResult, Server};
use leaseward_state::Code;
use reqwest::Method;

use super::{NO_BODY, action_route};
use crate::api::Api;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, note};
use crate::session::Session;

/// Returns the time limit of the action, and a client that waits long enough to learn of its end.
fn time_limit_and_client(session: &Session) -> (model::Duration, Api) {
    let (limit, extra) = match session.global.is_timeout_given {
        true => (session.global.timeout, Duration::ZERO),
        false => (ACTION_TIMEOUT, ACTION_TIMEOUT),
    };
    (limit.into(), session.api.clone().extend_timeout(extra + REQUEST_WITHIN))
}

pub(super) async fn exec(session: &Session, name: &str, command: Vec<String>) -> Result<(), Diagnostic> {
    let (limit, api) = time_limit_and_client(session);
    let request = ExecCommand { command, timeout: Some(limit) };
    let result: ExecResult = api.call(Method::POST, action_route(name, "exec")?, Some(&request)).await?;
    match session.output {
        Output::Table | Output::Wide => print_streams(&result)?,
        _ => printer::object(&session.output, &result, &[])?,
    }
    match result.exit_code {
        Some(0) => Ok(()),
        Some(code) => Err(Diagnostic::new("", "").exit(u8::try_from(code).unwrap_or(u8::MAX))),
        None => Err(Diagnostic::new(Code::TimedOut, format!("the command timed out after {limit} and was killed"))
            .hint("--timeout 10m      allow more time")),
    }
}

fn print_streams(result: &ExecResult) -> Result<(), Diagnostic> {
    let decode = |text: &str| {
        let invalid = |error| Diagnostic::new(Code::MalformedMessage, format!("invalid command output: {error}"));
        BASE64_STANDARD.decode(text).map_err(invalid)
    };
    printer::content(&decode(&result.stdout_base64)?);
    printer::error_content(&decode(&result.stderr_base64)?);
    if result.truncated {
        note!("warning: the output was truncated to the last 256 KiB of each stream");
    }
    Ok(())
}

pub(super) async fn reload(session: &Session, name: &str) -> Result<(), Diagnostic> {
    let (limit, api) = time_limit_and_client(session);
    let _: Server = api.call(Method::POST, action_route(name, "reload")?.with("timeout", limit), NO_BODY).await?;
    note!("✓ {name} reloaded");
    Ok(())
}
