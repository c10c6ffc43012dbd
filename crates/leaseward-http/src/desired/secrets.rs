//! Hides, compares and restores the values of specs that may be secrets. Pure.
//!
//! Invariants:
//! - [`rule_at`] is the one list of those values, for restricted readers, `export` and `diff`.
//! - A placeholder stands only for the stored value that would be shown in the same way. So a password never follows an
//!   edited URL to another host.

use std::collections::{BTreeMap, BTreeSet};

use leaseward_core::internal::webhook_origin;
use leaseward_state::State;
use leaseward_state::text::{HIDDEN, program_name, without_credentials};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Kind, Spec, tidy};
use crate::config::spec::SetPolicy;
use crate::model::Problem;
use crate::notify::spec::ReceiverFile;
use crate::problem::invalid;
use crate::server::spec::ServerFile;
use crate::service::spec::ServiceFile;
use crate::timer::spec::TimerFile;

/// Which part of a value is hidden.
#[derive(Clone, Copy)]
enum Rule {
    Whole,
    /// All but the program.
    Arguments,
    /// What follows the `=` of each option.
    OptionValues,
    /// The user information and the parameters.
    Credentials,
    /// All but the scheme, the host and the port. A webhook's path is often its key.
    AllButOrigin,
}

/// Returns the rule for a key of any kind of spec. A mount is named by its `at`.
fn rule_at(path: &[&str]) -> Option<Rule> {
    Some(match path {
        ["env", _] | ["ocf", "params", _] | ["secret" | "bearer_token"] => Rule::Whole,
        ["labels" | "members", ..] | ["rollout", "canary_labels", ..] => return None,
        [.., "command"] | ["stop" | "reload" | "activate" | "deactivate" | "position" | "follow"] => Rule::Arguments,
        ["mounts", _, "options"] => Rule::OptionValues,
        ["mounts", _, "device"] | ["check", "url"] | ["proxy"] => Rule::Credentials,
        ["url"] => Rule::AllButOrigin,
        _ => return None,
    })
}

/// A value, or some items of a list, with the text that is shown for them.
#[derive(Clone, PartialEq)]
struct Part {
    shown: String,
    real: Vec<String>,
}

impl Part {
    fn new(shown: impl Into<String>, real: &[String]) -> Self {
        Self { shown: shown.into(), real: real.to_vec() }
    }
}

/// A key of a spec that may hold a secret.
struct Field<'a> {
    rule: Rule,
    value: &'a mut Value,
}

impl Field<'_> {
    /// The cluster stores an OCF parameter of any type as text.
    fn texts(&self) -> Vec<String> {
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        self.value.as_array().map_or_else(|| vec![text(self.value)], |items| items.iter().map(text).collect())
    }

    fn set(&mut self, texts: impl IntoIterator<Item = String>) {
        *self.value = if self.value.is_array() { texts.into_iter().collect() } else { String::from_iter(texts).into() };
    }

    fn has_placeholder(&self) -> bool {
        self.texts().iter().any(|text| text.contains(HIDDEN))
    }

    fn parts(&self) -> Vec<Part> {
        let texts = self.texts();
        let each = |hide: fn(&str) -> String| texts.chunks(1).map(|text| Part::new(hide(&text[0]), text)).collect();
        match self.rule {
            Rule::Whole => each(|_| HIDDEN.to_owned()),
            Rule::Arguments => {
                let Some((program, arguments)) = texts.split_at_checked(1) else { return Vec::new() };
                let arguments = (!arguments.is_empty()).then(|| Part::new(HIDDEN, arguments));
                [Part::new(program_name(program), program)].into_iter().chain(arguments).collect()
            }
            Rule::OptionValues => {
                each(|it| it.split_once('=').map_or_else(|| it.to_owned(), |(name, _)| format!("{name}={HIDDEN}")))
            }
            Rule::Credentials => each(without_credentials),
            Rule::AllButOrigin => each(|url| format!("{}/{HIDDEN}", webhook_origin(url).unwrap_or_default())),
        }
    }

    /// Replaces each placeholder with its stored part. Returns `None` if there is none, or if it is not clear which.
    fn restore(&mut self, stored: &[Part]) -> Option<()> {
        let (texts, mut unused, mut restored) = (self.texts(), stored.to_vec(), Vec::new());
        // A stored value can contain the word itself.
        if texts.iter().eq(stored.iter().flat_map(|part| &part.real)) {
            return Some(());
        }
        for text in &texts {
            match unused.iter().position(|part| text.contains(HIDDEN) && part.shown == *text) {
                Some(index) => restored.extend(unused.remove(index).real),
                None if text.contains(HIDDEN) => return None,
                None => restored.push(text.clone()),
            }
        }
        let is_ambiguous = unused.iter().any(|part| part.shown.contains(HIDDEN) && texts.contains(&part.shown));
        (!is_ambiguous).then(|| self.set(restored))
    }
}

