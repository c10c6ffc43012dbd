//! Completes the request bodies, responses and schemas that the route annotations declare.

use axum::http::StatusCode;
use serde_json::{Map, Value, json};

/// The request bodies that routes read with `OptionalBody`.
const OPTIONAL: [&str; 6] = ["InitCa", "RenewCertificates", "RequireTls", "RevokeToken", "RotateCa", "Transfer"];

pub(super) fn schema(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

pub(super) fn complete_request(body: &mut Value) {
    mark_binary(body);
    if OPTIONAL.iter().any(|name| body["content"]["application/json"]["schema"] == schema(name)) {
        body["required"] = false.into();
    }
}

/// Adds the error and dry-run responses, and gives every response a description and the revision header.
pub(super) fn complete_responses(responses: &mut Value, has_dry_run: bool) {
    responses["default"]["description"] = "An error, as an RFC 9457 problem document".into();
    if has_dry_run {
        let ok = &mut responses["200"];
        // The prediction goes first: generated clients take the first match, and some objects require no field.
        let (body, description) = match ok["content"]["application/json"]["schema"].take() {
            Value::Null => (schema("Prediction"), "Only with `dry_run`"),
            plain => (json!({ "oneOf": [schema("Prediction"), plain] }), "A prediction only with `dry_run`"),
        };
        ok["content"]["application/json"]["schema"] = body;
        describe(ok, description);
    }

    for (status, response) in responses.as_object_mut().into_iter().flatten() {
        let status = status.parse::<StatusCode>().ok();
        describe(response, status.and_then(|status| status.canonical_reason()).unwrap_or("The response"));
        mark_binary(response);
        if status.is_none_or(|status| status.as_u16() >= 400) {
            response["content"]["application/problem+json"]["schema"] = schema("Problem");
        }
        response["headers"]["Leaseward-Revision"] = json!({ "$ref": "#/components/headers/Revision" });
    }
}

fn describe(response: &mut Value, default: &str) {
    if response["description"].as_str().is_none_or(str::is_empty) {
        response["description"] = default.into();
    }
}

/// utoipa describes `Vec<u8>` as a JSON array of numbers.
fn mark_binary(message: &mut Value) {
    if let Some(content) = message.pointer_mut("/content/application~1octet-stream") {
        content["schema"] = json!({ "type": "string", "format": "binary" });
    }
}

/// Gives each variant of a tagged enum a named schema. Generators number anonymous variants, or skip them.
pub(super) fn name_variants(schemas: &mut Map<String, Value>) {
    let mut variant_schemas = Map::new();
    for (name, parent) in schemas.iter_mut() {
        for variant in parent.get_mut("oneOf").and_then(Value::as_array_mut).into_iter().flatten() {
            let mut properties = variant["properties"].as_object().into_iter().flatten();
            let Some(tag) = properties.find_map(|(_, property)| property["enum"][0].as_str()) else { continue };
            let name = format!("{name}.{tag}");
            let reference = schema(&name);
            variant_schemas.insert(name, std::mem::replace(variant, reference));
        }
    }
    schemas.extend(variant_schemas);
}
