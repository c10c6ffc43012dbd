//! Recognises a node that responds but has no leader, by the headers that every release puts on every response.

use reqwest::Response;

use super::Api;

/// The age of its state from which a node counts as cut off. The status route gives up on its leader after 2 s.
const CUT_OFF_AFTER_MS: u64 = 1_500;

impl Api {
    /// Returns whether to prefer another node to one without a leader. The default addresses all reach the local node.
    pub(super) fn seeks_leader(&self) -> bool {
        self.target.is_listed && self.consistency != "stale"
    }
}

/// Returns whether the node has been without a leader or a quorum for longer than an ordinary election.
pub(super) fn is_cut_off(response: &Response) -> bool {
    let age = response.headers().get("leaseward-staleness-ms").and_then(|value| value.to_str().ok());
    age.is_some_and(|age| age == "-" || age.parse().is_ok_and(|ms: u64| ms >= CUT_OFF_AFTER_MS))
}

/// Returns whether the node is cut off, or knows of no leader at this moment.
pub(super) fn lacks_leader(response: &Response) -> bool {
    is_cut_off(response) || response.headers().get("leaseward-leader").is_some_and(|name| name == "-")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Duration;

    use axum::routing::{any, get};
    use axum::{Json, Router};
    use reqwest::Method;

    use super::*;
    use crate::api::target::Target;

    /// Starts a node that responds with its name, and is cut off after so many probes. `/v1/quorum` then hangs.
    async fn node(name: &'static str, healthy_probes: u32) -> String {
        let age = |is_healthy| [("leaseward-staleness-ms", if is_healthy { "0" } else { "9000" })];
        let (probes, is_healthy) = (Arc::new(AtomicU32::new(0)), healthy_probes == u32::MAX);
        let probe = move || std::future::ready(age(probes.fetch_add(1, Ordering::Relaxed) < healthy_probes));
        let router = Router::new()
            .route("/livez", get(probe))
            .route("/v1/local", get(move || std::future::ready((age(is_healthy), Json(name)))))
            .route(
                "/v1/quorum",
                any(move || async move { if is_healthy { Json(name) } else { std::future::pending().await } }),
            );
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(axum::serve(listener, router).into_future());
        address
    }

    async fn client(first: u32, second: u32) -> Api {
        let api = vec![node("first", first).await, node("second", second).await];
        Api::new(&Target { api, timeout: Duration::from_secs(20), is_listed: true, ..Target::default() })
    }

    #[tokio::test]
    async fn requests_leave_a_node_that_is_cut_off_before_or_during_them() {
        for healthy_probes in [0, 2] {
            for (method, path) in [(Method::GET, "/v1/local"), (Method::GET, "/v1/quorum"), (Method::PUT, "/v1/quorum")]
            {
                let api = client(healthy_probes, u32::MAX).await;
                assert_eq!(api.call::<String>(method, path, None::<&()>).await.unwrap(), "second");
            }
        }
    }

    #[tokio::test]
    async fn local_state_is_shown_on_request_or_if_no_node_has_a_leader() {
        for api in [client(0, 0).await, client(0, u32::MAX).await.consistency("stale")] {
            assert_eq!(api.get::<String>("/v1/local").await.unwrap(), "first");
        }
    }
}
