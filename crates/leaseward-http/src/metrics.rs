//! The Prometheus metrics of one node. Nothing is global, because one process can run several nodes.
//!
//! Invariants:
//! - Gauges are computed for each scrape. Counters are kept in memory, and start at zero with the node.
//! - A label value is a fixed word, a route template, or the name of an object that a viewer can list.

mod counters;
mod gauges;
mod page;
mod servers;

use std::sync::Arc;

use axum::http::StatusCode;
use leaseward_core::internal::problems::{Sources, Survey, list};
use leaseward_os::{TaskSet, spawn_blocking};
use leaseward_raft::Replica;
use leaseward_state::SetName;
use prometheus::IntCounterVec;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::JoinError;
use tokio::time::{Instant, sleep};

use self::counters::Counters;
use self::page::{Page, counter};
use crate::limits::COUNT_EVENTS_INTERVAL;
use crate::model::Node;

/// What a scrape learned from the other nodes.
pub(crate) struct Peers {
    pub(crate) nodes: Vec<Node>,
    pub(crate) survey: Survey,
    pub(crate) has_leader: bool,
    pub(crate) clock_offset_ms: Option<i64>,
}

pub(crate) struct Metrics {
    requests: IntCounterVec,
    counters: Arc<Mutex<Counters>>,
    /// Lets one scrape render at a time, which bounds their CPU and memory use.
    rendering: Arc<Mutex<()>>,
    task: std::sync::OnceLock<TaskSet<()>>,
}

impl Metrics {
    pub(crate) fn start(replica: &Replica) -> Self {
        let metrics = Self {
            requests: counter("http_requests_total", "API responses by route template and status", &["route", "code"]),
            counters: Arc::new(Mutex::new(Counters::new())),
            rendering: Arc::default(),
            task: std::sync::OnceLock::new(),
        };
        // An API that is built outside a runtime starts counting at its first scrape.
        if Handle::try_current().is_ok() {
            metrics.start_counting(replica);
        }
        metrics
    }

    fn start_counting(&self, replica: &Replica) {
        self.task.get_or_init(|| TaskSet::from_iter([count_events(replica.clone(), Arc::clone(&self.counters))]));
    }

    /// Creates the series that error rates are computed from.
    pub(crate) fn add_routes<'a>(&self, routes: impl Iterator<Item = &'a String>) {
        for route in routes {
            for code in ["200", "500", "503"] {
                self.requests.with_label_values(&[route.as_str(), code]);
            }
        }
    }

    pub(crate) fn count_request(&self, route: Option<&str>, status: StatusCode) {
        self.requests.with_label_values(&[route.unwrap_or("unmatched"), status.as_str()]).inc();
    }

    /// Renders the text format on a blocking thread, so that a large page delays no renewal.
    pub(crate) async fn render(
        &self,
        replica: Replica,
        peers: Peers,
        lost_versions: Vec<(SetName, u64)>,
    ) -> Result<String, JoinError> {
        self.start_counting(&replica);
        let (requests, counters) = (self.requests.clone(), Arc::clone(&self.counters));
        let guard = Arc::clone(&self.rendering).lock_owned().await;
        spawn_blocking(move || {
            let (_guard, mut page) = (guard, Page::default());
            let mut counters = counters.blocking_lock();
            let as_of = replica.state_age().and_then(|age| Instant::now().checked_sub(age));
            let state = update(&mut counters, &replica);
            let collectors = counters.collectors(as_of);
            drop(counters);

            gauges::node(&mut page, &replica, &state, &peers);
            gauges::cluster(&mut page, &state);
            let (survey, has_leader) = (&peers.survey, peers.has_leader);
            let sources =
                Sources { replica: &replica, state: &state, survey, lost_versions: &lost_versions, has_leader };
            gauges::problems(&mut page, &list(sources));

            replica.histograms().iter().for_each(|histogram| page.collect(histogram));
            collectors.iter().for_each(|collector| page.collect(collector.as_ref()));
            page.collect(&requests);
            replica.registry().gather().into_iter().for_each(|family| page.encode(family));
            page.0
        })
        .await
    }
}

fn update(counters: &mut Counters, replica: &Replica) -> Arc<leaseward_state::State> {
    let state = Arc::clone(&replica.published().borrow().state);
    counters.advance(&state);
    let status = replica.status();
    if status.leader.is_some() {
        counters.observe_leader(status.term);
    }
    state
}

/// Counts events before the history drops them, however rare scrapes are.
async fn count_events(replica: Replica, counters: Arc<Mutex<Counters>>) {
    // Everything up to the first linearizable read may be a replay of the log.
    let current = loop {
        match replica.read().await {
            Ok(published) => break published.state,
            Err(_) => sleep(COUNT_EVENTS_INTERVAL).await,
        }
    };
    counters.lock().await.start_at(&current);
    drop(current);
    let mut published = replica.published();
    published.mark_changed();
    while published.changed().await.is_ok() {
        update(&mut *counters.lock().await, &replica);
        sleep(COUNT_EVENTS_INTERVAL).await;
    }
}
