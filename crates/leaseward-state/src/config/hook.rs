//! What a config hook does, and its validation.

use std::fmt;

use crate::name::ServerName;
use crate::server::SignalName;
use crate::text::redact::program_name;

/// What a config hook does. Read it with [`super::spec::SetHook::action`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HookAction {
    /// The program and its arguments, if any.
    pub argv: Vec<String>,
    /// The user who runs the program.
    pub user: Option<String>,
    /// The server to reload. Without a program, a signal or a restart, its spec says how.
    pub server: Option<ServerName>,
    /// A signal for the server.
    pub signal: Option<SignalName>,
    /// Whether the server is restarted.
    pub restart: bool,
}

impl HookAction {
    /// Returns whether the server's spec decides how it is reloaded.
    #[must_use]
    pub fn uses_own_reload(&self) -> bool {
        self.argv.is_empty() && self.signal.is_none() && !self.restart
    }

    /// Checks the action of the hook `name`, which is `check` or `reload`.
    ///
    /// # Errors
    /// The key that is wrong, and the fix.
    pub fn validate(&self, name: &str) -> Result<(), String> {
        let needs_server = self.signal.is_some() || self.restart;
        let actions = [!self.argv.is_empty(), self.signal.is_some(), self.restart];
        Err(if name != "reload" && (needs_server || self.server.is_some()) {
            format!("`{name}` takes no `server`, `signal` or `restart`: it runs on every member")
        } else if needs_server && self.server.is_none() {
            "`reload.signal` and `reload.restart` need `reload.server`".to_owned()
        } else if actions.into_iter().filter(|is_set| *is_set).count() > 1 {
            "set only one of `reload.command`, `reload.signal` and `reload.restart`; `KEY=` removes a key".to_owned()
        } else if self.argv.first().map_or(self.server.is_none(), String::is_empty) {
            format!("`{name}.command` must name a program")
        } else if self.user.as_ref().is_some_and(|user| user.is_empty() || self.argv.is_empty()) {
            format!("`{name}.user` must name a user, and needs `{name}.command`")
        } else {
            return Ok(());
        })
    }
}

/// It omits the arguments, which can hold a password.
impl fmt::Display for HookAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.server, &self.signal) {
            (None, _) => f.write_str(&program_name(&self.argv)),
            (Some(server), Some(signal)) => write!(f, "{signal} to server {server}"),
            (Some(server), _) if self.restart => write!(f, "restart of server {server}"),
            (Some(server), _) if self.argv.is_empty() => write!(f, "reload of server {server}"),
            (Some(server), _) => write!(f, "{} in server {server}", program_name(&self.argv)),
        }
    }
}
