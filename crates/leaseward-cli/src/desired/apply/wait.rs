//! Waits for the servers that an apply starts or interrupts.

use leaseward_http::desired::Spec;
use leaseward_http::model::{ApplyPlan, Server};
use leaseward_state::Code;

use crate::api::route::Route;
use crate::desired::diff::Difference;
use crate::output::diagnostic::Diagnostic;
use crate::server::commands::instances::wait_for_rollout;
use crate::server::commands::wait_until_running;
use crate::server::specs::Specs;
use crate::server::steady::Workload;
use crate::session::Session;

/// Waits for the changed servers that the plan starts, and then for the others that it interrupts. Returns them.
pub(super) async fn wait_for_servers(
    session: &Session,
    changes: &[&Difference],
    plan: &ApplyPlan,
    before: &[Server],
) -> Result<Vec<String>, Diagnostic> {
    let specs = Specs::fetch(session).await;
    let mut started = Vec::new();
    let mut starting: Vec<_> =
        plan.servers.iter().filter(|planned| planned.to.is_some() && planned.why_not.is_none()).collect();
    for Difference { name, file, .. } in changes {
        let Some(Spec::Server(spec)) = file.as_ref().map(|file| &file.spec) else { continue };
        let (count, prefix) = (starting.len(), format!("{name}."));
        starting.retain(
            |planned| if spec.per_machine { !planned.server.starts_with(&prefix) } else { planned.server != *name },
        );
        if starting.len() == count {
            continue;
        }
        started.push(name.clone());
        if spec.per_machine {
            wait_for_rollout(session, &session.api.get::<Server>(Route::server(name)?).await?).await?;
            continue;
        }
        // The old process must not end the wait. A control script reports no PID.
        let old = before
            .iter()
            .find(|server| server.name == *name && server.pid != Some(0))
            .map(|server| (server.token, server.pid));
        let session = session.extended(async { specs.restart_time(name) }).await;
        wait_until_running(&session, name, |server| old != Some((server.token, server.pid))).await?;
    }
    for other in starting.iter().filter(|planned| planned.from.is_some()) {
        wait_until_running(session, &other.server, |server| other.from == other.to || server.machine != other.from)
            .await?;
        started.push(other.server.clone());
    }
    Ok(started)
}

/// Fails if the plan shows that a server cannot start, because waiting for it would not help.
pub(super) fn check_startable(plan: &ApplyPlan, workload: &Workload) -> Result<(), Diagnostic> {
    let is_own = |server: &str| {
        let definition = server.rsplit_once('.').map_or(server, |(name, _)| name);
        workload.servers.iter().any(|name| name == server || name == definition)
    };
    // A server that stays on a machine which it should leave still runs.
    let blocked = plan
        .servers
        .iter()
        .filter(|planned| planned.why_not.is_some() && (planned.to.is_none() || planned.from.is_none()));
    let sentences: Vec<_> =
        blocked.filter(|planned| is_own(&planned.server)).map(|planned| planned.sentence.clone()).collect();
    if sentences.is_empty() {
        return Ok(());
    }
    Err(Diagnostic::new(Code::ServerFailed, "the specs were applied, but not every server can run")
        .cause_lines(sentences)
        .hint("remove the obstacle, and the server starts by itself; --no-wait accepts such servers")
        .exit(1))
}
