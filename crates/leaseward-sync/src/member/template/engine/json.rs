//! Reads JSON, and writes it with the spacing of Python's `json` module. Keys are always sorted.

use minijinja::value::{Kwargs, ValueKind};
use minijinja::{Value, filters};

use super::call::{Call, Function, Result, invalid, is_list, is_map, items, pairs, strict};

pub(super) const FILTERS: &[Function] = &[
    strict("to_json", "indent sort_keys ensure_ascii separators", |call| write(call, call.count("indent")?)),
    strict("to_nice_json", "indent sort_keys ensure_ascii", |call| write(call, call.count("indent")?.or(Some(4)))),
    strict("tojson", "indent", |call| filters::tojson(call.value, None, Kwargs::from_iter(call.named.clone()))),
    strict("from_json", "", |call| {
        serde_json::from_str::<serde_json::Value>(&call.text()).map(Value::from_serialize).map_err(invalid)
    }),
];

struct Style {
    indent: Option<usize>,
    comma: String,
    colon: String,
    is_ascii: bool,
}

fn write(call: &Call, indent: Option<usize>) -> Result {
    let (comma, colon) = match call.optional("separators").map(items).transpose()?.as_deref() {
        None => (if indent.is_some() { "," } else { ", " }.to_owned(), ": ".to_owned()),
        Some([comma, colon]) => (comma.to_string(), colon.to_string()),
        Some(_) => return Err(invalid("`separators` must be two strings, such as (',', ':')")),
    };
    let is_ascii = call.optional("ensure_ascii").is_none_or(Value::is_true);
    Ok(Style { indent, comma, colon, is_ascii }.value(call.value, 0)?.into())
}

impl Style {
    fn value(&self, value: &Value, depth: usize) -> Result<String> {
        let mut parts = Vec::new();
        let (open, close) = if is_map(value) {
            let mut entries = pairs(value)?;
            entries.sort();
            for (key, item) in entries {
                let key = if key.kind() == ValueKind::String { key.to_string() } else { self.value(&key, 0)? };
                parts.push(format!("{}{}{}", self.string(&key), self.colon, self.value(&item, depth + 1)?));
            }
            ('{', '}')
        } else if is_list(value) {
            for item in value.try_iter()? {
                parts.push(self.value(&item, depth + 1)?);
            }
            ('[', ']')
        } else if let Some(text) = value.as_str() {
            return Ok(self.string(text));
        } else {
            return serde_json::to_string(value).map_err(invalid);
        };

        let [outer, inner] = [depth, depth + 1].map(|depth| match self.indent {
            Some(width) if !parts.is_empty() => format!("\n{}", " ".repeat(width.saturating_mul(depth))),
            _ => String::new(),
        });
        Ok(format!("{open}{inner}{}{outer}{close}", parts.join(&format!("{}{inner}", self.comma))))
    }

    fn string(&self, text: &str) -> String {
        let quoted = serde_json::Value::from(text).to_string();
        if !self.is_ascii || quoted.is_ascii() {
            return quoted;
        }
        let escape = |unit: u16| match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii() => char::from(byte).to_string(),
            _ => format!("\\u{unit:04x}"),
        };
        quoted.encode_utf16().map(escape).collect()
    }
}
