//! Predicts the combined effect of commands that each wait for the effects of the one before.

use leaseward_state::{Command, Refusal, Reply, State};

use super::{DryRun, Prediction};

/// Applies the commands that `next` derives from each state, until it has none even after the cluster has settled.
/// Returns the effect on each affected server, and the final state.
///
/// # Errors
/// The refusal of a command.
pub fn foresee_rounds(
    state: &State,
    next: &mut dyn FnMut(&State) -> Option<Command>,
) -> Result<(Vec<Prediction>, State), Refusal> {
    let mut copy = DryRun::of(state);
    let mut command = next(state);
    loop {
        if let Some(Reply::Refused(refusal)) = command.map(|command| copy.apply(command)) {
            return Err(refusal);
        }
        let servers = copy.settle(state);
        command = next(&copy.state);
        if command.is_none() {
            return Ok((servers, copy.state));
        }
    }
}
