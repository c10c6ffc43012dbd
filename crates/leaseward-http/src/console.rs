//! Serves the web console, which uses the same API as any other client.
//!
//! Invariants:
//! - Pages need nothing from other origins, and may not load or run anything from them.
//! - Text from the cluster is never interpreted as markup.
//! - Encrypted files and files that only their owner may read are not shown.
//!
//! The assets are served as written, with no build step.

use axum::Router;
use axum::body::Bytes;
use axum::extract::Path;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use leaseward_state::Code;

use crate::api::Api;
use crate::problem;
use crate::response::Fault;

/// The console's path.
const BASE_PATH: &str = "/console/";

/// The content security policy: a page may run, load and request only what its own origin serves.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// An asset: its name, content type and content.
type File = (&'static str, &'static str, &'static str);

macro_rules! files {
    ($($kind:literal: $($name:literal)*,)*) => {
        &[
            ("", "text/html; charset=utf-8", include_str!("../console/index.html")),
            $($(($name, $kind, include_str!(concat!("../console/", $name))),)*)*
        ]
    };
}

/// Every file. The first one is the page.
const FILES: &[File] = files! {
    "text/css; charset=utf-8": "console.css" "timeline.css",
    "image/svg+xml": "icon.svg",
    "text/javascript; charset=utf-8":
        "address.js" "config.js" "console.js" "difference.js" "dom.js" "events.js" "keys.js" "lines.js" "member.js"
        "overview.js" "quorum.js" "read.js" "running.js" "state.js" "voter.js" "words.js" "actions/dialog.js"
        "actions/identity.js" "actions/placement.js" "actions/request.js" "actions/run-timer.js" "actions/sets.js"
        "pages/admin.js" "pages/failover.js" "pages/kv.js" "pages/leases.js" "pages/machines.js" "pages/servers.js"
        "pages/edits.js" "pages/receivers.js" "ui/problems.js" "ui/place.js" "ui/compare.js"
        "pages/timers.js" "pages/whatif.js" "ui/detail.js" "ui/links.js" "ui/list.js" "ui/logs.js" "ui/patch.js"
        "ui/stale.js" "ui/status.js" "ui/text.js" "ui/time.js" "ui/timeline.js",
};

/// Returns the console's routes, with redirects from the root.
pub(crate) fn routes() -> Router<Api> {
    let top = || async { Redirect::to(BASE_PATH) };
    Router::new()
        .route("/", get(top))
        .route("/console", get(top))
        .route(BASE_PATH, get(|headers: HeaderMap| async move { file(&headers, "") }))
        .route(
            "/console/{*name}",
            get(|Path(name): Path<String>, headers: HeaderMap| async move { file(&headers, &name) }),
        )
}

fn file(headers: &HeaderMap, name: &str) -> Response {
    let Some((_, kind, text)) = FILES.iter().find(|(found, ..)| *found == name) else {
        return Fault::from(problem::of(Code::NoSuchRoute, format!("there is no route {BASE_PATH}{name}")))
            .into_response();
    };

    let tag = format!("\"{}\"", &blake3::hash(text.as_bytes()).to_hex()[..16]);
    let cached_tag = headers.get(header::IF_NONE_MATCH).and_then(|tag| tag.to_str().ok());
    let always: [(HeaderName, &str); 5] = [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // An upgraded voter serves other files, so a browser must revalidate each time. It usually gets a 304.
        (header::CACHE_CONTROL, "no-cache"),
        (header::CONTENT_TYPE, kind),
    ];
    let tagged = [(header::ETAG, tag.clone())];

    if cached_tag == Some(tag.as_str()) {
        return (StatusCode::NOT_MODIFIED, always, tagged).into_response();
    }
    (always, tagged, Bytes::from_static(text.as_bytes())).into_response()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Returns each text between `from` and the next quotation mark.
    fn references<'a>(text: &'a str, from: &str) -> BTreeSet<&'a str> {
        text.split(from).skip(1).filter_map(|rest| rest.split('"').next()).collect()
    }

    #[test]
    fn pages_refer_only_to_embedded_files() {
        let all: BTreeSet<&str> = FILES.iter().map(|(name, ..)| *name).filter(|name| !name.is_empty()).collect();
        let mut used: BTreeSet<&str> = references(FILES[0].2, "src=\"");
        used.extend(references(FILES[0].2, "href=\"").into_iter().filter(|target| !target.starts_with("#/")));
        for (name, _, text) in FILES {
            let folder = &name[..name.find('/').map_or(0, |slash| slash + 1)];
            for sibling in references(text, "from \"./") {
                used.insert(all.get(format!("{folder}{sibling}").as_str()).expect(sibling));
            }
            used.extend(references(text, "from \"../"));
            let elsewhere = text.replace("http://www.w3.org/2000/svg", "");
            for foreign in ["http://", "https://", "\"//", "@import", "url(", "innerHTML = ", "eval(", "style="] {
                assert!(!elsewhere.contains(foreign), "{name} has {foreign}");
            }
            assert!(!text.contains("<script>") && !text.contains("<style"), "{name} has what the policy forbids");
        }
        assert_eq!(used, all);
    }
}