/// Returns the keys that may hold secrets, by their dotted names, such as `env.PASSWORD`.
fn fields(spec: &mut Value) -> BTreeMap<String, Field<'_>> {
    fn collect<'a>(path: &[&str], value: &'a mut Value, all: &mut BTreeMap<String, Field<'a>>) {
        if let Some(rule) = rule_at(path).filter(|_| !value.is_object() && !value.is_null()) {
            all.insert(path.join("."), Field { rule, value });
            return;
        }
        match value {
            Value::Object(table) => {
                table.iter_mut().for_each(|(key, value)| collect(&[path, &[key.as_str()]].concat(), value, all));
            }
            Value::Array(mounts) if path == ["mounts"] => {
                for mount in mounts {
                    let mut at = mount["at"].as_str().unwrap_or_default().to_owned();
                    // Mounts can be stacked.
                    while all.contains_key(&format!("mounts.{at}.device")) {
                        at.push('/');
                    }
                    collect(&["mounts", &at], mount, all);
                }
            }
            _ => {}
        }
    }
    let mut all = BTreeMap::new();
    collect(&[], spec, &mut all);
    all
}

fn keys_of(spec: &impl Serialize) -> Value {
    serde_json::to_value(spec).unwrap_or_default()
}

fn parts_of(mut spec: Value) -> BTreeMap<String, Vec<Part>> {
    fields(&mut spec).into_iter().map(|(key, field)| (key, field.parts())).collect()
}

/// Hides the secrets, except those that `known` has too.
fn hide_keys(spec: &mut Value, known: Value) {
    let known = parts_of(known);
    for (key, mut field) in fields(spec) {
        let parts = field.parts();
        if known.get(&key) != Some(&parts) {
            field.set(parts.into_iter().map(|part| part.shown));
        }
    }
}

/// Replaces the secrets of a spec of any kind with placeholders.
pub(crate) fn hide<T: Serialize + DeserializeOwned + Default>(file: &mut T) {
    let mut keys = keys_of(file);
    hide_keys(&mut keys, Value::Null);
    // A spec that breaks a rule for files, as one that a program stored can, is hidden whole.
    *file = serde_json::from_slice(keys.to_string().as_bytes()).unwrap_or_default();
}

/// Replaces the placeholders with the stored values. Returns whether there were any.
fn restore_keys(spec: &mut Value, stored: &dyn Fn() -> Value) -> Result<bool, Box<Problem>> {
    let mut fields = fields(spec);
    fields.retain(|_, field| field.has_placeholder());
    let stored = if fields.is_empty() { return Ok(false) } else { parts_of(stored()) };
    for (key, mut field) in fields {
        field.restore(stored.get(&key).map_or(&[], Vec::as_slice)).ok_or_else(|| {
            invalid(format!(
                "`{key}` has the placeholder {HIDDEN}, but this cluster stores no value that it stands for: write the \
                 real value, or copy a cluster with `leaseward export --with-secrets`"
            ))
        })?;
    }
    Ok(true)
}

fn stored(state: &State, kind: Kind, name: &str) -> Option<Spec> {
    Some(match kind {
        Kind::Receiver => Spec::Receiver(ReceiverFile::from_stored(state.receiver_spec(&name.parse().ok()?)?)),
        Kind::Server => {
            let server = name.parse().ok()?;
            Spec::Server(ServerFile::from_spec(name, &state.server(&server)?.spec))
        }
        Kind::Service => {
            let service = name.parse().ok()?;
            let extension = state.service_extension(&service);
            Spec::Service(ServiceFile::from_stored(name, &state.service(&service)?.spec, extension))
        }
        Kind::Timer => Spec::Timer(TimerFile::from_stored(&state.timer(&name.parse().ok()?)?.spec, None)),
        Kind::Set => Spec::Set(SetPolicy::from_stored(&state.set(&name.parse().ok()?)?.spec, None)),
        Kind::Policy => return None,
    })
}

/// Returns a request's spec with the cluster's values in place of its placeholders.
pub(crate) fn restored<T: Serialize + DeserializeOwned>(
    state: &State,
    kind: Kind,
    name: &str,
    file: T,
) -> Result<T, Box<Problem>> {
    let mut keys = keys_of(&file);
    if !restore_keys(&mut keys, &|| keys_of(&stored(state, kind, name)))? {
        return Ok(file);
    }
    serde_json::from_slice(keys.to_string().as_bytes()).map_err(|error| invalid(error.to_string()))
}

