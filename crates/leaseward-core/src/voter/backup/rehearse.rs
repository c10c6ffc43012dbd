//! Turns a restored state into a rehearsal: a copy that can run beside the backup's source cluster.
//!
//! Invariant: its leader starts no work and contacts no one by itself. In particular it runs no fence hook, which would
//! power off a machine of the live cluster.

use leaseward_state::notify::NotifyCommand;
use leaseward_state::server::Wanted;
use leaseward_state::timer::TimerCommand;
use leaseward_state::{Command, Entry, Reply, State, Term};

use super::BackupError;

/// Stops every server, pauses every timer and removes every receiver, as an operator would.
pub(super) fn disarm(state: &mut State) -> Result<(), BackupError> {
    let mut commands = Vec::new();
    let machines = state.machines().map(|(name, _)| name.clone());
    // No instance runs in this copy, so there is nothing to fence.
    commands.extend(machines.map(|machine| Command::ConfirmDead { machine, by: "rehearsal".into() }));
    let defined = state.servers().filter(|(name, _)| state.instance(name).is_none()).chain(state.per_machine_servers());
    commands.extend(defined.map(|(name, _)| Command::SetWanted { server: name.clone(), wanted: Wanted::Stopped }));
    commands.extend(state.timers().map(|(name, _)| TimerCommand::SetPaused(name.clone(), true).into()));
    commands.extend(
        state.receivers().map(|(name, _)| NotifyCommand::Remove { name: name.clone(), if_version: None }.into()),
    );

    for command in commands {
        let (revision, at, elapsed) = (state.revision().next(), state.now(), state.elapsed());
        let entry = Entry { revision, term: Term(0), at, elapsed, request: command.into() };
        if let Reply::Refused(reason) = state.apply(&entry).reply {
            return Err(BackupError::Unfit(format!("cannot make a rehearsal of this backup: {reason}")));
        }
    }
    state.take_touched();
    Ok(())
}
