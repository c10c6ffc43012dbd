//! Generates `docs/reference/http-api.md` from the OpenAPI document. `UPDATE_EXPECT=1` rewrites the page.

use std::collections::BTreeMap;

use expect_test::expect_file;
use serde_json::Value;

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().replace('\n', " ").replace('|', "\\|")
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// Returns the schema names of a request or response, or the media types where there is no name.
fn body(message: &Value) -> String {
    let names = entries(&message["content"]).map(|(media_type, content)| {
        let schema = content["schema"].to_string();
        let names: Vec<_> =
            schema.split("#/components/schemas/").skip(1).filter_map(|rest| rest.split('"').next()).collect();
        format!("`{}`", if names.is_empty() { media_type.clone() } else { names.join("` or `") })
    });
    names.collect::<Vec<_>>().join(" or ")
}

fn parameters(operation: &Value) -> Vec<String> {
    let all = operation["parameters"].as_array().into_iter().flatten().filter(|parameter| parameter["in"] != "path");
    let row =
        |of: &Value| format!("| `{}` | {} | {} |\n", text(&of["name"]), text(&of["in"]), text(&of["description"]));
    all.map(row).collect()
}

fn table(rows: &[String]) -> String {
    if rows.is_empty() {
        String::new()
    } else {
        format!("\n| Parameter | In | Meaning |\n|---|---|---|\n{}", rows.concat())
    }
}

#[test]
fn http_page_matches_the_openapi_document() {
    let document = leaseward_http::document();
    let routes = || entries(&document["paths"]).flat_map(|(path, item)| entries(item).map(move |route| (path, route)));
    let mut uses: BTreeMap<String, usize> = BTreeMap::new();
    for row in routes().flat_map(|(_, (_, operation))| parameters(operation)) {
        *uses.entry(row).or_default() += 1;
    }
    let common: Vec<_> = uses.into_iter().filter(|(_, routes)| *routes > 3).map(|(row, _)| row).collect();
    let mut page = format!(
        "# HTTP API\n\n<!-- Generated from the OpenAPI document: UPDATE_EXPECT=1 cargo test --workspace reference:: -->\n\n\
         Every voter serves the API, on port 7420 by default. `GET /v1/openapi.json` describes the fields of the objects\n\
         named here. With [access control](../how-to/access.md), send `Authorization: Bearer TOKEN`.\n\n\
         {}\n\n## Common parameters\n{}\n## Routes\n",
        document["info"]["description"].as_str().unwrap(),
        table(&common)
    );
    for (path, (method, operation)) in routes() {
        let about = format!("{} {}", text(&operation["summary"]), text(&operation["description"]));
        page += &format!("\n### {} {path}\n\n{}\n\n", method.to_uppercase(), about.trim());
        if operation["requestBody"].is_object() {
            page += &format!("- Request: {}\n", body(&operation["requestBody"]));
        }
        for (status, response) in entries(&operation["responses"]).filter(|(status, _)| *status != "default") {
            let reason = status.parse::<reqwest::StatusCode>().unwrap().canonical_reason().unwrap();
            let description = Some(text(&response["description"])).filter(|description| description != reason);
            let about = format!("{} {}", body(response), description.unwrap_or_default());
            page += format!("- Response {status}: {}", about.trim()).trim_end_matches(": ");
            page += "\n";
        }
        let (shared, own): (Vec<_>, Vec<_>) = parameters(operation).into_iter().partition(|row| common.contains(row));
        if !shared.is_empty() {
            let names: Vec<_> = shared.iter().filter_map(|row| row.split(' ').nth(1)).collect();
            page += &format!("- Common parameters: {}\n", names.join(", "));
        }
        page += &table(&own);
    }
    expect_file!["../../../../docs/reference/http-api.md"].assert_eq(&page);
}
