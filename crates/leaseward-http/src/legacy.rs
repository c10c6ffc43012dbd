//! Support for released programs and stored text. New code does not use the types here.
//!
//! A released struct cannot gain fields, because programs construct it. Specs, and the objects that contain them, are
//! therefore frozen here, and the routes and the CLI use growable types of the same names. Some released specs carry
//! later keys inside another field, as the stored specs do.
//!
//! Invariant: reading a released spec fails on a key that the struct cannot hold. The key is never dropped.

#![allow(missing_docs, reason = "the fields are the JSON keys, which the OpenAPI document describes")]

pub(crate) mod config;
pub(crate) mod hook_output;
pub(crate) mod server;
pub(crate) mod service;
#[cfg(test)]
mod tests;
pub(crate) mod transaction;

use leaseward_state::config::links::Links;
use serde::{Serialize, de};
use serde_json::Value;

/// Returns an `ignore` list that also carries the rule for links.
pub(crate) fn stored_ignore(patterns: &[String], links: Links) -> Vec<String> {
    let marker = (links == Links::Any).then(|| Links::STORED_ANY.to_owned());
    Links::patterns_in(patterns).into_iter().chain(marker).collect()
}

/// Converts a spec to its released type, unless that would lose a key.
fn without_loss<C: Serialize, R: From<C> + Serialize, E: de::Error>(current: C) -> Result<R, E> {
    fn lost_key<'a>(original: &'a Value, converted: &Value) -> Option<&'a String> {
        if let (Value::Array(original), Value::Array(converted)) = (original, converted) {
            return original.iter().zip(converted).find_map(|(original, converted)| lost_key(original, converted));
        }
        original
            .as_object()?
            .iter()
            .find_map(|(key, value)| converted.get(key).map_or(Some(key), |converted| lost_key(value, converted)))
    }
    let original = serde_json::to_value(&current).map_err(E::custom)?;
    let released = R::from(current);
    match lost_key(&original, &serde_json::to_value(&released).map_err(E::custom)?) {
        Some(key) => Err(E::custom(format!("unknown field `{key}`"))),
        None => Ok(released),
    }
}

/// Builds a struct from the listed fields of another, followed by ordinary field expressions.
macro_rules! copy {
    ($from:ident => $to:ident { $($field:ident)*; $($rest:tt)* }) => {
        $to { $($field: $from.$field,)* $($rest)* }
    };
}

/// Gives released types the schemas of the types of the same names in `$current`.
macro_rules! schema_from {
    ($current:ident: $($name:ident),*) => {$(
        impl utoipa::PartialSchema for $name {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
                <$current::$name as utoipa::PartialSchema>::schema()
            }
        }

        impl utoipa::ToSchema for $name {
            fn schemas(all: &mut Vec<(String, utoipa::openapi::RefOr<utoipa::openapi::Schema>)>) {
                <$current::$name as utoipa::ToSchema>::schemas(all);
            }
        }
    )*};
}

/// As `schema_from`, and also reads and writes the released types through the current ones.
macro_rules! format_from {
    ($current:ident: $($name:ident),*) => {$(
        schema_from!($current: $name);

        impl Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                Serialize::serialize(&$current::$name::from(self.clone()), to)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                $crate::legacy::without_loss(<$current::$name as Deserialize>::deserialize(from)?)
            }
        }
    )*};
}

use {copy, format_from, schema_from};
