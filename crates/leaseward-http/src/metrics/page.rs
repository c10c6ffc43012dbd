//! Builds metric families and passes them to the library's text encoder.

use prometheus::core::{Atomic, Collector, GenericCounterVec};
use prometheus::proto::{Gauge, LabelPair, Metric, MetricFamily, MetricType};
use prometheus::{CounterVec, Opts, TextEncoder};

pub(super) fn options(name: &str, help: &str) -> Opts {
    Opts::new(name, format!("{help}.")).namespace("leaseward")
}

pub(super) fn counter<P: Atomic>(name: &str, help: &str, labels: &[&str]) -> GenericCounterVec<P> {
    GenericCounterVec::new(options(name, help), labels).expect("the names are valid")
}

fn labelled_gauge(labels: &[&str], values: &[&str], value: f64) -> Metric {
    let pair = |(&label, &value): (&&str, &&str)| {
        let mut pair = LabelPair::default();
        pair.set_name(label.to_owned());
        pair.set_value(value.to_owned());
        pair
    };
    let (mut metric, mut gauge) = (Metric::default(), Gauge::default());
    gauge.set_value(value);
    metric.set_gauge(gauge);
    metric.set_label(labels.iter().zip(values).map(pair).collect());
    metric
}

/// The response to a scrape.
#[derive(Default)]
pub(super) struct Page(pub(super) String);

impl Page {
    pub(super) fn collect(&mut self, collector: &dyn Collector) {
        collector.collect().into_iter().for_each(|family| self.encode(family));
    }

    /// Adds a counter whose total is kept elsewhere.
    pub(super) fn total(&mut self, name: &str, help: &str, value: f64) {
        let total: CounterVec = counter(name, help, &[]);
        total.with_label_values::<&str>(&[]).inc_by(value);
        self.collect(&total);
    }

    pub(super) fn gauge(&mut self, name: &str, help: &str, value: impl Into<f64>) {
        self.gauges(name, help, [], [([], value.into())]);
    }

    pub(super) fn gauges<'a, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        labels: [&str; N],
        series: impl IntoIterator<Item = ([&'a str; N], f64)>,
    ) {
        let mut metrics = Vec::new();
        for (values, value) in series {
            metrics.push(labelled_gauge(&labels, &values, value));
        }
        self.gauge_family(name, help, metrics);
    }

    fn gauge_family(&mut self, name: &str, help: &str, metrics: Vec<Metric>) {
        let (mut family, options) = (MetricFamily::default(), options(name, help));
        family.set_name(options.fq_name());
        family.set_help(options.help);
        family.set_field_type(MetricType::GAUGE);
        family.set_metric(metrics);
        self.encode(family);
    }

    pub(super) fn encode(&mut self, family: MetricFamily) {
        if family.get_metric().is_empty() {
            // The library's registry drops a family without series, and its encoder refuses one.
            let (name, kind) = (family.name(), format!("{:?}", family.get_field_type()).to_lowercase());
            self.0 += &format!("# HELP {name} {}\n# TYPE {name} {kind}\n", family.help());
        } else {
            TextEncoder.encode_utf8(&[family], &mut self.0).expect("the family has a name and series");
        }
    }
}
