//! The port's metrics, which appear on the node's `/metrics` page. Label values are fixed words.

use prometheus::core::Collector;
use prometheus::{HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGaugeVec, Opts, Registry};

pub(crate) struct Metrics {
    pub(crate) requests: IntCounterVec,
    pub(crate) durations: HistogramVec,
    pub(crate) in_use: IntGaugeVec,
    pub(crate) stalled: IntCounter,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        const VALID: &str = "the names are valid";
        let options = |name: &str, help: &str| Opts::new(name, help).namespace("leaseward").subsystem("etcd");
        let requests = options("requests_total", "Calls of the etcd API by method and gRPC code.");
        let durations = HistogramOpts::from(options("request_seconds", "Duration of unary calls of the etcd API."));
        let durations = durations.buckets(vec![0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0]);
        let in_use = options("in_use", "Use of the etcd port's limited resources.");
        let stalled = options("stalled_clients_total", "Connections that were closed for holding up memory.");
        Self {
            requests: IntCounterVec::new(requests, &["method", "code"]).expect(VALID),
            durations: HistogramVec::new(durations, &["method"]).expect(VALID),
            in_use: IntGaugeVec::new(in_use, &["resource"]).expect(VALID),
            stalled: IntCounter::with_opts(stalled).expect(VALID),
        }
    }

    /// Replaces the metrics of an earlier listener of the same node.
    pub(crate) fn register(&self, registry: &Registry) {
        fn replace(registry: &Registry, metric: &(impl Collector + Clone + 'static)) {
            registry.unregister(Box::new(metric.clone())).ok();
            registry.register(Box::new(metric.clone())).ok();
        }
        replace(registry, &self.requests);
        replace(registry, &self.durations);
        replace(registry, &self.in_use);
        replace(registry, &self.stalled);
    }
}
