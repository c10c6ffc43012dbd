//! Settings of config hooks that are stored as a prefix of their command, because the layout of [`SetHook`] is
//! released.
//!
//! Invariant: each prefix is a path below `/dev/null`. An agent of an earlier release fails to execute it and rejects
//! the version, instead of running the hook as the wrong user or outside its server.

use std::str::FromStr;

use crate::config::hook::HookAction;
use crate::config::spec::SetHook;

const USER: &str = "/dev/null/user";
const SERVER: &str = "/dev/null/server";
const SIGNAL: &str = "/dev/null/signal";
const RESTART: &str = "/dev/null/restart";

impl HookAction {
    /// Reads a stored command.
    #[must_use]
    pub fn read(mut command: &[String]) -> Self {
        let rest = &mut command;
        let (user, server, signal) = (take_option(rest, USER), take_option(rest, SERVER), take_option(rest, SIGNAL));
        let restart = take_option(rest, RESTART).unwrap_or(false);
        Self { argv: command.to_vec(), user, server, signal, restart }
    }

    /// Returns the stored command.
    #[must_use]
    pub fn stored(&self) -> Vec<String> {
        let settings = [
            (USER, self.user.clone()),
            (SERVER, self.server.as_ref().map(ToString::to_string)),
            (SIGNAL, self.signal.as_ref().map(ToString::to_string)),
            (RESTART, self.restart.then(|| true.to_string())),
        ];
        let prefixes = settings.into_iter().filter_map(|(key, value)| Some([key.to_owned(), value?]));
        prefixes.flatten().chain(self.argv.iter().cloned()).collect()
    }
}

/// Removes a leading key and its value. A value that cannot be read stays, so that the hook fails.
fn take_option<T: FromStr>(command: &mut &[String], key: &str) -> Option<T> {
    let [first, value, rest @ ..] = *command else { return None };
    let value = value.parse().ok().filter(|_| first == key)?;
    *command = rest;
    Some(value)
}

impl SetHook {
    /// Returns what the hook does.
    #[must_use]
    pub fn action(&self) -> HookAction {
        HookAction::read(&self.command)
    }

    /// Returns whether the hook uses anything that came with [`crate::feature::SERVER_OPTIONS`].
    pub(crate) fn has_options(&self) -> bool {
        self.action().argv != self.command
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::config::spec::SetSpec;

    #[test]
    fn stored_hooks_stay_readable_and_only_new_settings_need_the_level() {
        for (stored, shown, level) in [
            ("nginx -s reload", "nginx", 0),
            ("/dev/null/user www id", "id", 18),
            ("/dev/null/user www /dev/null/server web id", "id in server web", 18),
            ("/dev/null/server web", "reload of server web", 18),
            ("/dev/null/server web /dev/null/signal SIGHUP", "SIGHUP to server web", 18),
            ("/dev/null/server web /dev/null/restart true", "restart of server web", 18),
        ] {
            let hook = SetHook { command: stored.split(' ').map(str::to_owned).collect(), timeout_ms: 1 };
            assert_eq!((hook.action().to_string().as_str(), &hook.action().stored()), (shown, &hook.command));
            let spec = Box::new(SetSpec { reload: Some(hook), ..SetSpec::default() });
            assert_eq!(spec.check(), Ok(()));
            assert_eq!(Command::PutSet { set: "app".parse().unwrap(), spec, if_version: None }.feature_level(), level);
        }
    }
}
