//! Generates `docs/reference/http-api.md` from the OpenAPI document. `UPDATE_EXPECT=1` rewrites the page.

use std::collections::BTreeMap;

use expect_test::expect_file;
use serde_json::Value;

const INTRODUCTION: &str = "# HTTP API

<!-- Generated from the OpenAPI document: UPDATE_EXPECT=1 cargo test --workspace reference:: -->

Every voter serves every route, on port 7420 by default. With [access control](../how-to/access.md), send
`Authorization: Bearer TOKEN`. `/v1` stays backward compatible: new fields may appear, and clients must ignore unknown fields.

## OpenAPI document

Each node serves an [OpenAPI 3.1](https://spec.openapis.org/oas/v3.1.0) document with the rules, parameters, bodies and
responses of every route. The [console](../how-to/console.md) links to it. To save it:

    leaseward api GET /v1/openapi.json >openapi.json

## Common parameters

";

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().replace('\n', " ").trim_end_matches('.').to_owned()
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn parameters(operation: &Value) -> impl Iterator<Item = &Value> {
    operation["parameters"].as_array().into_iter().flatten().filter(|parameter| parameter["in"] != "path")
}

fn line(parameter: &Value) -> String {
    format!("- `{}` ({}): {}.\n", text(&parameter["name"]), text(&parameter["in"]), text(&parameter["description"]))
}

#[test]
fn http_page_matches_the_openapi_document() {
    let document = leaseward_http::document();
    let routes = || entries(&document["paths"]).flat_map(|(path, item)| entries(item).map(move |route| (path, route)));
    let mut uses: BTreeMap<String, usize> = BTreeMap::new();
    for parameter in routes().flat_map(|(_, (_, operation))| parameters(operation)) {
        *uses.entry(line(parameter)).or_default() += 1;
    }
    let common: Vec<_> = uses.into_iter().filter(|(_, routes)| *routes > 3).map(|(line, _)| line).collect();
    let mut page =
        format!("{INTRODUCTION}{}\n## Routes\n\nA route's other query parameters follow its `?`.\n\n", common.concat());
    for (path, (method, operation)) in routes() {
        let own = parameters(operation).filter(|of| of["in"] == "query" && !common.contains(&line(of)));
        let names: Vec<_> = own.map(|of| text(&of["name"])).collect();
        let query = if names.is_empty() { String::new() } else { format!("?{}", names.join("&")) };
        let summary = text(&operation["summary"]);
        let sentence = summary.split(". ").next().unwrap_or_default();
        page += &format!("- `{} {path}{query}`: {sentence}.\n", method.to_uppercase());
    }
    expect_file!["../../../../docs/reference/http-api.md"].assert_eq(&page);
}
