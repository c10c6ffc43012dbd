//! Predicts the combined effect of commands that each wait for the effects of the one before.

use leaseward_state::{Command, Refusal, Reply, State};

use super::{DryRun, Prediction};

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
