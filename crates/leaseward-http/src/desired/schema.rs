//! Generates the JSON Schema of each kind of spec file from its type.
//!
//! Invariant: a schema accepts every file that Leaseward accepts. It does not know the rules that span keys.

use std::collections::BTreeMap;

use leaseward_state::server::HookStep;
use leaseward_state::value;
use serde_json::{Value, json};
use utoipa::ToSchema;

use super::Kind;
use crate::config::spec::SetPolicy;
use crate::model::policy_file::PolicyFile;
use crate::notify::spec::ReceiverFile;
use crate::server::spec::ServerFile;
use crate::service::spec::ServiceFile;
use crate::timer::spec::TimerFile;

const DURATION: &str = r"^\s*(0\s*|([0-9.]+\s*[smhdwSMHDW][A-Za-z]*\s*)+)$";
const SIZE: &str = r"^\s*\+*[0-9.]+\s*([kmgtKMGT]([iI][bB]?|[bB])|[bB])?\s*$";

/// Returns a self-contained schema. It uses draft 7, which editors support most widely.
#[must_use]
pub fn json_schema(kind: Kind) -> Value {
    let mut schema = match kind {
        Kind::Policy => generate::<PolicyFile>(),
        Kind::Receiver => generate::<ReceiverFile>(),
        Kind::Set => generate::<SetPolicy>(),
        Kind::Server => generate::<ServerFile>(),
        Kind::Service => generate::<ServiceFile>(),
        Kind::Timer => generate::<TimerFile>(),
    };
    schema["$schema"] = json!("http://json-schema.org/draft-07/schema#");
    schema["title"] = json!(format!("Leaseward {kind}"));
    schema
}

fn generate<T: ToSchema>() -> Value {
    let mut definitions = Vec::new();
    T::schemas(&mut definitions);
    let mut schema = json!(T::schema());
    convert(&mut schema, &json!(BTreeMap::from_iter(definitions)));
    schema
}

/// Converts an OpenAPI schema: inlines the `definitions`, and removes null, which TOML lacks.
fn convert(schema: &mut Value, definitions: &Value) {
    let Some(object) = schema.as_object_mut() else { return };

    // A reference or a nullable choice is merged with the schema that it wraps. The outer keys win.
    let inner = if let Some(Value::String(path)) = object.remove("$ref") {
        definitions.get(path.trim_start_matches("#/components/schemas/")).cloned()
    } else if let Some(Value::Array(choices)) = object.get("oneOf").cloned()
        && choices.iter().any(|choice| choice["type"] == "null")
    {
        object.remove("oneOf");
        choices.into_iter().find(|choice| choice["type"] != "null")
    } else {
        None
    };
    if let Some(Value::Object(inner)) = inner {
        for (key, value) in inner {
            object.entry(key).or_insert(value);
        }
        return convert(schema, definitions);
    }

    object.retain(|key, value| key != "format" && key != "propertyNames" && !value.is_null());
    if let Some(kind) = object.get_mut("type").filter(|kind| kind[1] == "null") {
        *kind = kind[0].clone();
    }
    if let Some(example) = object.remove("example") {
        object.insert("examples".into(), json!([example]));
    }

    for key in ["items", "additionalProperties"] {
        if let Some(inner) = object.get_mut(key) {
            convert(inner, definitions);
        }
    }
    for (key, inner) in object.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten() {
        convert(inner, definitions);
        refine(key, inner);
    }

    // A duration is recognized by its example.
    if schema["examples"][0].as_str().is_some_and(|example| value::duration(example).is_ok()) {
        // Only zero needs no unit.
        (schema["type"], schema["pattern"]) = (json!(["string", "integer"]), json!(DURATION));
        (schema["minimum"], schema["maximum"]) = (json!(0), json!(0));
    }
}

/// Describes the keys that accept more, or less, than their Rust types say.
fn refine(key: &str, schema: &mut Value) {
    match key {
        "quota" | "config_bytes_max" | "key_history_bytes" | "max_lag" | "memory_mib" => {
            (schema["type"], schema["pattern"]) = (json!(["integer", "string"]), json!(SIZE));
        }
        "params" => schema["additionalProperties"]["type"] = json!(["string", "integer", "boolean"]),
        "hooks" => {
            let hook = std::mem::replace(&mut schema["additionalProperties"], json!(false));
            schema["definitions"]["hook"] = hook;
            for step in HookStep::ALL {
                schema["properties"][step.name()] = json!({ "$ref": "#/properties/hooks/definitions/hook" });
            }
        }
        _ => {}
    }
}
