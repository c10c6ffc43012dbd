//! Observes the cluster from the client host during faults.
//!
//! An unresponsive host must not delay any fault, so all hosts are queried concurrently, on a separate thread and with
//! a short timeout.

use std::net::SocketAddr;
use std::time::Duration;

use reqwest::Client;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use crate::hosts::{CLIENT, Hosts};

/// A host that does not respond within this time is left out. It exceeds two round trips on the slowest links.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1_500);

type Query = (String, oneshot::Sender<Vec<(usize, String)>>);

/// The observer.
pub(super) struct Observer {
    query_tx: mpsc::UnboundedSender<Query>,
}

impl Observer {
    /// Opens it; it closes when it is dropped.
    pub(super) fn open(hosts: &Hosts) -> Self {
        let (query_tx, mut query_rx) = mpsc::unbounded_channel::<Query>();
        let apis = hosts.all_apis();
        hosts.network().spawn(CLIENT, move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async {
                let http = Client::builder().no_proxy().timeout(STATUS_TIMEOUT).build().expect("a plain client");
                while let Some((path, reply_tx)) = query_rx.recv().await {
                    let (http, apis) = (http.clone(), apis.clone());
                    tokio::spawn(async move { reply_tx.send(query_all(&http, &apis, &path).await).ok() });
                }
            });
        });
        Self { query_tx }
    }

    /// Returns the page from each host that responds.
    pub(super) async fn pages(&self, path: &str) -> Vec<(usize, String)> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.query_tx.send((path.to_owned(), reply_tx)).ok();
        reply_rx.await.unwrap_or_default()
    }

    /// Returns the JSON response of each host that responds.
    pub(super) async fn get_json(&self, path: &str) -> Vec<(usize, Value)> {
        let pages = self.pages(path).await.into_iter();
        pages.filter_map(|(host, page)| Some((host, serde_json::from_str(&page).ok()?))).collect()
    }

    /// Returns the cluster's status from the leader, or else from any node that knows a leader.
    pub(super) async fn cluster(&self, names: &[&'static str]) -> Option<Value> {
        let responses = self.get_json("/v1/cluster").await;
        let is_leader = |(host, cluster): &&(usize, Value)| cluster["leader"] == names[*host];
        let best = responses
            .iter()
            .find(is_leader)
            .or_else(|| responses.iter().find(|(_, cluster)| cluster["leader"].is_string()));
        best.map(|(_, cluster)| cluster.clone())
    }
}

async fn query_all(http: &Client, apis: &[SocketAddr], path: &str) -> Vec<(usize, String)> {
    let mut requests = JoinSet::new();
    for (host, api) in apis.iter().enumerate() {
        let request = http.get(format!("http://{api}{path}")).send();
        requests.spawn(async move {
            let response = request.await.ok()?.error_for_status().ok()?;
            Some((host, response.text().await.ok()?))
        });
    }
    let mut responses: Vec<(usize, String)> = requests.join_all().await.into_iter().flatten().collect();
    responses.sort_by_key(|(host, _)| *host);
    responses
}
