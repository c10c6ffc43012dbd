//! Tracks a set's running hook and write progress for status reports.

use std::sync::Arc;

use leaseward_state::config::SetStep;
use leaseward_state::config::spec::SetHook;
use tokio::sync::watch;

use crate::limits::COMMAND_BYTES_SHOWN;
use crate::progress::Progress;

/// A program that runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) step: SetStep,
    pub(crate) command: String,
    pub(crate) timeout_ms: u64,
}

/// Says what runs, and how far a version is written. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Running {
    step: watch::Sender<Option<Step>>,
    pub(crate) written: Arc<Progress>,
}

impl Running {
    /// Says that this program runs, until what is returned is dropped.
    pub(crate) fn begin(&self, step: SetStep, hook: &SetHook) -> Guard<'_> {
        let mut command = hook.action().to_string();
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

/// Says that it ended when it is dropped.
pub(crate) struct Guard<'a>(&'a Running);

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        self.0.step.send_replace(None);
    }
}
