//! The part of a server spec that [`ServerSpec`] has no fields for.
//!
//! The layout of `ServerSpec` is released, on disk and on the wire, so the options are stored as JSON in its
//! environment, under a name that contains `=`.
//!
//! Invariants:
//! - An agent that does not understand every option refuses to start the server. Earlier releases reject the name.
//! - Default options are not stored, so a spec that uses none is unchanged.

use std::collections::BTreeMap;

use crate::server::{ServerOptions, ServerSpec};

impl ServerOptions {
    /// The entry of a spec's environment that holds the options.
    pub const KEY: &str = "leaseward=options";

    /// Reads the options from a spec's environment.
    ///
    /// # Errors
    /// The entry is malformed, or comes from a later release.
    pub fn read(environment: &BTreeMap<String, String>) -> Result<Self, String> {
        let Some(stored) = environment.get(Self::KEY) else { return Ok(Self::default()) };
        serde_json::from_str(stored)
            .map_err(|_| "the server spec has options that this release cannot read; upgrade Leaseward".to_owned())
    }

    /// Stores the options in a spec's environment.
    pub fn write(&self, environment: &mut BTreeMap<String, String>) {
        environment.remove(Self::KEY);
        if *self != Self::default() {
            environment.insert(Self::KEY.to_owned(), serde_json::to_string(self).unwrap_or_default());
        }
    }
}

impl ServerSpec {
    /// Returns the options. Unreadable ones count as the defaults; the cluster and the agent refuse such a spec.
    #[must_use]
    pub fn options(&self) -> ServerOptions {
        ServerOptions::read(&self.environment).unwrap_or_default()
    }

    /// Returns this spec with changed options.
    #[must_use]
    pub fn with_options(mut self, change: impl FnOnce(&mut ServerOptions)) -> Self {
        let mut options = self.options();
        change(&mut options);
        options.write(&mut self.environment);
        self
    }

    /// Returns the environment variables, without the stored options.
    #[must_use]
    pub fn variables(&self) -> BTreeMap<String, String> {
        let mut variables = self.environment.clone();
        variables.remove(ServerOptions::KEY);
        variables
    }

    /// Returns whether the spec uses anything that came with [`crate::feature::SERVER_OPTIONS`].
    #[must_use]
    pub fn has_options(&self) -> bool {
        self.environment.contains_key(ServerOptions::KEY) || self.hooks.values().any(|hook| hook.user.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::name::ServerName;
    use crate::server::ServerKind;

    #[test]
    fn default_options_leave_a_spec_unchanged() {
        let plain = ServerSpec::new(["true"]);
        let changed = plain.clone().with_options(|options| options.env_file = Some("/etc/default/web".into()));
        assert!(changed.has_options() && changed.variables().is_empty());
        assert_eq!(changed.with_options(|options| options.env_file = None), plain);
    }

    #[test]
    fn only_process_options_need_a_restart() {
        let plain = ServerSpec::new(["true"]);
        assert!(plain.runs_alike(&plain.clone().with_options(|options| options.with = ServerName::new("db").ok())));
        assert!(!plain.runs_alike(&plain.clone().with_options(|options| options.stop_signal = "INT".parse().ok())));
    }

    #[test]
    fn stored_options_stay_readable_and_unknown_ones_are_refused() {
        let read = |text: &str| ServerOptions::read(&BTreeMap::from([(ServerOptions::KEY.into(), text.into())]));
        let stored = r#"{"kind":{"forking":{"pid_file":"/p"}},"stop_signal":"SIGINT","env_file":"/e",
            "reload":{"signal":"SIGHUP"},"after":["a"],"with":"a"}"#;
        assert_eq!(read(stored).unwrap().kind, ServerKind::Forking { pid_file: Some("/p".into()) });
        assert!(read(r#"{"later":1}"#).is_err());
    }
}
