//! The rules for the `check` and `reload` of a config set.

use std::fmt;

use crate::server::Hook;
use crate::text::redact::program_name;

impl Hook {
    /// Returns whether the server's spec decides how it is reloaded.
    #[must_use]
    pub fn uses_own_reload(&self) -> bool {
        self.command.is_empty() && self.signal.is_none() && !self.restart
    }

    /// Checks a set's hook `name`, which is `check` or `reload`.
    ///
    /// # Errors
    /// The key that is wrong, and the fix.
    pub fn validate_for_set(&self, name: &str) -> Result<(), String> {
        let needs_server = self.signal.is_some() || self.restart;
        let actions = [!self.command.is_empty(), self.signal.is_some(), self.restart];
        Err(if name != "reload" && (needs_server || self.server.is_some()) {
            format!("`{name}` takes no `server`, `signal` or `restart`: it runs on every member")
        } else if needs_server && self.server.is_none() {
            "`reload.signal` and `reload.restart` need `reload.server`".to_owned()
        } else if actions.into_iter().filter(|is_set| *is_set).count() > 1 {
            "set only one of `reload.command`, `reload.signal` and `reload.restart`; `KEY=` removes a key".to_owned()
        } else if self.command.first().map_or(self.server.is_none(), String::is_empty) {
            format!("`{name}.command` must name a program")
        } else if self.user.as_ref().is_some_and(|user| user.is_empty() || self.command.is_empty()) {
            format!("`{name}.user` must name a user, and needs `{name}.command`")
        } else {
            return Ok(());
        })
    }
}

/// It omits the arguments, which can hold a password.
impl fmt::Display for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.server, &self.signal) {
            (None, _) => f.write_str(&program_name(&self.command)),
            (Some(server), Some(signal)) => write!(f, "{signal} to server {server}"),
            (Some(server), _) if self.restart => write!(f, "restart of server {server}"),
            (Some(server), _) if self.command.is_empty() => write!(f, "reload of server {server}"),
            (Some(server), _) => write!(f, "{} in server {server}", program_name(&self.command)),
        }
    }
}
