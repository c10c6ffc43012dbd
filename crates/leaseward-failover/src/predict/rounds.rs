//! Predictions on top of a dry run: of commands that each wait for the one before, and of a restart.

use leaseward_state::server::Server;
use leaseward_state::{Command, Refusal, Reply, ServerName, State};

use super::{DryRun, Prediction, predict};

/// Applies the commands that `next` derives from each state, until it has none even after the cluster has settled.
/// Returns the effect on each affected server, and the final state.
///
/// # Errors
/// The refusal of a command.
pub fn predict_rounds(
    state: &State,
    next: &mut dyn FnMut(&State) -> Option<Command>,
) -> Result<(Vec<Prediction>, State), Refusal> {
    let mut dry_run = DryRun::new(state);
    let mut settled = None;
    loop {
        // Settling visits every server, so it waits until no command is possible without it.
        match (next(&dry_run.state), settled.take()) {
            (None, Some(servers)) => return Ok((servers, dry_run.state)),
            (None, None) => settled = Some(dry_run.settle(state)),
            (Some(command), _) => {
                if let Reply::Refused(refusal) = dry_run.apply(command) {
                    return Err(refusal);
                }
            }
        }
    }
}

/// Returns why a restart would leave a server down, or one of the dependents that restart with it.
#[must_use]
pub fn restart_objection(state: &State, name: &ServerName) -> Option<String> {
    let predictions = predict(state, &Command::Restart { server: name.clone() }).ok()?;
    let is_running = |server: &ServerName| state.server(server).is_some_and(Server::is_staying);
    let is_restarted = |server: &ServerName| {
        server == name || state.dependents(name).iter().any(|(dependent, _)| *dependent == server)
    };
    let stranded =
        predictions.into_iter().filter(|it| it.to.is_none() && is_running(&it.server) && is_restarted(&it.server));

    // A dependent may only be waiting for the server itself.
    let Prediction { server, why_not, .. } = stranded.min_by_key(|it| state.prerequisites(&it.server).len())?;
    Some(format!("{server} could not start again, so nothing was stopped: {}", why_not?))
}
