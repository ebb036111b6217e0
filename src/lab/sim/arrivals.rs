//! Request arrivals: a seeded stream at every prefill host, or single requests from a scenario.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::event::{Event, Heard, Own};
use super::fault::exponential;
use super::network::nanos;
use super::node::PolicyQuestion;
use super::outside::Notice;
use super::world::World;
use crate::base::api::RouteRequest;
use crate::base::fault::gauss;
use crate::base::model::{RequestId, WorkloadName};
use crate::cores::host::Told;
use crate::cores::policy::record::DecisionRecord;
use crate::cores::policy::{Input, RouteProblem};
use std::sync::Arc;

/// A stream of requests at every prefill host: Poisson arrivals, log-normal sizes.
#[derive(Clone, Debug)]
pub struct Arrivals {
    /// Requests per second at each prefill host, above 0.
    pub per_s: f64,
    /// The classes, each with its relative weight.
    pub classes: Vec<(WorkloadName, f64)>,
    /// The median request size, in bytes.
    pub median_bytes: u64,
    /// The standard deviation of the size's natural logarithm.
    pub sigma: f64,
    /// The smallest and the largest size, in bytes.
    pub limits_bytes: (u64, u64),
    /// The time at which arrivals stop, in milliseconds.
    pub until_ms: u64,
}

/// The client's next step once a request has its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Then {
    /// Transfer the request's bytes after a delay.
    Transfer {
        /// The delay, in milliseconds.
        after_ms: u64,
    },
    /// Do nothing, and let the lease expire.
    Hold,
}

/// The random generator for all arrival streams.
pub(super) struct Streams(ChaCha8Rng);

impl Streams {
    pub(super) fn new(seed: u64) -> Self {
        Self(ChaCha8Rng::seed_from_u64(seed))
    }
}

impl Arrivals {
    fn draw(&self, rng: &mut ChaCha8Rng) -> Option<(WorkloadName, u64)> {
        let total: f64 = self.classes.iter().map(|(_, weight)| weight).sum();
        let mut at = rng.random::<f64>() * total;
        let drawn = self.classes.iter().find(|(_, weight)| {
            at -= weight;
            at < 0.0
        });
        let size = self.median_bytes as f64 * libm::exp(self.sigma * gauss(0.0, 1.0, rng));
        let (least, most) = self.limits_bytes;
        Some((drawn.or(self.classes.last())?.0.clone(), (size as u64).clamp(least, most)))
    }
}

impl World {
    /// Delivers a host's next request, and schedules the one after it.
    pub(super) fn arrives(&mut self, node: usize, life: u32) {
        let Some(arrivals) = self.settings.arrivals.clone() else { return };
        if self.now_ns > arrivals.until_ms.saturating_mul(1_000_000)
            || self.nodes.get(node).is_none_or(|node| node.life != life)
        {
            return;
        }
        if let Some((class, bytes)) = arrivals.draw(&mut self.streams.0) {
            self.happens(Event::At { node, life, heard: Heard::Own(Own::Asked { class, bytes }) });
        }
        self.next_arrival(node);
    }

    pub(super) fn next_arrival(&mut self, node: usize) {
        let Some(arrivals) = &self.settings.arrivals else { return };
        let Some(life) = self.nodes.get(node).filter(|node| !node.decodes).map(|node| node.life) else { return };
        let wait_ns = nanos(exponential(1000.0 / arrivals.per_s, &mut self.streams.0));
        self.queue.push(self.now_ns + wait_ns, Event::Arrive { node, life });
    }

    /// Sends a route request to a prefill host. `None` if its process is not running.
    pub fn route(
        &mut self,
        node: usize,
        class: &WorkloadName,
        kv_bytes: u64,
        transfer_budget_ms: Option<u64>,
        then: Then,
    ) -> Option<RequestId> {
        let source = self.nodes.get(node).filter(|node| node.runs())?.name.clone();
        let key = self.next_id();
        let request_id = RequestId::new(&format!("r{key}")).ok()?;
        self.audit.requested(self.now_ns, request_id.clone(), source, class.clone(), kv_bytes, then);
        let request = RouteRequest {
            workload: class.clone(),
            kv_bytes,
            request_id: None,
            model: None,
            source: None,
            exclude: Vec::new(),
            transfer_budget_ms,
            dry_run: false,
        };
        let cores = self.cores_mut(node)?;
        cores.asked_policy.insert(key, PolicyQuestion::Route(request_id.clone()));
        let route = Input::Route { key, request_id: request_id.clone(), request, traceparent: None };
        self.tell(node, Told::Policy(route));
        Some(request_id)
    }

    /// Handles the policy's response to a route request.
    pub(super) fn routed(
        &mut self,
        node: usize,
        request: RequestId,
        result: Result<Arc<DecisionRecord>, RouteProblem>,
    ) {
        let then = self.audit.routed(self.now_ns, &request, &result);
        let lease = result.ok().and_then(|record| record.lease.clone());
        self.notice(|_| lease.is_none().then_some(Notice::Refused(request)));
        if let (Some(lease), Some(Then::Transfer { after_ms })) = (lease, then) {
            self.later(node, after_ms, Own::Start { lease: lease.id, bytes: lease.kv_bytes });
        }
    }
}
