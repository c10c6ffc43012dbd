//! Removes the defaults from a spec, and writes the rest as TOML.
//!
//! The TOML has dotted keys instead of table headers, so a line of a diff names its whole key, and a key that is
//! appended to a file does not land in a table.

use leaseward_state::text::{escape_json, needs_escape};
use serde_json::{Map, Value};

/// The keys that say what an object is. They come first, and the others follow alphabetically.
const LEADING: [&str; 11] =
    ["type", "cron", "time_zone", "every", "command", "url", "activate", "deactivate", "agent", "ip", "device"];

/// A longer list is written with one item on each line.
const LINE_BYTES_MAX: usize = 100;

/// Removes each key below the JSON pointer `at` without which `is_same` still holds. Trying each key needs no second
/// list of defaults, and covers those that depend on other keys.
pub(super) fn remove_defaults(spec: &mut Value, at: &str, is_same: &dyn Fn(&Value) -> bool) {
    let keys: Vec<String> = match spec.pointer(at) {
        Some(Value::Object(table)) => table.keys().cloned().collect(),
        Some(Value::Array(items)) => (0..items.len()).map(|index| index.to_string()).collect(),
        _ => return,
    };
    for key in keys {
        if let Some(value) = spec.pointer_mut(at).and_then(|table| table.as_object_mut()?.remove(&key))
            && !is_same(spec)
            && let Some(table) = spec.pointer_mut(at)
        {
            table[&key] = value;
        }
        remove_defaults(spec, &format!("{at}/{}", key.replace('~', "~0").replace('/', "~1")), is_same);
    }
}

/// Returns the TOML document for a JSON object.
pub(super) fn toml(spec: &Value) -> String {
    spec.as_object().into_iter().flat_map(entries).map(|(key, value)| lines(&key, value)).collect()
}

fn lines(path: &str, value: &Value) -> String {
    let line = format!("{path} = {}\n", inline(value));
    match value {
        Value::Object(table) if !table.is_empty() => {
            entries(table).map(|(key, value)| lines(&format!("{path}.{key}"), value)).collect()
        }
        Value::Array(items) if line.len() > LINE_BYTES_MAX => {
            format!("{path} = [\n  {},\n]\n", items.iter().map(inline).collect::<Vec<_>>().join(",\n  "))
        }
        _ => line,
    }
}

/// Returns the keys that are set, in order and quoted where necessary.
fn entries(table: &Map<String, Value>) -> impl Iterator<Item = (String, &Value)> {
    let mut entries: Vec<_> = table.iter().filter(|(_, value)| !value.is_null()).collect();
    entries.sort_by_key(|&(key, value)| {
        (LEADING.iter().position(|it| *it == key.as_str()).unwrap_or(LEADING.len()), value.is_object(), key)
    });
    entries.into_iter().map(|(key, value)| {
        let is_bare = !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
        (if is_bare { key.clone() } else { string(key) }, value)
    })
}

fn inline(value: &Value) -> String {
    match value {
        Value::String(text) => string(text),
        Value::Array(items) => format!("[{}]", items.iter().map(inline).collect::<Vec<_>>().join(", ")),
        Value::Object(table) => {
            let pairs: Vec<_> = entries(table).map(|(key, value)| format!("{key} = {}", inline(value))).collect();
            format!("{{ {} }}", pairs.join(", "))
        }
        // TOML's integers are signed. Only sizes can be larger, and they may be written as text.
        Value::Number(number) if !number.is_i64() => format!("\"{number}\""),
        other => other.to_string(),
    }
}

/// Returns a TOML string that stays on one line and is safe to display.
pub(super) fn string(text: &str) -> String {
    if text.contains(['"', '\\']) && !text.contains(|c| c == '\'' || needs_escape(c)) {
        return format!("'{text}'");
    }
    // TOML has every escape that this produces.
    escape_json(&Value::from(text).to_string(), false).into_owned()
}
