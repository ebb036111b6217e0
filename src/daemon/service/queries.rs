//! Read-only queries: status, members, paths, leases, mesh records and decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use seam_engines::State;
use seam_findings::failures::Failures;
use seam_findings::pairs::EnginePair;
use seam_findings::unknown::known_kv_bytes;
use seam_router::PairView;
use seam_types::api::{Doubt, EngineLine, LeaseLine, MemberLine, PathLine, Status};
use seam_types::model::{DecisionId, NodeName, PathState, WorkloadName};

use super::{DecisionFilter, Service, ServiceError, ServiceInner, json, millis};
use crate::engine::drain::{EngineWork, Pending};

/// A path with at least this many samples, all lost, is reported as unreachable.
const LOST_SAMPLES: u32 = 3;

/// The name under which the status counts a path.
fn counted_state(path: &PathLine) -> &'static str {
    match path.doubt {
        Some(doubt) if path.health.state == PathState::Healthy => doubt.as_str(),
        _ => path.health.state.as_str(),
    }
}

fn counted_state_of_pair(pair: &PairView) -> &'static str {
    if pair.is_suspect { Doubt::Unproven.as_str() } else { pair.health.state.as_str() }
}

impl Service {
    /// A summary of this node.
    ///
    /// # Errors
    /// The agent is overloaded or shutting down.
    pub async fn status(&self) -> Result<Status, ServiceError> {
        let inner = self.inner()?;
        let mesh = inner.cores.mesh.get().ok_or(ServiceError::ShuttingDown)?;
        let config = inner.config.borrow().clone();
        let paths = self.rail_paths().await?;
        let pairs = inner.cores.router.read(|fleet, _| fleet.pair_views());
        let of_pairs = pairs.iter().filter(|pair| pair.hosts.is_none()).map(counted_state_of_pair);
        let all = Vec::from_iter(paths.iter().map(counted_state).chain(of_pairs));
        let names = PathState::ALL.iter().map(|it| it.as_str()).chain(Doubt::ALL.iter().map(|it| it.as_str()));
        let states = names.map(|name| (name.to_owned(), count(all.iter().filter(|own| **own == name).count())));
        let leases = self.leases().await?;
        let members = mesh.members().await;
        let recovering = match inner.cores.ledger.get() {
            Some(ledger) => ledger.read(|ledger, _| ledger.is_recovering()).await,
            None => Ok(Some(false)),
        };
        Ok(Status {
            node: inner.node.clone(),
            cluster: config.node.cluster.clone(),
            generation: inner.generation,
            roles: config.node.roles.clone(),
            pool: inner.cores.own_pool(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            profile: config.policy.profile.as_str().to_owned(),
            mover: config.transfer.mover.as_str().to_owned(),
            config_hash: config.hash(),
            config_reloads: inner.reloads.load(Ordering::Relaxed),
            uptime_ms: millis(inner.started.elapsed()),
            draining: inner.cores.drain.is_draining(),
            recovering: recovering.map_err(|full| super::overloaded("ledger", full))?.unwrap_or(false),
            ready: self.ready(),
            gateway_unready: inner.parts.gateway.get().and_then(|it| it.why_unready(&inner.cores, &config)),
            mesh_addr: mesh.addr().to_string(),
            arena: config.arena.as_ref().map(|arena| (arena.path.display().to_string(), arena.size)),
            members_alive: count(members.iter().filter(|member| member.state == "alive").count()),
            paths: states.filter(|(_, paths)| *paths > 0).collect(),
            decisions: inner.parts.store.total(),
            leases_granted: count(leases.iter().filter(|lease| lease.id.node == inner.node).count()),
            leases_held: count(leases.iter().filter(|lease| lease.id.node != inner.node).count()),
            busy: inner.busy(&leases),
            notes: inner.notes().await?,
        })
    }

    /// The members of the mesh, with their headroom if known.
    ///
    /// # Errors
    /// The agent is overloaded or shutting down.
    pub async fn members(&self) -> Result<Vec<MemberLine>, ServiceError> {
        let inner = self.inner()?;
        let mesh = inner.cores.mesh.get().ok_or(ServiceError::ShuttingDown)?;
        let mut members = mesh.members().await;
        let engines = inner.engines();
        for member in &mut members {
            member.engine = engines.get(&member.node).cloned();
            member.kv_bytes_free = member.kv_bytes_free.and_then(known_kv_bytes);
            if member.engine.as_ref().is_some_and(|engine| engine.state == State::Dead.as_str()) {
                member.sessions = None;
                member.kv_bytes_free = None;
            }
        }
        Ok(members)
    }

    /// The paths from this node, and then those between the engines of its gateway.
    ///
    /// # Errors
    /// The agent is overloaded or shutting down.
    pub async fn paths(&self) -> Result<Vec<PathLine>, ServiceError> {
        let inner = self.inner()?;
        let mut paths = self.rail_paths().await?;
        let mut pairs = inner.own_pairs(None).pairs;
        pairs.retain(|it| !it.is_covered_by_agents());
        if !pairs.is_empty() {
            // Show only the probed health in a rail's row, because the fault of an engine pair appears in that pair's
            // own row.
            let probed = inner.probed_health().await;
            for line in &mut paths {
                line.health = probed.get(&line.path).copied().unwrap_or(line.health);
            }
        }
        paths.extend(pairs.iter().filter_map(EnginePair::line));
        Ok(paths)
    }

    pub(super) async fn rail_paths(&self) -> Result<Vec<PathLine>, ServiceError> {
        let policy = self.inner()?.cores.policy.get().ok_or(ServiceError::ShuttingDown)?;
        let reported = self.inner()?.reported_transfers();
        let read = policy.read(move |core, now| {
            let lines = core.view().paths(now).map(|path| PathLine {
                health: reported.get(&path.spec.id.destination).map_or(path.health, |it| path.health.shown_with(it)),
                doubt: core.doubt(&path),
                path: path.spec.id,
                pool: Some(path.target.pool.clone()),
                evidence: path.evidence,
                age_ms: path.age_ms,
            });
            lines.collect()
        });
        read.await.map_err(|full| super::overloaded("policy", full))?.ok_or(ServiceError::ShuttingDown)
    }

    /// The leases that this host has granted, then those that it holds on others.
    ///
    /// # Errors
    /// The agent is overloaded or shutting down.
    pub async fn leases(&self) -> Result<Vec<LeaseLine>, ServiceError> {
        let inner = self.inner()?;
        let mut lines = Vec::new();
        if let Some(ledger) = inner.cores.ledger.get() {
            let granted = ledger.read(|core, now| {
                let line = |held: &seam_cores::ledger::Held| LeaseLine {
                    id: held.lease.id.clone(),
                    state: held.stage.as_str().to_owned(),
                    holder: held.ask.holder.clone(),
                    request_id: held.ask.request_id.clone(),
                    kv_bytes: held.lease.kv_bytes,
                    extents: held.lease.extents.clone(),
                    expires_in_ms: held.until.map(|until| until.ms_since(now.mono)),
                };
                core.held().map(line).collect::<Vec<_>>()
            });
            lines.extend(granted.await.map_err(|full| super::overloaded("ledger", full))?.unwrap_or_default());
        }
        let policy = inner.cores.policy.get().ok_or(ServiceError::ShuttingDown)?;
        let holder = inner.node.clone();
        let held = policy.read(move |core, now| {
            let line =
                |(request_id, lease, until): (&_, &seam_types::model::Lease, seam_types::core::Mono)| LeaseLine {
                    id: lease.id.clone(),
                    state: "held".to_owned(),
                    holder: holder.clone(),
                    request_id: Clone::clone(request_id),
                    kv_bytes: lease.kv_bytes,
                    extents: lease.extents.clone(),
                    expires_in_ms: Some(until.ms_since(now.mono)),
                };
            core.leases().map(line).collect::<Vec<_>>()
        });
        lines.extend(held.await.map_err(|full| super::overloaded("policy", full))?.unwrap_or_default());
        Ok(lines)
    }

    /// Every mesh record that this node holds, as JSON values.
    ///
    /// # Errors
    /// The agent is shutting down.
    pub async fn records(&self) -> Result<Vec<serde_json::Value>, ServiceError> {
        let mesh = self.inner()?.cores.mesh.get().ok_or(ServiceError::ShuttingDown)?;
        Ok(mesh.records().await)
    }

    /// Decision records as JSON, newest first.
    ///
    /// # Errors
    /// The agent is shutting down.
    pub async fn decisions(&self, filter: DecisionFilter) -> Result<Vec<String>, ServiceError> {
        self.inner()?.parts.store.find(&filter).iter().map(|record| json(record)).collect()
    }

    /// The names of the classes that this member defines.
    pub fn classes(&self) -> Result<Vec<WorkloadName>, ServiceError> {
        let config = self.inner()?.config.borrow().clone();
        Ok(config.workloads().into_iter().map(|class| class.name).collect())
    }

    /// One decision record as JSON.
    ///
    /// # Errors
    /// The id is invalid, or the decision is not in the store.
    pub async fn decision(&self, id: String) -> Result<String, ServiceError> {
        let inner = self.inner()?;
        let id: DecisionId = id.parse().map_err(|invalid: seam_types::model::InvalidName| ServiceError::BadInput {
            field: "id",
            detail: invalid.to_string(),
        })?;
        let found = inner.parts.store.get(&id);
        let record =
            found.ok_or_else(|| ServiceError::NotFound(format!("no decision {id} is stored on this agent")))?;
        json(&record)
    }
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

impl ServiceInner {
    /// Each member's engine, if known. For a member with several engines, shows one that is up, with the total requests
    /// of all.
    fn engines(&self) -> BTreeMap<NodeName, EngineLine> {
        let mut views = self.engine_views();
        views.sort_by_key(|engine| engine.state != State::Up);
        let mut engines = BTreeMap::<NodeName, EngineLine>::new();
        for (host, engine) in views.iter().filter_map(|engine| Some((engine.agent.clone()?, engine))) {
            let add = |line: &mut EngineLine| line.requests = line.requests.saturating_add(engine.requests());
            engines.entry(host).and_modify(add).or_insert_with(|| engine.into());
        }
        engines.extend(self.parts.hosted.get().map(|hosted| (self.node.clone(), (&hosted.summary()).into())));
        engines
    }

    /// Warnings about engines that several agents report, which would be counted twice.
    fn shared_engine_notes(&self) -> Vec<String> {
        let mut at: BTreeMap<String, BTreeSet<NodeName>> = BTreeMap::new();
        // Count only current members: after a host leaves, another agent may report its engine.
        let members = self.cores.hosts(|_| true);
        for engine in self.engine_views() {
            at.entry(engine.url).or_default().extend(engine.agent.filter(|host| members.contains_key(host)));
        }
        let own = self.parts.hosted.get().map(|hosted| hosted.report());
        for engine in own.iter().flat_map(|report| report.engines()) {
            at.entry(engine.status.url.clone()).or_default().insert(self.node.clone());
        }
        let twice = at.into_iter().filter(|(_, nodes)| nodes.len() > 1);
        let note = |(url, nodes): (String, BTreeSet<NodeName>)| {
            let names: Vec<&str> = nodes.iter().map(NodeName::as_str).collect();
            format!(
                "{} report the same engine, {url}: give each engine one agent (check engine.url and engine.advertise)",
                names.join(" and ")
            )
        };
        twice.map(note).collect()
    }

    /// Warnings about the hosts' configuration.
    pub(super) fn setup_notes(&self) -> Vec<String> {
        let mut notes = self.shared_engine_notes();
        notes.extend(self.parts.direct.discovery.notes());
        notes.extend(self.parts.traffic.closed_ports.recent().into_iter().map(|(node, at)| {
            format!(
                "no probe reaches {node} at {at}, though the mesh does: the port seems blocked, so its paths are \
                 measured only over the mesh connection. Allow UDP to that host's `rails.bind`"
            )
        }));
        notes
    }

    /// Warnings about this host's engine and paths.
    async fn notes(&self) -> Result<Vec<String>, ServiceError> {
        let failures = Failures::fault([(&self.node, &self.parts.gateway_log.failures())]);
        let now_ms = self.cores.clock.now().wall_ms;
        let mut notes =
            Vec::from_iter(self.faults().into_iter().map(|fault| seam_findings::worded(fault, now_ms).to_string()));
        notes.extend(failures.map(|failures| failures.to_string()));
        if let Some(status) = self.parts.hosted.get().map(|hosted| hosted.summary())
            && !status.detail.is_empty()
        {
            notes.push(format!("the engine is {}: {}", status.state.as_str(), status.detail));
        }
        if let Some(ledger) = self.cores.ledger.get()
            && let Ok(Some(Some(silent_ms))) = ledger.read(|core, now| core.engine_silent_ms(now)).await
        {
            let how = if self.parts.hosted.get().is_some() { "its GET /metrics" } else { "PUT /v1/capacity" };
            notes.push(format!(
                "the engine has not reported for {} s: requests go to other hosts while those have \
                 capacity. Check that it is running ({how})",
                silent_ms / 1_000
            ));
        }
        notes.extend(self.setup_notes());
        let Some(policy) = self.cores.policy.get() else { return Ok(notes) };
        let unreached = policy.read(|core, now| {
            let mut hosts: BTreeMap<NodeName, (bool, String)> = BTreeMap::new();
            for path in core.view().paths(now) {
                let is_lost = path.health.sample_count >= LOST_SAMPLES && path.health.mean_drop_rate >= 1.0;
                let host = hosts.entry(path.spec.id.destination.clone());
                host.or_insert_with(|| (true, path.spec.address.clone())).0 &= is_lost;
            }
            hosts.into_iter().filter(|(_, (is_lost, _))| *is_lost).map(|(node, (_, at))| (node, at)).collect::<Vec<_>>()
        });
        for (node, at) in unreached.await.map_err(|full| super::overloaded("policy", full))?.unwrap_or_default() {
            notes.push(format!(
                "no probe reaches {node} at {at}, though it is a member: allow UDP to that host's `rails.bind`, \
                 or set its `rails.advertise` to a reachable address"
            ));
        }
        Ok(notes)
    }

    /// The work that a drain of this host still waits for, as text.
    pub(super) fn busy(&self, leases: &[LeaseLine]) -> Vec<String> {
        let mut busy = Vec::new();
        let mut note = |count: u64, what: &str| {
            if count > 0 {
                busy.push(format!("{what}: {count}"));
            }
        };
        note(leases.iter().filter(|lease| lease.id.node == self.node).count() as u64, "leases granted");
        note(
            self.parts.traffic.transfers.get().map_or(0, |transfers| transfers.running() as u64),
            "transfers in flight",
        );
        if let Some(hosted) = self.parts.hosted.get() {
            let report = hosted.report();
            let now = self.cores.clock.now().mono;
            let specs = self.config.borrow().hosted_engines();
            let pending = specs.iter().zip(report.engines()).map(|(spec, engine)| {
                let work = EngineWork::of_hosted(&engine.status, self.cores.drain.is_draining());
                self.parts.drain_timers.pending(&spec.name, work, now, spec.entry.stuck_after())
            });
            pending.fold(Pending::default(), Pending::plus).describe().for_each(|(count, what)| note(count, what));
        }
        if let Some(gateway) = self.parts.gateway.get() {
            note(gateway.requests_by_phase().map(|(_, count)| count as u64).sum(), "requests in its gateway");
        }
        busy
    }
}
