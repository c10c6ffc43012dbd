//! Compares and masks the values of specs that may be secrets: variables, OCF parameters and all of a receiver. Pure.

use std::collections::{BTreeMap, BTreeSet};

use leaseward_state::State;
use serde_json::Value;

use super::{Kind, Spec};
use crate::notify::spec::ReceiverFile;
use crate::server::spec::ServerFile;
use crate::service::spec::ServiceFile;
use crate::timer::spec::TimerFile;

/// Values by their dotted keys, such as `env.PASSWORD`.
type Values = BTreeMap<String, Value>;

const ENV: &str = "env.";
const OCF: &str = "ocf.params.";

/// Returns the values of a spec that a restricted reader does not get, or that only an admin gets.
fn hidden_values(spec: &Spec) -> Values {
    let (env, params) = match spec {
        Spec::Server(file) => (&file.env, file.ocf.as_ref().map(|ocf| &ocf.params)),
        Spec::Service(file) => (&file.env, None),
        Spec::Timer(file) => (&file.env, None),
        Spec::Receiver(file) => return serde_json::to_value(file).and_then(serde_json::from_value).unwrap_or_default(),
        Spec::Policy(_) | Spec::Set(_) => return Values::new(),
    };
    // The cluster stores a parameter as text.
    let params = params.into_iter().flatten().map(|(key, value)| (format!("{OCF}{key}"), text(value).into()));
    env.iter().map(|(key, value)| (format!("{ENV}{key}"), value.as_str().into())).chain(params).collect()
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Replaces the variables and the OCF parameters of a spec.
fn set_variables(spec: &mut Spec, values: &Values) {
    let under =
        |table| values.iter().filter_map(move |(key, value)| Some((key.strip_prefix(table)?.to_owned(), value)));
    let env = under(ENV).map(|(key, value)| (key, text(value))).collect();
    match spec {
        Spec::Server(file) => {
            file.env = env;
            if let Some(ocf) = &mut file.ocf {
                ocf.params = under(OCF).map(|(key, value)| (key, value.clone())).collect();
            }
        }
        Spec::Service(file) => file.env = env,
        Spec::Timer(file) => file.env = env,
        Spec::Policy(_) | Spec::Receiver(_) | Spec::Set(_) => {}
    }
}

fn stored(state: &State, kind: Kind, name: &str) -> Option<Spec> {
    Some(match kind {
        Kind::Receiver => Spec::Receiver(ReceiverFile::from_stored(state.receiver_spec(&name.parse().ok()?)?)),
        Kind::Server => Spec::Server(ServerFile::from_stored(name, &state.server(&name.parse().ok()?)?.spec, None)),
        Kind::Service => Spec::Service(ServiceFile::from_stored(name, &state.service(&name.parse().ok()?)?.spec, None)),
        Kind::Timer => Spec::Timer(TimerFile::from_stored(&state.timer(&name.parse().ok()?)?.spec, None)),
        Kind::Policy | Kind::Set => return None,
    })
}

/// Returns the hidden keys in which a spec differs from the cluster's.
pub(crate) fn changed_keys(state: &State, name: &str, spec: Spec) -> Vec<String> {
    let old = stored(state, spec.kind(), name).as_ref().map(hidden_values).unwrap_or_default();
    let new = hidden_values(&spec.normalized().unwrap_or(spec));
    let keys: BTreeSet<_> = old.keys().chain(new.keys()).collect();
    keys.into_iter().filter(|key| old.get(*key) != new.get(*key)).cloned().collect()
}

/// Replaces the placeholders in `live`, so that it differs from `file` in exactly the `changed` keys.
pub fn assume_hidden_values(live: &mut Spec, file: &Spec, changed: &[String]) {
    let (live_values, mut values) = (hidden_values(live), hidden_values(file));
    for key in changed {
        match values.get(key).map(text) {
            Some(_) if !live_values.contains_key(key) => values.remove(key),
            new => values.insert(key.clone(), format!("not {}", new.unwrap_or_default()).into()),
        };
    }
    set_variables(live, &values);
}

/// Replaces the values of variables in two versions of a spec, so that a diff shows only which have changed.
pub fn mask_variables(old: Option<&mut Spec>, new: Option<&mut Spec>) {
    let before = old.as_deref().map(hidden_values).unwrap_or_default();
    for spec in old.into_iter().chain(new) {
        let mut values = hidden_values(spec);
        for (key, value) in &mut values {
            let is_changed = before.get(key).is_some_and(|before| before != value);
            *value = if is_changed { "(hidden, changed)" } else { "(hidden)" }.into();
        }
        set_variables(spec, &values);
    }
}
