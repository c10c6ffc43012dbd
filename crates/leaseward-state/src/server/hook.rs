//! Hooks: the operator's programs that run at a step of a server's lifecycle, or for a version of a config set.
//!
//! `config/hook.rs` has the rules for a set's hooks, and `format/hook.rs` the stored forms.

use super::signal::SignalName;
use crate::format::Spelling;
use crate::name::ServerName;

/// An operator's program, or the action on a server with which a config set reloads it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hook {
    /// The program and its arguments. No shell. Only a set's `reload` with a `server` may have none.
    pub command: Vec<String>,
    /// The user who runs the program. The default is the user of `server`, or else of the agent.
    pub user: Option<String>,
    /// The time after which the hook's process tree is killed, in milliseconds.
    pub timeout_ms: u64,
    /// For a server's hook: the exit codes that mean success. A new hook gets [`Self::DEFAULT_SUCCESS_CODES`].
    pub success_codes: Option<Vec<u8>>,
    /// For a set's `reload`: the server to reload. Without a program, a signal or a restart, its spec says how.
    pub server: Option<ServerName>,
    /// With `server`: the signal that it gets.
    pub signal: Option<SignalName>,
    /// With `server`: whether it is restarted.
    pub restart: bool,
    /// How the hook was stored.
    pub spelling: Spelling,
}

impl Hook {
    /// The success codes that a server's new hook gets if it lists none.
    pub const DEFAULT_SUCCESS_CODES: [u8; 1] = [0];

    /// Returns a hook that runs a command.
    #[must_use]
    pub fn new(command: Vec<String>, timeout_ms: u64) -> Self {
        Self { command, timeout_ms, ..Self::default() }
    }
}
