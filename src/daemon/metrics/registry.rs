//! A Prometheus recorder that knows every metric's help text and buckets.

use metrics::{Counter, Histogram, Key, Label, Metadata, Recorder};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle, PrometheusRecorder};

use super::{DEFINITIONS, Kind};

const METADATA: Metadata<'static> = Metadata::new("seam", metrics::Level::INFO, None);

/// A recorder with every metric described.
pub(super) struct Registry {
    recorder: PrometheusRecorder,
    pub(super) handle: PrometheusHandle,
}

impl Registry {
    pub(super) fn new() -> Self {
        let mut builder = PrometheusBuilder::new();
        for definition in DEFINITIONS.iter().filter(|definition| definition.kind == Kind::Histogram) {
            // This call fails only for an empty list of buckets, and no histogram in `DEFINITIONS` has one.
            builder = builder
                .set_buckets_for_metric(Matcher::Full(definition.name.to_owned()), definition.buckets)
                .unwrap_or_else(|_| PrometheusBuilder::new());
        }
        let recorder = builder.build_recorder();
        for definition in DEFINITIONS {
            let name = definition.name.into();
            let help = definition.help.into();
            match definition.kind {
                Kind::Counter => recorder.describe_counter(name, definition.unit, help),
                Kind::Gauge => recorder.describe_gauge(name, definition.unit, help),
                Kind::Histogram => recorder.describe_histogram(name, definition.unit, help),
            }
        }
        Self { handle: recorder.handle(), recorder }
    }

    pub(super) fn counter(&self, name: &'static str, labels: Vec<Label>) -> Counter {
        self.recorder.register_counter(&Key::from_parts(name, labels), &METADATA)
    }

    pub(super) fn gauge(&self, name: &'static str, labels: Vec<Label>) -> metrics::Gauge {
        self.recorder.register_gauge(&Key::from_parts(name, labels), &METADATA)
    }

    pub(super) fn histogram(&self, name: &'static str, labels: Vec<Label>) -> Histogram {
        self.recorder.register_histogram(&Key::from_parts(name, labels), &METADATA)
    }
}
