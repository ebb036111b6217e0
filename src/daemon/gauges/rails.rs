//! Exports the rails' refusal and device error counters as metrics.

use seam_types::model::RailName;

use super::counters::Totals;
use crate::metrics::Metrics;
use crate::traffic::rails::Rails;

/// The totals already exported.
#[derive(Default)]
pub(super) struct Exported {
    refused: Totals<(RailName, &'static str)>,
    errors: Totals<(RailName, &'static str)>,
}

pub(super) fn update(metrics: &Metrics, rails: &Rails, exported: &mut Exported) {
    for (name, rail) in rails.0.iter() {
        for (reason, total) in rail.backend.refusals() {
            if let Some(count) = exported.refused.increase((name.clone(), reason), total) {
                metrics.rail_refused(name, reason, count);
            }
        }
        for (counter, total) in rail.backend.device_errors() {
            if let Some(count) = exported.errors.increase((name.clone(), counter), total) {
                metrics.rail_device_errors(name, counter, count);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use seam_io::transport::{Backend, BoxFuture, PathError, Peer, Write, Written};
    use seam_types::model::BackendKind;

    use super::*;
    use crate::traffic::rails::Rail;

    struct Refusing(Arc<AtomicU64>);

    impl Backend for Refusing {
        fn address(&self) -> String {
            String::new()
        }

        fn probe<'a>(&'a self, _: &'a Peer, _: u32, _: Duration) -> BoxFuture<'a, Result<Duration, PathError>> {
            Box::pin(async { Err(PathError::Local("no".to_owned())) })
        }

        fn write<'a>(&'a self, _: &'a Peer, _: Write) -> BoxFuture<'a, Result<Written, PathError>> {
            Box::pin(async { Err(PathError::Local("no".to_owned())) })
        }

        fn refusals(&self) -> Vec<(&'static str, u64)> {
            vec![("malformed", self.0.load(Ordering::Relaxed)), ("broken", 0)]
        }

        fn device_errors(&self) -> Vec<(&'static str, u64)> {
            vec![("link_downed", self.0.load(Ordering::Relaxed))]
        }

        fn close(&self) -> BoxFuture<'_, ()> {
            Box::pin(async {})
        }
    }

    #[tokio::test]
    async fn refusals_and_errors_are_counted_once_and_zeroes_are_omitted() {
        let metrics = Metrics::new("reference", 1);
        let refused = Arc::new(AtomicU64::new(0));
        let rail = Rail::new(BackendKind::Quic, Arc::new(Refusing(Arc::clone(&refused))), None, None);
        let rails = [(RailName::new("r0").unwrap(), rail)];
        let rails = Rails(Arc::new(rails.into_iter().collect()));
        let mut exported = Exported::default();
        for total in [0, 2, 2, 5] {
            refused.store(total, Ordering::Relaxed);
            update(&metrics, &rails, &mut exported);
        }
        let text = metrics.render();
        assert!(text.contains("seam_rail_refused_total{rail=\"r0\",reason=\"malformed\"} 5"), "{text}");
        assert!(text.contains("seam_rail_device_errors_total{rail=\"r0\",counter=\"link_downed\"} 5"), "{text}");
        assert!(!text.contains("broken\"}"));
    }
}
