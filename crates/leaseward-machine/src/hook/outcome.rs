//! What a hook's exit code means.

use std::fmt;

use leaseward_state::server::HookStep;

/// The meaning of a hook's exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookOutcome {
    /// The step succeeded or was already done.
    Done,
    /// The step failed, and a retry may succeed.
    Transient,
    /// The step cannot succeed on this machine.
    WrongHere,
    /// The step cannot succeed on any machine until an operator fixes it.
    WrongEverywhere,
    /// Another instance holds a needed resource, such as a device, and must be fenced first.
    NeedsFence,
    /// The step may or may not have taken effect; assume the worse case.
    Unknown,
    /// The hook asked for a later retry. This does not count as a failure.
    TryLater,
}

impl HookOutcome {
    /// Returns what a hook's exit code means. Codes above 128 stand for signals.
    pub(super) fn from_exit(step: HookStep, code: i32, success_codes: Option<&[u8]>) -> Self {
        let success_codes = success_codes.unwrap_or(step.unlisted_success_codes());
        match code {
            0..128 if success_codes.iter().any(|success| i32::from(*success) == code) => Self::Done,
            2 => Self::WrongHere,
            3 => Self::WrongEverywhere,
            5 => Self::NeedsFence,
            6 => Self::Unknown,
            75 => Self::TryLater,
            128.. => Self::cut_short(step),
            _ => Self::Transient,
        }
    }

    /// Returns whether a retry on this machine cannot succeed.
    pub(crate) fn is_permanent_here(self) -> bool {
        matches!(self, Self::WrongHere | Self::WrongEverywhere | Self::NeedsFence)
    }

    /// Returns the outcome of a hook that was killed, by Leaseward or by another process.
    #[must_use]
    pub fn cut_short(step: HookStep) -> Self {
        if step.is_stop_side() { Self::NeedsFence } else { Self::Transient }
    }
}

impl fmt::Display for HookOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Done => "done",
            Self::Transient => "retryable failure",
            Self::WrongHere => "cannot succeed on this machine",
            Self::WrongEverywhere => "cannot succeed anywhere",
            Self::NeedsFence => "fencing required",
            Self::Unknown => "outcome unknown",
            Self::TryLater => "retry later",
        })
    }
}