impl Spec {
    /// Returns the spec with the values of `live` in place of its placeholders.
    ///
    /// # Errors
    /// A [`Problem`] that names a key for which `live` has no value.
    pub fn restored(&self, live: Option<&Self>) -> Result<Self, Box<Problem>> {
        let mut keys = keys_of(self);
        if !restore_keys(&mut keys, &|| keys_of(&live))? {
            return Ok(self.clone());
        }
        Self::from_json(self.kind(), &keys).map_err(|error| invalid(error.to_string()))
    }

    pub(crate) fn restored_from(&self, state: &State, name: &str) -> Result<Self, Box<Problem>> {
        self.restored(stored(state, self.kind(), name).as_ref())
    }

    /// As [`Self::to_file`], with placeholders for the secrets. Values that `written` spells out stay as they are.
    ///
    /// # Errors
    /// As [`Self::canonical`].
    pub fn to_file_without_secrets(&self, name: &str, written: Option<&Self>) -> Result<String, Box<Problem>> {
        // Defaults can depend on what is hidden, so they go first.
        let mut keys = self.canonical_keys()?;
        hide_keys(&mut keys, keys_of(&written));
        Ok(self.file_text(name, &keys))
    }

    /// Returns the canonical forms of an old and a new spec, after [`mask_secrets`]. A missing spec has no text.
    ///
    /// # Errors
    /// As [`Self::canonical`].
    pub fn masked_versions(
        old: Option<&Self>,
        new: Option<&Self>,
        written: Option<&Self>,
    ) -> Result<[String; 2], Box<Problem>> {
        let keys = |spec: Option<&Self>| spec.map_or(Ok(Value::Null), Self::canonical_keys);
        let masked = mask_secrets([keys(old)?, keys(new)?], written);
        Ok(masked.map(|keys| if keys.is_null() { String::new() } else { tidy::toml(&keys) }))
    }
}

/// Returns the values that a restricted reader does not get. Only an admin gets any part of a receiver.
fn hidden_values(spec: &Spec) -> BTreeMap<String, Value> {
    match keys_of(spec) {
        Value::Object(keys) if spec.kind() == Kind::Receiver => keys.into_iter().collect(),
        mut keys => fields(&mut keys).into_iter().map(|(key, field)| (key, field.texts().into())).collect(),
    }
}

/// Returns the hidden keys in which a spec differs from the cluster's. A placeholder without a value is a difference.
pub(crate) fn changed_keys(state: &State, name: &str, spec: Spec) -> Vec<String> {
    let live = stored(state, spec.kind(), name);
    let spec = spec.restored(live.as_ref()).unwrap_or(spec);
    let old = live.as_ref().map(hidden_values).unwrap_or_default();
    let new = hidden_values(&spec.normalized().unwrap_or(spec));
    let keys: BTreeSet<_> = old.keys().chain(new.keys()).collect();
    keys.into_iter().filter(|key| old.get(*key) != new.get(*key)).cloned().collect()
}

/// Replaces the placeholders in `live` with the values of `file`, except in the `changed` keys.
pub fn assume_hidden_values(live: &mut Spec, file: &Spec, changed: &[String]) {
    let (mut keys, mut written) = (keys_of(live), keys_of(file));
    let written = fields(&mut written);
    for (key, mut field) in fields(&mut keys) {
        if let Some(same) = written.get(&key).filter(|_| field.has_placeholder() && !changed.contains(&key)) {
            field.set(same.texts());
        }
    }
    if let Ok(assumed) = Spec::from_json(live.kind(), &keys) {
        *live = assumed;
    }
}

/// Hides the secrets in the keys of an old and a new spec, so that a diff shows only which have changed. A command
/// stays readable if the file, which is `written`, spells it out.
#[must_use]
pub fn mask_secrets(mut versions: [Value; 2], written: Option<&Spec>) -> [Value; 2] {
    let (before, written) = (parts_of(versions[0].clone()), parts_of(keys_of(&written)));
    for (key, mut field) in versions.iter_mut().flat_map(fields) {
        let (old, parts) = (before.get(&key).map_or(&[][..], Vec::as_slice), field.parts());
        if matches!(field.rule, Rule::Arguments) && written.get(&key) == Some(&parts) {
            continue;
        }
        // If nothing else shows that the value has changed, as after a change of order, each placeholder does.
        let is_reordered = old != parts && parts.len() == old.len() && parts.iter().all(|part| old.contains(part));
        field.set(parts.iter().map(|part| {
            let is_new = !old.contains(part) && old.iter().any(|old| old.shown == part.shown);
            if is_new || is_reordered { part.shown.replace(HIDDEN, "(hidden, changed)") } else { part.shown.clone() }
        }));
    }
    versions
}

#[cfg(test)]
mod tests;
