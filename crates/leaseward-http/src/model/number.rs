//! Deserializes numbers that may also be written as text, for `#[serde(deserialize_with)]`.

use leaseward_state::value;
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// Returns any value as text, so that a wrong type gets the parser's message with the accepted forms.
pub fn text<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    Value::deserialize(from).map(value_text)
}

fn value_text(value: Value) -> String {
    if let Value::String(text) = value { text } else { value.to_string() }
}

/// Reads bytes from a number or a size such as `100MB`.
pub fn size<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    value::size(&text(from)?).map_err(Error::custom)
}

/// Like [`size`], but also accepts null.
pub fn optional_size<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    Option::deserialize(from)?.map(|found| value::size(&value_text(found))).transpose().map_err(Error::custom)
}

/// Reads MiB from a number, or from a size, which is rounded up.
pub(crate) fn mebibytes<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    let parse = |text: String| text.trim().parse().or_else(|_| value::size(&text).map(|bytes| bytes.div_ceil(1 << 20)));
    Option::deserialize(from)?.map(value_text).map(parse).transpose().map_err(Error::custom)
}

/// Reads a version from a number or text such as `v3`.
pub fn version<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    value::version(&text(from)?).map_err(Error::custom)
}

/// Like [`version`], but also accepts null.
pub fn optional_version<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    Option::deserialize(from)?.map(|found| value::version(&value_text(found))).transpose().map_err(Error::custom)
}
