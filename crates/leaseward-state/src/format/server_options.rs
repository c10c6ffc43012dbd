//! Six settings of a server that are stored as JSON in its environment, under a name that contains `=`.
//!
//! Invariants:
//! - An agent that does not understand every option refuses to start the server.
//! - Default options are not stored, so a spec that uses none has no entry.
//! - An entry that this release would not write keeps its text (`options_spelling.rs`).

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::options_spelling::Text;
use crate::doc::is_default;
use crate::name::ServerName;
use crate::server::kind::{Reload, ServerKind};
use crate::server::signal::SignalName;
use crate::server::spec::ServerSpec;

pub(super) const KEY: &str = "leaseward=options";

/// The names and the order of the fields are stored, and it gains none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ServerOptions {
    pub(super) kind: ServerKind,
    pub(super) stop_signal: Option<SignalName>,
    pub(super) env_file: Option<String>,
    pub(super) reload: Option<Reload>,
    pub(super) after: Vec<ServerName>,
    pub(super) with: Option<ServerName>,
}

impl ServerOptions {
    fn of(spec: &ServerSpec) -> Self {
        Self {
            kind: spec.kind.clone(),
            stop_signal: spec.stop_signal.clone(),
            env_file: spec.env_file.clone(),
            reload: spec.reload.clone(),
            after: spec.after.clone(),
            with: spec.with.clone(),
        }
    }

    fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    fn canonical_text(&self) -> Option<String> {
        (!is_default(self)).then(|| serde_json::to_string(self).unwrap_or_default())
    }
}

/// Takes the options out of a stored environment. Unreadable ones count as the defaults.
pub(super) fn lift(environment: &mut BTreeMap<String, String>) -> (ServerOptions, Text) {
    let Some(text) = environment.remove(KEY) else { return Default::default() };
    match ServerOptions::parse(&text) {
        Some(options) if options.canonical_text().as_ref() == Some(&text) => (options, Text::Canonical),
        Some(options) => (options, Text::Other(text.into())),
        None => (ServerOptions::default(), Text::Unreadable(text.into())),
    }
}

/// Returns a spec's environment as it is stored.
pub(super) fn lower(spec: &ServerSpec) -> Cow<'_, BTreeMap<String, String>> {
    let options = ServerOptions::of(spec);
    let text = match &spec.spelling.0 {
        Text::Unreadable(text) => Some(text.to_string()),
        Text::Other(text) if ServerOptions::parse(text).as_ref() == Some(&options) => Some(text.to_string()),
        Text::Canonical | Text::Other(_) => options.canonical_text(),
    };

    let mut environment = Cow::Borrowed(&spec.environment);
    if let Some(text) = text {
        environment.to_mut().insert(KEY.to_owned(), text);
    }
    environment
}

/// Returns whether the stored form keeps this name for itself, so that no variable of a server can have it.
pub(super) fn is_reserved_variable(name: &str) -> bool {
    name == KEY
}

impl ServerSpec {
    /// Checks that the spec has every setting of the stored form from which it was read.
    ///
    /// # Errors
    /// Its options are malformed, or come from a later release. Such a spec must be neither stored nor run.
    #[doc(hidden)]
    pub fn check_readable(&self) -> Result<(), String> {
        match self.spelling.0 {
            Text::Unreadable(_) => {
                Err("the server spec has options that this release cannot read; upgrade Leaseward".to_owned())
            }
            Text::Canonical | Text::Other(_) => Ok(()),
        }
    }

    /// Returns whether the spec uses anything that came with [`crate::feature::SERVER_OPTIONS`].
    pub(crate) fn has_options(&self) -> bool {
        lower(self).contains_key(KEY) || self.hooks.values().any(|hook| hook.user.is_some())
    }

    /// Returns the bytes of text in the stored environment.
    pub(crate) fn stored_environment_len(&self) -> usize {
        lower(self).iter().map(|(key, value)| key.len() + value.len()).sum()
    }

    /// Returns whether the stored options lack this word, and so have it only with JSON escapes, if at all. Voters of
    /// 0.1.2 search the stored text for an OCF agent's name, and all voters must decide alike.
    pub(crate) fn is_misspelled(&self, word: &str) -> bool {
        matches!(&self.spelling.0, Text::Other(text) if !text.contains(word))
    }
}
