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

type Question = (String, oneshot::Sender<Vec<(usize, String)>>);

/// The observer.
pub(super) struct Observer {
    asked: mpsc::UnboundedSender<Question>,
}

impl Observer {
    /// Opens it; it closes when it is dropped.
    pub(super) fn open(hosts: &Hosts) -> Self {
        let (asked, mut questions) = mpsc::unbounded_channel::<Question>();
        let apis = hosts.all_apis();
        hosts.network().spawn(CLIENT, move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async {
                let http = Client::builder().no_proxy().timeout(STATUS_TIMEOUT).build().expect("a plain client");
                while let Some((path, answer)) = questions.recv().await {
                    let (http, apis) = (http.clone(), apis.clone());
                    tokio::spawn(async move { answer.send(query_all(&http, &apis, &path).await).ok() });
                }
            });
        });
        Self { asked }
    }

    /// Returns the page from each host that responds.
    pub(super) async fn pages(&self, path: &str) -> Vec<(usize, String)> {
        let (answer, told) = oneshot::channel();
        self.asked.send((path.to_owned(), answer)).ok();
        told.await.unwrap_or_default()
    }

    /// Returns the JSON response of each host that responds.
    pub(super) async fn ask(&self, path: &str) -> Vec<(usize, Value)> {
        let pages = self.pages(path).await.into_iter();
        pages.filter_map(|(host, page)| Some((host, serde_json::from_str(&page).ok()?))).collect()
    }

    /// Returns the cluster's status from the leader, or else from any node that knows a leader.
    pub(super) async fn cluster(&self, names: &[&'static str]) -> Option<Value> {
        let shown = self.ask("/v1/cluster").await;
        let leads = |(host, cluster): &&(usize, Value)| cluster["leader"] == names[*host];
        let known =
            shown.iter().find(leads).or_else(|| shown.iter().find(|(_, cluster)| cluster["leader"].is_string()));
        known.map(|(_, cluster)| cluster.clone())
    }
}

async fn query_all(http: &Client, apis: &[SocketAddr], path: &str) -> Vec<(usize, String)> {
    let mut asked = JoinSet::new();
    for (host, api) in apis.iter().enumerate() {
        let question = http.get(format!("http://{api}{path}")).send();
        asked.spawn(async move {
            let answer = question.await.ok()?.error_for_status().ok()?;
            Some((host, answer.text().await.ok()?))
        });
    }
    let mut shown: Vec<(usize, String)> = asked.join_all().await.into_iter().flatten().collect();
    shown.sort_by_key(|(host, _)| *host);
    shown
}
