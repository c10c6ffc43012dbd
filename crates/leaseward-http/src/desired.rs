//! The desired state of a cluster: the kinds of spec, their paths in a folder, and their canonical form.
//!
//! Invariants:
//! - Two valid specs have the same canonical form exactly if the cluster would store the same value for them.
//! - Every name has its own path, which is not hidden.

pub(crate) mod delegation;
pub(crate) mod schema;
mod scratch;
pub(crate) mod secrets;
mod tidy;
pub(crate) mod validate;
pub(crate) mod variables;

use std::fmt;
use std::path::{Path, PathBuf};

use leaseward_sync::patterns::Patterns;
use serde::Serialize;
use serde_json::Value;

pub use self::delegation::fence_warning;
pub use self::schema::json_schema;
pub use self::secrets::{assume_hidden_values, mask_secrets};
pub use self::validate::{LoadedSpec, SpecReport, SpecSource, validate_specs};
pub use self::variables::variable_warning;
use crate::config::spec::SetPolicy;
use crate::limits::{SPEC_SEPARATORS_MAX, SPEC_TEXT_BYTES_MAX};
use crate::model::policy_file::PolicyFile;
use crate::model::{Policy, Problem};
use crate::notify::spec::ReceiverFile;
use crate::problem::invalid;
use crate::server::spec::ServerFile;
use crate::service::spec::ServiceFile;
use crate::timer::spec::TimerFile;

const POLICY_FILE: &str = "policy.toml";

/// A kind of object that a spec defines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// The cluster policy. Its name is empty.
    Policy,
    /// A receiver of notifications.
    Receiver,
    /// A config set.
    Set,
    /// A server.
    Server,
    /// A service.
    Service,
    /// A timer.
    Timer,
}

impl Kind {
    /// Every kind.
    pub const ALL: [Self; 6] = [Self::Policy, Self::Receiver, Self::Set, Self::Server, Self::Service, Self::Timer];

    /// Returns the subfolder that holds this kind. It is empty for the policy.
    #[must_use]
    pub fn folder(self) -> &'static str {
        match self {
            Self::Policy => "",
            Self::Receiver => "notify",
            Self::Set => "sets",
            Self::Server => "servers",
            Self::Service => "services",
            Self::Timer => "timers",
        }
    }

    /// Returns the path of an object's file, relative to the folder.
    #[must_use]
    pub fn path(self, name: &str) -> PathBuf {
        if self == Self::Policy {
            return POLICY_FILE.into();
        }
        // The directory of timer `a.toml/b` must not collide with the file of timer `a`.
        let path = format!("{}/{name}", self.folder()).replace("/.", "/%2E").replace(".toml/", "%2Etoml/");
        format!("{path}.toml").into()
    }

    /// Returns an object's name for messages, such as `server/web`.
    #[must_use]
    pub fn object(self, name: &str) -> String {
        if self == Self::Policy { self.to_string() } else { format!("{self}/{name}") }
    }

    /// The inverse of [`Self::path`]. It does not validate the name.
    #[must_use]
    pub fn name_at(path: &Path) -> Option<(Self, String)> {
        if path == Path::new(POLICY_FILE) {
            return Some((Self::Policy, String::new()));
        }
        let (folder, name) = path.to_str()?.strip_suffix(".toml")?.split_once('/')?;
        let kind = Self::ALL.into_iter().find(|kind| *kind != Self::Policy && kind.folder() == folder)?;
        Some((kind, name.replace("%2E", ".")))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Policy => "policy",
            Self::Receiver => "receiver",
            Self::Set => "set",
            Self::Server => "server",
            Self::Service => "service",
            Self::Timer => "timer",
        })
    }
}

/// A spec of any kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
#[allow(clippy::large_enum_variant, reason = "most specs are of the largest kind")]
pub enum Spec {
    /// The cluster policy.
    Policy(PolicyFile),
    /// A receiver of notifications.
    Receiver(ReceiverFile),
    /// The policy of a config set.
    Set(SetPolicy),
    /// A server.
    Server(ServerFile),
    /// A service.
    Service(ServiceFile),
    /// A timer.
    Timer(TimerFile),
}

impl Spec {
    /// Parses the TOML form.
    ///
    /// # Errors
    /// The first problem, with its line.
    pub fn parse(kind: Kind, text: &str) -> Result<Self, Box<Problem>> {
        let separators = || text.bytes().filter(|byte| b"=,.[{\n".contains(byte)).count();
        if text.len() > SPEC_TEXT_BYTES_MAX || separators() > SPEC_SEPARATORS_MAX {
            let detail = format!(
                "a spec file may have at most {} KiB, and {SPEC_SEPARATORS_MAX} lines, keys and values: move long \
                 scripts and lists into files",
                SPEC_TEXT_BYTES_MAX >> 10
            );
            return Err(crate::problem::of(leaseward_state::Code::BodyTooLarge, detail).into());
        }
        match kind {
            Kind::Policy => PolicyFile::from_toml(text).map(Self::Policy),
            Kind::Receiver => ReceiverFile::from_toml(text).map(Self::Receiver),
            Kind::Set => SetPolicy::from_toml(text).map(Self::Set),
            Kind::Server => ServerFile::from_toml(text).map(Self::Server),
            Kind::Service => ServiceFile::from_toml(text).map(Self::Service),
            Kind::Timer => TimerFile::from_toml(text).map(Self::Timer),
        }
    }

