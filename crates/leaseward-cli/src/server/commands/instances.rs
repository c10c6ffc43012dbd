//! Follows the rollout of a per-machine server after `leaseward server apply`.

use leaseward_http::model::{Server, ServerPhase};
use leaseward_state::Code;

use super::get;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{note, progress};
use crate::server::specs::Specs;
use crate::server::steady::print_log_tail;
use crate::session::Session;

/// Prints each step, until every reachable instance runs with the applied spec or a later one.
pub(crate) async fn wait_for_rollout(session: &Session, applied: &Server) -> Result<(), Diagnostic> {
    let name = &applied.name;
    if session.global.no_wait {
        return Ok(());
    }
    if let Some(pause) = applied.paused.as_ref().filter(|_| applied.phase != ServerPhase::Running) {
        note!("warning: {name} is paused, so its rollout begins when the pause ends: {}", pause.reason);
        return Ok(());
    }

    let session = &session.extended(async { Specs::fetch(session).await.restart_time(name) }).await;
    let hint = format!("leaseward explain server/{name}      show each instance");
    let mut last = String::new();
    let outcome = session
        .until(&format!("the rollout of server {name}"), async || {
            let Server { phase, status, .. } = get(session, name).await?;
            match phase {
                ServerPhase::Running => note!("✓ {name}: {status}"),
                ServerPhase::Failed => {
                    return Err(Diagnostic::new(Code::ServerFailed, format!("{name}: {status}"))
                        .replace_hints(hint.clone())
                        .exit(1));
                }
                ServerPhase::Stopped => {
                    return Err(Diagnostic::new(Code::Superseded, format!("{name} was stopped during its rollout")));
                }
                _ if status != last => progress!("  {status}"),
                _ => {}
            }
            last = status;
            Ok(phase == ServerPhase::Running)
        })
        .await;

    let Err(error) = outcome else { return Ok(()) };
    let error = match error.code == Code::TimedOut {
        true => error.map_message(|message| format!("{message}; it continues")).cause(last).replace_hints(hint),
        false => error,
    };
    Err(print_log_tail(session, name, error).await)
}
