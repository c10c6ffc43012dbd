//! Checks that the OpenAPI document matches the served routes.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::harness::{Cluster, execute};

const METHODS: [&str; 5] = ["get", "put", "post", "delete", "patch"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn served_routes_match_the_document() {
    let cluster = Cluster::start(1).await;
    let document = cluster.get("/v1/openapi.json").await.ok(200);
    assert_eq!(document, leaseward_http::document());
    assert!(document["openapi"].as_str().unwrap().starts_with("3.1"), "{}", document["openapi"]);
    let paths = document["paths"].as_object().unwrap();
    for (path, item) in paths {
        let documented: BTreeSet<&str> = item.as_object().unwrap().keys().map(String::as_str).collect();
        let url = fill(path);
        for method in METHODS {
            let response = execute(cluster.request(&method.to_uppercase(), &url)).await;
            let code = serde_json::from_str::<Value>(&response.text).ok().map(|problem| problem["code"].clone());
            if documented.contains(method) {
                assert!(
                    code != Some("LW0108".into()) && code != Some("LW0109".into()),
                    "{method} {path} is in the document and not served: {response:?}"
                );
            } else {
                assert_eq!(code, Some("LW0108".into()), "{method} {path} is served and not in the document");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_is_served_with_a_same_origin_policy() {
    let cluster = Cluster::start(1).await;
    let top = execute(cluster.request("GET", "/")).await;
    assert!(top.status == 200 && top.text.contains("console.js"), "{top:?}");
    assert!(top.header("content-type").starts_with("text/html"), "{top:?}");
    for file in ["console.js", "config.js", "voter.js", "words.js", "console.css", "icon.svg"] {
        let response = execute(cluster.request("GET", &format!("/console/{file}"))).await;
        assert!(response.status == 200 && !response.header("leaseward-served-by").is_empty(), "{response:?}");
        let policy = response.header("content-security-policy");
        assert!(policy.contains("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
        let again =
            cluster.request("GET", &format!("/console/{file}")).header("if-none-match", response.header("etag"));
        let again = execute(again).await;
        assert!(again.status == 304 && again.text.is_empty(), "{again:?}");
    }
    execute(cluster.request("GET", "/console/other.js")).await.problem(404, "LW0109");
    execute(cluster.request("POST", "/console/console.js")).await.problem(405, "LW0108");
}

/// Routes that differ in a parameter are never the same object here.
fn fill(path: &str) -> String {
    let parts = path.split('/').map(|part| if part.starts_with('{') { "0" } else { part });
    parts.collect::<Vec<_>>().join("/")
}

#[test]
fn routes_are_registered_only_through_openapi() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = vec![source.clone()];
    while let Some(path) = files.pop() {
        if path.is_dir() {
            files.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let text = fs::read_to_string(&path).unwrap();
        if path.ends_with("console.rs") {
            // The console's pages are not API routes, and can only be read.
            for write in ["post(", "put(", "delete(", "patch(", "any(", "fallback"] {
                assert!(!text.contains(write), "{}: `{write}` is more than a page", path.display());
            }
            continue;
        }
        for other in [".route(", ".nest(", ".nest_service(", ".route_service(", ".fallback_service("] {
            assert!(!text.contains(other), "{}: `{other}` serves what the document does not know", path.display());
        }
        let declared = text.matches("#[utoipa::path(").count();
        let routed: usize = text
            .split("routes!(")
            .skip(1)
            .map(|rest| rest.split(')').next().unwrap_or_default().split(',').count())
            .sum();
        assert_eq!(declared, routed, "{}: every described handler is served", path.display());
    }
}

#[test]
fn document_lists_the_common_parameters() {
    let document = leaseward_http::document();
    let put = &document["paths"]["/v1/leases/{name}"]["put"];
    let names: Vec<_> = put["parameters"].as_array().unwrap().iter().map(|parameter| &parameter["name"]).collect();
    assert_eq!(names[0], "name");
    for header in ["Idempotency-Key", "Leaseward-Fence", "If-Match"] {
        assert!(names.contains(&&Value::from(header)), "{header} in {names:?}");
    }
    let problem = &put["responses"]["default"]["content"]["application/problem+json"]["schema"]["$ref"];
    assert_eq!(problem, "#/components/schemas/Problem");
    let schemas = document["components"]["schemas"].as_object().unwrap();
    assert_eq!(schemas["Duration"]["type"], "string");
    for reference in references(&document) {
        assert!(document.pointer(&reference[1..]).is_some(), "{reference} leads nowhere");
    }
}

#[test]
fn every_operation_has_a_unique_id_and_described_responses() {
    let document = leaseward_http::document();
    let mut ids = BTreeSet::new();
    for operation in document["paths"].as_object().unwrap().values().flat_map(|item| item.as_object().unwrap().values())
    {
        let id = operation["operationId"].as_str().unwrap();
        assert!(ids.insert(id), "two operations are named {id}");
        assert!(operation["summary"].is_string(), "{id}");
        for response in operation["responses"].as_object().unwrap().values() {
            assert!(response["description"].as_str().is_some_and(|text| !text.is_empty()), "{id}");
        }
        if operation["parameters"].as_array().into_iter().flatten().any(|parameter| parameter["name"] == "dry_run") {
            assert!(operation["responses"]["200"].to_string().contains("schemas/Prediction"), "{id}");
        }
    }
    for id in ["list_leases", "acquire_lease", "keep_lease_alive", "move_server", "get_config_version_file"] {
        assert!(ids.contains(id), "{id} is not in {ids:?}");
    }
}

fn references(value: &Value) -> Vec<String> {
    match value {
        Value::Object(map) => map
            .iter()
            .flat_map(|(key, value)| match (key.as_str(), value) {
                ("$ref", Value::String(reference)) => vec![reference.clone()],
                _ => references(value),
            })
            .collect(),
        Value::Array(all) => all.iter().flat_map(references).collect(),
        _ => Vec::new(),
    }
}
