//! Writes a JSON value as YAML that parsers of YAML 1.1 and 1.2 read back unchanged.

use serde_json::Value;

use crate::output::escape::quoted;

/// YAML limits a key without the `?` indicator to 1024 characters.
const IMPLICIT_KEY_BYTES_MAX: usize = 1000;

/// Returns a document, with its final newline.
pub(super) fn document(value: &Value) -> String {
    node(value, 0)
}

fn node(value: &Value, depth: usize) -> String {
    let pad = "  ".repeat(depth);
    let entry = |(name, value): (&String, &Value)| {
        let key = key(name);
        let key = if key.len() > IMPLICIT_KEY_BYTES_MAX { format!("? {key}\n{pad}") } else { key };
        match value {
            Value::Object(map) if !map.is_empty() => format!("{pad}{key}:\n{}", node(value, depth + 1)),
            Value::Array(items) if !items.is_empty() => format!("{pad}{key}:\n{}", node(value, depth)),
            other => format!("{pad}{key}: {}\n", scalar(other)),
        }
    };
    let item = |item: &Value| format!("{pad}- {}", node(item, depth + 1).trim_start());
    match value {
        Value::Object(map) if !map.is_empty() => map.iter().map(entry).collect(),
        Value::Array(items) if !items.is_empty() => items.iter().map(item).collect(),
        other => format!("{pad}{}\n", scalar(other)),
    }
}

fn key(name: &str) -> String {
    let reserved = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];
    let is_plain = name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-./".contains(c))
        && !reserved.iter().any(|word| name.eq_ignore_ascii_case(word));
    if is_plain { name.to_owned() } else { quoted(name) }
}

fn scalar(value: &Value) -> String {
    if let Value::String(text) = value {
        return quoted(text);
    }
    let json = value.to_string();
    // YAML 1.1 reads `1e3` as a string: a float needs a point and a signed exponent.
    let Some((digits, exponent)) = json.split_once('e').filter(|_| value.is_number()) else { return json };
    let point = if digits.contains('.') { "" } else { ".0" };
    let sign = if exponent.starts_with(['+', '-']) { "" } else { "+" };
    format!("{digits}{point}e{sign}{exponent}")
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use serde_json::json;

    use super::*;

    #[test]
    fn keys_and_values_keep_their_types() {
        let value = json!({"name": "no", "list": [{"a": 1e-9, "b": []}, ["x", true]], "": {}, "off": {"1e3": null}});
        expect![[r#"
            "": {}
            list:
            - a: 1.0e-9
              b: []
            - - "x"
              - true
            name: "no"
            "off":
              "1e3": null
        "#]]
        .assert_eq(&document(&value));
    }
}
