//! Decides which keys the templates of a version may read.
//!
//! Invariants:
//! - A version reads a prefix only if the policy names it, and its publisher could read all of it when it published.
//!   So a later policy gives no key to a template that was planted earlier.
//! - Rights belong to a manifest, so an automatic rollback and a restore keep them. A later publish replaces them.
//! - Revoking the token ends the rights, so a template that was planted with a stolen token reads no later value.

use std::sync::Arc;

use super::{PublisherRights, is_under};
use crate::audit::Principal;
use crate::command::{Command, PublishSet};
use crate::config::Digest;
use crate::doc::Document;
use crate::feature::{AUDITED_KEYS, TEMPLATE_INPUTS};
use crate::name::{SetName, TokenName};
use crate::record::stored::DocRow;
use crate::refusal::Refusal;
use crate::state::State;

impl Document for PublisherRights {
    fn level(&self) -> u32 {
        if self.token.is_some() { AUDITED_KEYS } else { TEMPLATE_INPUTS }
    }
}

impl DocRow for PublisherRights {
    const TABLE: &str = "publisher_rights";
    type Key = (SetName, Digest);
}

impl State {
    pub(super) fn policy_prefixes(&self, set: &SetName) -> &[String] {
        self.set_extension(set).map(|added| added.keys.as_slice()).unwrap_or_default()
    }

    /// Returns whether a version is kept, and its publisher could read the keys under a prefix.
    #[must_use]
    pub fn version_may_read(&self, set: &SetName, number: u64, prefix: &str) -> bool {
        self.set(set).and_then(|set| set.versions.get(&number)).is_some_and(|version| {
            self.config
                .rights
                .get(&(set.clone(), version.manifest))
                .is_none_or(|rights| is_under(prefix, &rights.prefixes))
        })
    }

    /// Returns the sets whose newest version reads keys by the rights of this token.
    pub fn sets_reading_keys_as<'a>(&'a self, token: &'a TokenName) -> impl Iterator<Item = &'a SetName> {
        self.sets().filter(|(name, _)| !self.policy_prefixes(name).is_empty()).filter_map(move |(name, set)| {
            let rights = self.config.rights.get(&(name.clone(), set.versions.get(&set.head)?.manifest))?;
            (rights.token.as_ref() == Some(token)).then_some(name)
        })
    }

    /// Checks that a caller may read the keys of every set to which a command publishes.
    ///
    /// # Errors
    /// [`Refusal::Denied`].
    pub fn check_publisher(&self, caller: &Principal, command: &Command) -> Result<(), Refusal> {
        for PublishSet { set, .. } in publications(command) {
            if let Some(readable) = limited_to(self, caller)
                && let Some(prefix) = self.policy_prefixes(set).iter().find(|prefix| !is_under(prefix, &readable))
            {
                return Err(Refusal::Denied(format!(
                    "{caller} may not publish config/{set}, whose templates can read the keys under `{prefix}`: use a \
                     token that also has keys-read:{prefix}"
                )));
            }
        }
        Ok(())
    }
}

/// Returns a caller's prefixes, or `None` if it reads every key. A caller that may publish without a token does.
fn limited_to(state: &State, principal: &Principal) -> Option<Vec<String>> {
    Some(state.key_access(principal.token()?).readable()?.cloned().collect())
}

fn publications(command: &Command) -> Vec<&PublishSet> {
    match command {
        Command::Publish { sets, .. } => sets.iter().collect(),
        Command::Atomic { commands, .. } => commands.iter().flat_map(publications).collect(),
        _ => Vec::new(),
    }
}

/// Records the rights of the caller whose command has just been applied.
pub(crate) fn record_publisher(state: &mut State, principal: &Principal, command: &Command) {
    for publish in publications(command) {
        let token = principal.token().filter(|_| state.feature_level() >= AUDITED_KEYS).cloned();
        let prefixes = match limited_to(state, principal) {
            Some(readable) if state.feature_level() >= TEMPLATE_INPUTS => readable,
            None if token.is_some() => vec![String::new()],
            _ => return,
        };
        state
            .config
            .rights
            .insert((publish.set.clone(), publish.manifest), Arc::new(PublisherRights { prefixes, token }));
    }
}

/// Ends the key rights of the versions that a revoked token published. A new token of that name does not renew them.
pub(crate) fn end_rights(state: &mut State, token: &TokenName) {
    let entries = state.config.rights.iter().filter(|(_, rights)| rights.token.as_ref() == Some(token));
    for key in entries.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
        state.config.rights.insert(key, Arc::new(PublisherRights { prefixes: Vec::new(), token: None }));
    }
}

/// Deletes the rights of a set's manifests that no version has any more.
pub(crate) fn prune_rights(state: &mut State, name: &SetName) {
    let is_retained =
        |manifest| state.set(name).is_some_and(|set| set.versions.values().any(|version| version.manifest == manifest));
    let entries = state.config.rights.range((name.clone(), Digest([0; 32]))..=(name.clone(), Digest([u8::MAX; 32])));
    let unused: Vec<_> = entries.map(|(key, _)| key).filter(|key| !is_retained(key.1)).cloned().collect();
    for key in unused {
        state.config.rights.remove(&key);
    }
}
