//! Generates requests at prefill hosts, and handles the policy's responses.

use std::sync::Arc;

use seam_cores::host::Told;
use seam_cores::policy::record::DecisionRecord;
use seam_cores::policy::{Input, RouteProblem};
use seam_types::api::RouteRequest;
use seam_types::model::{RequestId, WorkloadName};

use super::World;
use crate::arrivals::Then;
use crate::driver::Notice;
use crate::event::{Event, LocalEvent, Message};
use crate::fault::exponential;
use crate::network::nanos;
use crate::node::PolicyRequest;

impl World {
    /// Delivers a host's next request, and schedules the one after it.
    pub(super) fn handle_arrival(&mut self, node: usize, incarnation: u32) {
        let Some(arrivals) = self.settings.arrivals.clone() else { return };
        if self.now_ns > arrivals.until_ms.saturating_mul(1_000_000)
            || self.nodes.get(node).is_none_or(|node| node.incarnation != incarnation)
        {
            return;
        }
        if let Some((class, bytes)) = arrivals.draw(&mut self.arrival_rng) {
            self.dispatch(Event::Deliver {
                node,
                incarnation,
                message: Message::Local(LocalEvent::ClientRequest { class, bytes }),
            });
        }
        self.schedule_arrival(node);
    }

    pub(super) fn schedule_arrival(&mut self, node: usize) {
        let Some(arrivals) = &self.settings.arrivals else { return };
        let Some(incarnation) = self.nodes.get(node).filter(|node| !node.decodes).map(|node| node.incarnation) else {
            return;
        };
        let wait_ns = nanos(exponential(1000.0 / arrivals.per_s, &mut self.arrival_rng));
        self.queue.push(self.now_ns + wait_ns, Event::Arrive { node, incarnation });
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
        let source = self.nodes.get(node).filter(|node| node.is_running())?.name.clone();
        let key = self.next_id();
        let request_id = RequestId::new(&format!("r{key}")).ok()?;
        self.audit.record_request(self.now_ns, request_id.clone(), source, class.clone(), kv_bytes, then);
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
        cores.pending_policy.insert(key, PolicyRequest::Route(request_id.clone()));
        let route = Input::Route { key, request_id: request_id.clone(), request, traceparent: None, forecast: None };
        self.post(node, Told::Policy(route));
        Some(request_id)
    }

    /// Handles the policy's response to a route request.
    pub(super) fn handle_route_result(
        &mut self,
        node: usize,
        request: RequestId,
        result: Result<Arc<DecisionRecord>, RouteProblem>,
    ) {
        let then = self.audit.record_route(self.now_ns, &request, &result);
        let lease = result.ok().and_then(|record| record.lease.clone());
        self.notice(|_| lease.is_none().then_some(Notice::Refused(request)));
        if let (Some(lease), Some(Then::Transfer { after_ms })) = (lease, then) {
            self.set_timer(node, after_ms, LocalEvent::Start { lease: lease.id, bytes: lease.kv_bytes });
        }
    }
}
