//! Template inputs: what a set's templates can read of the cluster. They are derived from the state, and never stored.
//!
//! Invariant: a key that may not be read is an error, never an absent key, so no template falls back to a default.
//!
//! `inputs/rights.rs` decides which keys a version reads, `inputs/query.rs` collects the values, and `inputs/poll.rs`
//! sends them to a member when they change.

pub(crate) mod poll;
mod query;
pub(crate) mod rights;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The entries of one table that templates have read, whether or not they exist.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TableReads {
    /// Whether they listed the table.
    pub all: bool,
    /// The names that they looked up.
    pub names: BTreeSet<String>,
}

/// What templates have read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InputReads {
    /// Of `machines`.
    pub machines: TableReads,
    /// Of `servers`.
    pub servers: TableReads,
    /// Of `services`.
    pub services: TableReads,
    /// Single keys.
    pub keys: BTreeSet<String>,
    /// Listed prefixes. The empty one lists every key that the policy names.
    pub prefixes: BTreeSet<String>,
}

impl InputReads {
    /// Selects all that a template could read.
    #[must_use]
    pub fn everything() -> Self {
        let all = || TableReads { all: true, names: BTreeSet::new() };
        Self { machines: all(), servers: all(), services: all(), keys: [].into(), prefixes: [String::new()].into() }
    }

    fn has_keys(&self) -> bool {
        !self.keys.is_empty() || !self.prefixes.is_empty()
    }
}

/// The rights of the token that published a manifest. Without a record, its templates read every key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PublisherRights {
    prefixes: Vec<String>,
    /// The token, whose revocation ends the rights.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    token: Option<crate::name::TokenName>,
}

/// A machine, as templates see it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineInput {
    /// The machine's name.
    pub name: String,
    /// Its address, without a port.
    pub address: String,
    /// Its labels, with the overrides of operators.
    pub labels: BTreeMap<String, String>,
    /// `connected`, `cordoned`, `draining`, `quarantine` or `gone`.
    pub state: String,
}

/// A server or a service, as templates see it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct PlacedInput {
    /// The name of the server or service.
    pub name: String,
    /// Its machine, if it has one.
    pub machine: Option<String>,
    /// The address of that machine. Without one it is undefined, so a template cannot print `none` as an address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The floating addresses of the server, or of the service's host.
    pub addresses: Vec<String>,
    /// Its phase, such as `running` for a server and `active` for a service.
    pub state: String,
    /// The host of a service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
    /// The instances of a per-machine server.
    pub instances: Vec<Self>,
}

/// Why no key can be read at present.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum KeysFault {
    /// The store is incomplete.
    Importing,
    /// The selected keys have more than this many bytes.
    TooLarge(u64),
}

/// The values for some [`InputReads`], all from one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct TemplateInputs {
    /// By name.
    pub machines: BTreeMap<String, MachineInput>,
    /// By name, with per-machine servers and their instances.
    pub servers: BTreeMap<String, PlacedInput>,
    /// By name.
    pub services: BTreeMap<String, PlacedInput>,
    /// The keys whose names are UTF-8. A value that is not UTF-8 is `None`.
    pub keys: BTreeMap<String, Option<String>>,
    /// The policy's prefixes that may be read.
    pub prefixes: Vec<String>,
    /// The policy's other prefixes.
    pub denied: Vec<String>,
    /// Why `keys` is empty, if it should not be.
    pub keys_fault: Option<KeysFault>,
}

impl TemplateInputs {
    /// Returns the value of a key, or `None` if it does not exist.
    ///
    /// # Errors
    /// The cause and the fix. They do not quote `name`, which a template may have built from a secret.
    pub fn key(&self, name: &str) -> Result<Option<&str>, String> {
        self.check(name, false)?;
        self.keys.get(name).map(|value| text(value.as_deref())).transpose()
    }

    /// Returns the keys under a prefix, with their values, in ascending order.
    ///
    /// # Errors
    /// As [`TemplateInputs::key`].
    pub fn keys_under(&self, prefix: &str) -> Result<Vec<(&str, &str)>, String> {
        self.check(prefix, true)?;
        let matching = self.keys.range(prefix.to_owned()..).take_while(|(name, _)| name.starts_with(prefix));
        matching.map(|(name, value)| Ok((name.as_str(), text(value.as_deref())?))).collect()
    }

    /// Returns the disjoint prefixes of the keys that are both listed and readable.
    fn readable_parts<'a>(&'a self, listed: &'a BTreeSet<String>) -> Vec<&'a str> {
        let narrower = listed.iter().filter(|prefix| is_under(prefix, &self.prefixes));
        let covered = self.prefixes.iter().filter(|own| listed.iter().any(|prefix| own.starts_with(prefix)));
        let mut parts: Vec<_> = narrower.chain(covered).map(String::as_str).collect();
        parts.sort_unstable();
        parts.dedup_by(|next, kept| next.starts_with(*kept));
        parts
    }

    fn check(&self, name: &str, is_prefix: bool) -> Result<(), String> {
        let overlaps = |prefix: &String| name.starts_with(prefix) || is_prefix && prefix.starts_with(name);
        if !is_under(name, &self.prefixes)
            && let Some(prefix) = self.denied.iter().find(|prefix| overlaps(prefix))
        {
            return Err(format!(
                "no right to the keys under `{prefix}`: the publisher of the version and the caller need keys:{prefix}, \
                 and the publisher's token must not be revoked; with such a token, `leaseward config rollback` publishes a \
                 version again"
            ));
        }
        match self.keys_fault {
            _ if !self.prefixes.iter().any(overlaps) => {
                Err(format!("the key is outside the policy's `keys` {:?}: add its prefix there", self.prefixes))
            }
            Some(KeysFault::Importing) => Err("keys cannot be read until their import ends".into()),
            Some(KeysFault::TooLarge(max)) => Err(format!("the set reads more than {max} bytes of keys: read fewer")),
            None => Ok(()),
        }
    }
}

fn text(value: Option<&str>) -> Result<&str, String> {
    value.ok_or_else(|| "the value of a key is not UTF-8: store it as text, such as base64".into())
}

fn is_under(name: &str, prefixes: &[String]) -> bool {
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}
