//! Builds the OpenAPI document from the annotations that also define the routes.
//!
//! Invariants: routes are registered only here, through `routes!`, which adds each to both the router and the document.
//! [`finish`] gives every route its ID, tag, security, and the common parameters and responses.

mod bodies;
mod names;

use std::collections::BTreeSet;

use axum::http::Method;
use serde_json::{Map, Value, json};
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;

use crate::access::required_permission;
use crate::api::Api;
use crate::extract::accepts_dry_run;
use crate::model::Problem;
use crate::{capabilities, routes};

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Leaseward",
        description = "Leases, server failover and config sets. Every voter serves every route. `/v1` stays \
            backward compatible: new fields may appear, and clients must ignore unknown fields.",
        license(name = "Apache-2.0 OR MIT", identifier = "Apache-2.0 OR MIT")
    ),
    components(schemas(Problem))
)]
struct Document;

/// Returns every route with its description.
pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::with_openapi(Document::openapi())
        .merge(routes::leases::routes())
        .merge(routes::sessions::routes())
        .merge(capabilities::routes())
        .merge(crate::apply::routes::routes())
        .merge(routes::machines::routes())
        .merge(routes::nodes::routes())
        .merge(routes::operations::routes())
        .merge(routes::policy::routes())
        .merge(routes::whatif::routes())
        .merge(routes::whoami::routes())
        .merge(routes::cluster::routes())
        .merge(routes::backup::routes())
        .merge(routes::events::routes())
        .merge(routes::explain::routes())
        .merge(routes::tls::routes())
        .merge(routes::join_tokens::routes())
        .merge(routes::tokens::routes())
        .merge(routes::sign_in::routes())
        .merge(routes::transaction::routes())
        .merge(routes::health::routes())
}

/// Returns the OpenAPI 3.1 document.
#[must_use]
pub fn document() -> Value {
    finish(routes().split_for_parts().1)
}

/// Adds what all routes share, and converts wildcards to OpenAPI's syntax.
pub(crate) fn finish(document: utoipa::openapi::OpenApi) -> Value {
    let mut document = serde_json::to_value(document).expect("the OpenAPI document always serializes to JSON");
    let Some(paths) = document.get_mut("paths").and_then(Value::as_object_mut) else { return document };

    let mut tags = BTreeSet::new();
    for (path, mut item) in std::mem::take(paths) {
        tags.insert(names::tag(&path).to_owned());
        for (method, operation) in item.as_object_mut().into_iter().flatten() {
            if let Some(operation) = operation.as_object_mut() {
                complete(method, &path, operation);
                add_parameters(method, &path, operation);
            }
        }
        paths.insert(path.replace("{*", "{"), item);
    }
    document["tags"] = tags.iter().map(|name| json!({ "name": name })).collect();

    let components = &mut document["components"];
    components["securitySchemes"]["bearer"] = json!({
        "type": "http", "scheme": "bearer",
        "description": "An access token from `leaseward token create`. Required once the cluster has any token",
    });
    components["headers"]["Revision"] =
        json!({ "description": "The revision that the response reflects", "schema": bodies::schema("Wide") });
    components["schemas"]["Problem"]["properties"]["reason"] = json!({
        "type": "string",
        "description": "Distinguishes errors that share a code. `empty_tree`: the request needs `may_be_empty`",
    });
    if let Some(schemas) = components["schemas"].as_object_mut() {
        bodies::name_variants(schemas);
    }
    document
}

fn complete(method: &str, path: &str, operation: &mut Map<String, Value>) {
    let handler = operation.get("operationId").and_then(Value::as_str).unwrap_or(method);
    let id = names::operation_id(method, path, handler);
    operation.insert("operationId".into(), id.into());
    operation.insert("tags".into(), json!([names::tag(path)]));
    let is_public = required_permission(&if method == "get" { Method::GET } else { Method::POST }, path).is_none();
    operation.insert("security".into(), if is_public { json!([]) } else { json!([{ "bearer": [] }]) });
    if let Some(body) = operation.get_mut("requestBody") {
        bodies::complete_request(body);
    }
    let responses = operation.entry("responses").or_insert(Value::Null);
    bodies::complete_responses(responses, method != "get" && accepts_dry_run(path));
}

fn add_parameters(method: &str, path: &str, operation: &mut Map<String, Value>) {
    if !path.starts_with("/v1/") {
        return;
    }

    let header = |name: &str, text: &str| json!({ "name": name, "in": "header", "required": false, "description": text, "schema": { "type": "string" } });
    let mut shared = vec![header("Leaseward-Timeout-Ms", "Request timeout, in milliseconds")];
    if method == "get" {
        shared.push(json!({
            "name": "consistency", "in": "query", "required": false,
            "description": "Read consistency. Default: `linearizable`. `stale` reads the responding node's local state",
            "schema": { "type": "string", "enum": ["linearizable", "leader", "stale"] },
        }));
        shared.push(json!({
            "name": "max_staleness", "in": "query", "required": false,
            "description": "Fail a stale read with 503 if the state is older than this. Without `consistency`, \
             requests a stale read",
            "schema": { "$ref": "#/components/schemas/Duration" },
        }));
    } else {
        if accepts_dry_run(path) {
            shared.push(json!({
                "name": "dry_run", "in": "query", "required": false,
                "description": "Change nothing; respond with 200 and a Prediction of the outcome",
                "schema": { "type": "boolean" },
            }));
        }
        shared.push(header(
            "Idempotency-Key",
            "Deduplicates retries for one day. A retry must have the same method, path, query, body and caller. A \
             refusal is remembered for two minutes",
        ));
        shared.push(header(
            "Leaseward-Fence",
            "`<lease>;<token>`: apply the write only if the lease is held under this token. Refused where unsupported",
        ));
        shared.push(header("If-Match", "The ETag that the object must have. Refused where unsupported"));
        shared.push(header("If-None-Match", "`*`: the object must not exist. Refused where unsupported"));
    }

    if let Some(parameters) = operation.entry("parameters").or_insert_with(|| json!([])).as_array_mut() {
        // The router spells a wildcard parameter `*name`, which OpenAPI does not know.
        for parameter in parameters.iter_mut() {
            if let Some(name) = parameter.get("name").and_then(Value::as_str).map(|name| name.replace('*', "")) {
                parameter["name"] = Value::String(name);
            }
        }
        parameters.extend(shared);
    }
}
