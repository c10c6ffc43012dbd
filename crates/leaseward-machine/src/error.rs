//! Errors from supervising servers on one machine.

use std::io;
use std::path::PathBuf;

use leaseward_state::server::HookStep;
use leaseward_state::token::FencingToken;
use leaseward_state::{Code, Failure};

use crate::hook::outcome::HookOutcome;
use crate::os::clock::BootInstant;

/// Why an operation on this machine failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The token is lower than one that this machine has seen. Not retryable.
    #[error("token {token} of `{server}` is stale: this machine has seen {seen}")]
    StaleToken {
        /// The server's name.
        server: String,
        /// The token of the order.
        token: FencingToken,
        /// The greatest token seen.
        seen: FencingToken,
    },
    /// The instance under this token has ended on this machine, and the token cannot be reused. Not retryable.
    #[error("cannot start `{server}`: token {token} is retired on this machine because its instance has ended")]
    Retired {
        /// The server's name.
        server: String,
        /// The token of the order.
        token: FencingToken,
    },
    /// An instance under another token is not proven dead. Stop it first.
    #[error("`{server}` is still running on this machine under token {token}")]
    OtherTokenLives {
        /// The server's name.
        server: String,
        /// The token of the running instance.
        token: FencingToken,
    },
    /// An instance under another token is dead, but its resources cannot be released. Teardown keeps retrying.
    #[error("cannot start `{server}`: the previous instance (token {token}) exited but cannot be cleaned up: {why}")]
    Remains {
        /// The server's name.
        server: String,
        /// The token of the run.
        token: FencingToken,
        /// Why the teardown fails.
        why: Failure,
    },
    /// This machine has no instance under this token.
    #[error("`{server}` is not running on this machine under this token")]
    NotHere {
        /// The server's name.
        server: String,
    },
    /// The server is stopping. Retry when the stop has finished.
    #[error("`{server}` is being stopped")]
    Stopping {
        /// The server's name.
        server: String,
    },
    /// The deadline has passed, so nothing was started.
    #[error("the deadline of `{server}`, {deadline}, has passed")]
    DeadlinePassed {
        /// The server's name.
        server: String,
        /// The deadline that has passed, on the boot clock.
        deadline: BootInstant,
    },
    /// The server could not be started. None of its processes is alive.
    #[error("`{server}` could not be started: {why}")]
    Launch {
        /// The server's name.
        server: String,
        /// What failed.
        why: String,
    },
    /// A setup step failed and was rolled back. None of the server's processes is alive.
    #[error("`{server}` could not be started: {}: {why}", step.name())]
    Hook {
        /// The server's name.
        server: String,
        /// The step, whether a hook or built in.
        step: HookStep,
        /// Whether a retry can succeed, on this machine or on another.
        outcome: HookOutcome,
        /// What failed, with the last lines of output.
        why: Failure,
    },
    /// The shim did not acknowledge in time. The request may or may not have taken effect; assume the worse case.
    #[error("request to the shim of `{server}` timed out or could not be delivered")]
    Unacked {
        /// The server's name.
        server: String,
    },
    /// The shim refused the request.
    #[error("the shim of `{server}` refused the request: {why}")]
    Refused {
        /// The server's name.
        server: String,
        /// The shim's reason.
        why: String,
    },
    /// The request is invalid. Not retryable.
    #[error("invalid start request for `{server}`: {why}")]
    BadOrder {
        /// The server's name.
        server: String,
        /// What is wrong.
        why: String,
    },
    /// A command without a PID namespace lost its shim, so there is no proof that all its processes have exited.
    #[error("cannot prove that every process under `{server}` has exited (fence level F0)")]
    Unproven {
        /// The lease of the command.
        server: String,
    },
    /// An action on a running server failed.
    #[error("cannot {action} `{server}`: {why}")]
    Action {
        /// The server's name.
        server: String,
        /// The action, as a verb.
        action: &'static str,
        /// What failed, with the last lines of output.
        why: String,
    },
    /// Another agent supervises this directory.
    #[error("{} is in use by another agent", path.display())]
    Busy {
        /// The run directory that is locked.
        path: PathBuf,
    },
    /// An I/O operation failed.
    #[error("cannot {doing} {}: {source}", path.display())]
    Io {
        /// The failed operation, as a verb.
        doing: &'static str,
        /// The file or directory on which the operation failed.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The configured watchdog cannot be used.
    #[error("cannot use the watchdog: {why}")]
    Watchdog {
        /// The device, and its error.
        why: String,
    },
    /// The supervisor's runtime is shutting down.
    #[error("the supervisor has shut down")]
    Closed,
}

impl Error {
    /// Returns the stable code that documentation and scripts refer to.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::StaleToken { .. } | Self::Retired { .. } => Code::StaleLocalToken.as_str(),
            Self::OtherTokenLives { .. } | Self::Remains { .. } => Code::OtherInstanceRuns.as_str(),
            Self::NotHere { .. } => Code::ServerNotHere.as_str(),
            Self::Stopping { .. } => Code::ServerStopping.as_str(),
            Self::DeadlinePassed { .. } => Code::DeadlinePassed.as_str(),
            Self::Launch { .. } => Code::LaunchFailed.as_str(),
            Self::Unacked { .. } => Code::ShimTimeout.as_str(),
            Self::Refused { .. } => Code::ShimRefused.as_str(),
            Self::BadOrder { .. } => Code::UnrunnableSpec.as_str(),
            Self::Unproven { .. } => Code::NamespacesForbidden.as_str(),
            Self::Busy { .. } => Code::MachineInUse.as_str(),
            Self::Io { .. } => Code::NodeManagerIo.as_str(),
            Self::Watchdog { .. } => Code::WatchdogUnusable.as_str(),
            Self::Closed => Code::NodeManagerStopped.as_str(),
            Self::Action { .. } => Code::ServerActionFailed.as_str(),
            Self::Hook { .. } => Code::StartStepFailed.as_str(),
        }
    }
}

/// Returns a function that adds the operation and the path to an I/O error.
pub(crate) fn io_error(doing: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Error {
    let path = path.into();
    move |source| Error::Io { doing, path, source }
}
