//! Tracks a set's running hook and write progress for status reports.

use std::sync::Arc;

use leaseward_state::config::SetStep;
use leaseward_state::server::Hook;
use tokio::sync::watch;

use crate::limits::COMMAND_BYTES_SHOWN;
use crate::progress::Progress;

/// A running hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) step: SetStep,
    pub(crate) command: String,
    pub(crate) timeout_ms: u64,
}

/// The running hook and the staging progress of a set. Clones share the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Running {
    step: watch::Sender<Option<Step>>,
    pub(crate) written: Arc<Progress>,
}

impl Running {
    /// Marks a hook as running until the guard is dropped.
    pub(crate) fn begin(&self, step: SetStep, hook: &Hook) -> Guard<'_> {
        let mut command = hook.to_string();
        if command.len() > COMMAND_BYTES_SHOWN {
            command.truncate(command.floor_char_boundary(COMMAND_BYTES_SHOWN));
            command.push('…');
        }
        self.step.send_replace(Some(Step { step, command, timeout_ms: hook.timeout_ms }));
        Guard(self)
    }

    pub(crate) fn listen(&self) -> watch::Receiver<Option<Step>> {
        self.step.subscribe()
    }
}

/// Marks the hook as finished on drop.
pub(crate) struct Guard<'a>(&'a Running);

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        self.0.step.send_replace(None);
    }
}