    /// Returns the kind.
    #[must_use]
    pub fn kind(&self) -> Kind {
        match self {
            Self::Policy(_) => Kind::Policy,
            Self::Receiver(_) => Kind::Receiver,
            Self::Set(_) => Kind::Set,
            Self::Server(_) => Kind::Server,
            Self::Service(_) => Kind::Service,
            Self::Timer(_) => Kind::Timer,
        }
    }

    /// Returns the name that the spec states.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Policy(_) | Self::Set(_) => None,
            Self::Receiver(file) => file.name.as_deref(),
            Self::Server(file) => file.name.as_deref(),
            Self::Service(file) => file.name.as_deref(),
            Self::Timer(file) => file.name.as_deref(),
        }
    }

    /// Returns what the user must do before the spec can be applied.
    #[must_use]
    pub fn todo(&self) -> &[String] {
        if let Self::Server(file) = self { &file.todo } else { &[] }
    }

    /// Returns the spec as TOML, without its name and without defaults. A spec that breaks a rule for files, as one
    /// that a program stored can, keeps its defaults.
    ///
    /// # Errors
    /// A [`Problem`] for a value that cannot be serialized.
    pub fn canonical(&self) -> Result<String, Box<Problem>> {
        Ok(tidy::toml(&self.canonical_keys()?))
    }

    fn canonical_keys(&self) -> Result<Value, Box<Problem>> {
        let stored = self.normalized();
        let mut keys =
            serde_json::to_value(stored.as_ref().unwrap_or(self)).map_err(|error| invalid(error.to_string()))?;
        if let Value::Object(keys) = &mut keys {
            keys.remove("name");
        }
        if stored.is_some() {
            let is_same =
                |keys: &Value| Self::from_json(self.kind(), keys).ok().and_then(|it| it.normalized()) == stored;
            tidy::remove_defaults(&mut keys, "", &is_same);
        }
        Ok(keys)
    }

    /// Returns the text of the object's file: the canonical form, with `name` if the kind has that key.
    ///
    /// # Errors
    /// As [`Self::canonical`].
    pub fn to_file(&self, name: &str) -> Result<String, Box<Problem>> {
        Ok(self.file_text(name, &self.canonical_keys()?))
    }

    fn file_text(&self, name: &str, keys: &Value) -> String {
        let keys = tidy::toml(keys);
        match self {
            Self::Policy(_) | Self::Set(_) if keys.is_empty() => "# Every key has its default.\n".to_owned(),
            Self::Policy(_) | Self::Set(_) => keys,
            _ => format!("name = {}\n{keys}", tidy::string(name)),
        }
    }

    fn from_json(kind: Kind, keys: &Value) -> serde_json::Result<Self> {
        // The API reads specs from text. Reading them from a `Value` would compile each one again.
        let text = serde_json::to_vec(keys)?;
        match kind {
            Kind::Policy => serde_json::from_slice(&text).map(Self::Policy),
            Kind::Receiver => serde_json::from_slice(&text).map(Self::Receiver),
            Kind::Set => serde_json::from_slice(&text).map(Self::Set),
            Kind::Server => serde_json::from_slice(&text).map(Self::Server),
            Kind::Service => serde_json::from_slice(&text).map(Self::Service),
            Kind::Timer => serde_json::from_slice(&text).map(Self::Timer),
        }
    }

    /// Returns the spec as the cluster would show it after storing it, or `None` if it is invalid.
    fn normalized(&self) -> Option<Self> {
        Some(match self {
            Self::Policy(file) => Self::Policy(
                PolicyFile::new(&file.to_policy(&Policy::default()), Some(file.max_ttl)).with_keys(&file.keys()),
            ),
            Self::Receiver(file) => Self::Receiver(ReceiverFile::from_stored(&file.to_stored().ok()?)),
            Self::Set(file) => {
                let (mut spec, extension) = file.to_stored();
                spec.ignore = Patterns::for_policy(&spec.ignore, &spec.ignore).ok()?;
                Self::Set(SetPolicy::from_stored(&spec, Some(&extension)))
            }
            Self::Server(file) => {
                Self::Server(ServerFile::from_spec("", &file.to_spec().ok().filter(|_| file.todo.is_empty())?))
            }
            Self::Service(file) => {
                let (spec, extension) = file.to_stored().ok()?;
                Self::Service(ServiceFile::from_stored("", &spec, Some(&extension)))
            }
            Self::Timer(file) => {
                let (spec, extension) = file.to_stored().ok()?;
                Self::Timer(TimerFile::from_stored(&spec, Some(&extension)))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spec_refuses_an_unknown_key() {
        let text = "later = 1";
        let problems = [
            TimerFile::from_toml(text).err(),
            ServiceFile::from_toml(text).err(),
            ServerFile::from_toml(text).err(),
            SetPolicy::from_toml(text).err(),
        ];
        assert_eq!(problems.map(|problem| problem.unwrap().code), ["LW0103"; 4]);
    }
}
