//! Resolves a set's variables for one machine. They are a file of the set, so each version has its own.
//!
//! Invariants:
//! - Sections apply in the order of overlays: labels by name, then the machine.
//! - A file is valid for every machine or for none, so the publisher finds its errors.

use serde_json::{Map, Number, Value};

use super::Facts;
use crate::limits::{OUTPUT_BYTES_MAX, VARS_BYTES_MAX, VARS_DEPTH_MAX};

/// The path of the variables in a set with templates.
pub(crate) const VARS: &str = "@vars.toml";

type Vars = Map<String, Value>;

/// Returns a machine's variables. The error quotes nothing of a file that `is_secret`.
pub(crate) fn resolve(bytes: &[u8], facts: &Facts, is_secret: bool) -> Result<Vars, String> {
    if bytes.len() > VARS_BYTES_MAX {
        return Err(format!("the file has more than {VARS_BYTES_MAX} bytes: move long texts to included files"));
    }
    let text = leaseward_os::decode_text(bytes).map_err(|error| error.to_string())?;

    let quote = |text: &str| match is_secret {
        true => String::new(),
        false => format!(" ({})", &text[..text.floor_char_boundary(OUTPUT_BYTES_MAX / 2)]),
    };
    let table = text.parse::<toml::Table>().map_err(|error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        if let Some(cause) = leaseward_state::text::look_alike(&text, before.len()) {
            return format!("line {}: invalid TOML; {cause}", before.split('\n').count());
        }
        let is_section = before.rsplit('\n').next().is_some_and(|line| line.trim_start().starts_with('['));
        let example = if is_section { r#"["@zone=east"]"# } else { r#"name = "text""# };
        format!("line {}: invalid TOML{}; write it like {example}", before.split('\n').count(), quote(error.message()))
    })?;

    let (mut vars, mut sections) = (Vars::new(), Vec::new());
    for (name, value) in table {
        let invalid = |reason: &str| format!("{reason}{}", quote(&name));
        let value = convert(value, 0).map_err(invalid)?;
        if !name.starts_with('@') && !name.contains('=') {
            vars.insert(name, value);
            continue;
        }

        // Validate the section even if it is for other machines.
        let selector = name.strip_prefix('@').and_then(|rest| rest.split_once('='));
        let selector = selector.filter(|(key, _)| !key.is_empty() && key.trim() == *key);
        let (Some((key, expected)), Value::Object(section)) = (selector, value) else {
            return Err(invalid(r#"a section must be written as ["@LABEL=VALUE"] or ["@machine=NAME"]"#));
        };
        let actual = if key == "machine" { Some(&facts.machine) } else { facts.labels.get(key) };
        if actual.is_some_and(|actual| actual == expected) {
            sections.push(((key == "machine", name.clone()), section));
        }
    }

    // Later sections win: labels by name, then the machine.
    sections.sort_by(|(rank, _), (other_rank, _)| rank.cmp(other_rank));
    sections.into_iter().for_each(|(_, section)| merge(&mut vars, section));
    Ok(vars)
}

fn convert(value: toml::Value, depth: usize) -> Result<Value, &'static str> {
    let inner = |value| convert(value, depth + 1);
    Ok(match value {
        _ if depth > VARS_DEPTH_MAX => return Err("tables and arrays are nested too deeply"),
        toml::Value::String(text) => text.into(),
        toml::Value::Integer(number) => number.into(),
        toml::Value::Float(number) => Number::from_f64(number).ok_or("`inf` and `nan` must be quoted as text")?.into(),
        toml::Value::Boolean(flag) => flag.into(),
        toml::Value::Datetime(time) => time.to_string().into(),
        toml::Value::Array(items) => Value::Array(items.into_iter().map(inner).collect::<Result<_, _>>()?),
        toml::Value::Table(table) if table.keys().any(|key| key.starts_with('@') && key.contains('=')) => {
            return Err(r#"a selector must come first in its section, as in ["@zone=east".db]"#);
        }
        toml::Value::Table(table) => {
            let entries = table.into_iter().map(|(key, value)| inner(value).map(|value| (key, value)));
            Value::Object(entries.collect::<Result<_, _>>()?)
        }
    })
}

fn merge(vars: &mut Vars, section: Vars) {
    for (name, value) in section {
        match (vars.entry(name).or_insert(Value::Null), value) {
            (Value::Object(base), Value::Object(overlay)) => merge(base, overlay),
            (base, overlay) => *base = overlay,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn machine_overrides_labels_and_tables_merge() {
        let text = r#"
            port = 80
            db = { tls = false, hosts = ["a", "b"], weight = 0.5 }
            ["@machine=m1"]
            port = 82
            ["@zone=east"]
            port = 81
            db.hosts = ["c"]
        "#;
        for (machine, zone, port, hosts) in
            [("m1", "east", 82, json!(["c"])), ("m2", "east", 81, json!(["c"])), ("m2", "west", 80, json!(["a", "b"]))]
        {
            let facts = Facts { machine: machine.into(), labels: [("zone".into(), zone.into())].into() };
            let expected = json!({ "port": port, "db": { "tls": false, "hosts": hosts, "weight": 0.5 } });
            assert_eq!(resolve(text.as_bytes(), &facts, false).map(Value::Object), Ok(expected));
        }
    }

    #[test]
    fn errors_are_found_in_every_section_and_quote_no_secret() {
        let deep = |depth| format!("hush = {}{}", "[".repeat(depth), "]".repeat(depth));
        for (text, expected) in [
            ("a = 1\nhush: 2", "line 2"),
            ("[@zone=hush]", "[\"@zone=east\"]"),
            ("['zone=hush']", "@LABEL=VALUE"),
            ("'@zone=hush' = 1", "@LABEL=VALUE"),
            ("['@zone=hush']\na = nan", "quoted"),
            ("[hush.'@zone=a']", "come first"),
            (&*deep(40), "too deeply"),
            (&*deep(50_000), "line 1"),
        ] {
            let reason = resolve(text.as_bytes(), &Facts::default(), true).unwrap_err();
            assert!(reason.contains(expected) && !reason.contains("hush"), "{reason}");
        }
    }
}
