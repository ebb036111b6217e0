//! The router's choice of a KV path, and its decision record in the schema that agents use.

use std::borrow::Cow;
use std::sync::Arc;

use seam_cores::health::Thresholds;
use seam_cores::policy::alternates::Alternates;
use seam_cores::policy::decide::{Candidate, Target, Terms};
use seam_cores::policy::engine_transfer::{Judged, record_of};
use seam_cores::policy::forecast::PathEstimate;
use seam_cores::policy::limits::Limits;
use seam_cores::policy::record::DecisionRecord;
use seam_engines::connector::Connector;
use seam_types::model::{
    BackendKind, Blame, Capacity, DecisionId, Evidence, Mover, PathHealth, PathId, PoolName, Profile, RailName,
    RequestId, Workload,
};
use serde::{Deserialize, Serialize};

use crate::engines::EndpointName;

/// The id of the path between two endpoints. Its backend is `nixl` whatever their connector, so that an order or a
/// metric names the path in one way.
#[must_use]
pub fn engine_path(from: &EndpointName, to: &EndpointName) -> PathId {
    let rail = RailName::between_ranks(from.rank, to.rank);
    PathId { source: from.engine.clone(), destination: to.engine.clone(), rail, backend: BackendKind::Nixl }
}

/// A path that a request could have taken.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathOption {
    pub from: EndpointName,
    pub to: EndpointName,
    #[serde(default)]
    pub connector: Connector,
    pub estimate: PathEstimate,
    /// The number of the pair's recent timely transfers.
    pub samples: u32,
    pub blame: Option<Blame>,
    /// The capacity of the whole decode engine.
    pub capacity: Capacity,
    /// The total and the available number of alternative engines. They are counted at the blamed end, or by default at
    /// the decode end.
    pub alternates: (u32, u32),
}

/// The paths that one attempt has chosen among.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathChoice {
    /// The attempt's name.
    pub attempt: String,
    pub number: u32,
    pub wall_ms: u64,
    pub policy: Cow<'static, str>,
    pub limits: Limits,
    pub options: Vec<PathOption>,
    /// True if the request took the first of `options`, and false if it was not split.
    pub(crate) has_chosen: bool,
}

impl PathChoice {
    /// The record of the choice. `workload` is the request's class.
    #[must_use]
    pub fn record(&self, id: DecisionId, workload: &Workload, thresholds: &Thresholds) -> DecisionRecord {
        let terms = Terms::new(Profile::Mesh, thresholds, workload);
        let pool = PoolName::unnamed();
        let judge = |it: &PathOption| {
            let path = Some(engine_path(&it.from, &it.to));
            let target = Arc::new(Target { pool: pool.clone(), node: Some(it.to.engine.clone()), path });
            let health = PathHealth { sample_count: it.samples, ..PathHealth::UNKNOWN };
            let evidence = if it.samples > 0 || it.estimate.health.is_some() { Evidence::Own } else { Evidence::None };
            let candidate = Candidate { blame: it.blame, evidence, ..Candidate::new(target, health, it.capacity) };
            let (total, available) = it.alternates;
            Judged::new(&terms, self.limits, candidate, (it.estimate, Alternates { total, available }))
        };
        let undecided = DecisionRecord {
            ts: Some(self.wall_ms),
            node: Some(id.node.clone()),
            request_id: RequestId::new(&self.attempt).ok(),
            attempt: self.number,
            policy: self.policy.clone(),
            mover: Some(Mover::Engine),
            ..DecisionRecord::undecided(id, Arc::new(workload.clone()), Profile::Mesh)
        };
        let all = Vec::from_iter(self.options.iter().map(judge));
        let mut record = record_of(undecided, self.limits, &all, self.has_chosen.then_some(0));
        for (candidate, option) in record.candidates.iter_mut().zip(&self.options) {
            candidate.connector = Some(option.connector);
        }
        if let Some(chosen) = &mut record.chosen {
            chosen.connector = self.options.first().map(|option| option.connector);
        }
        record
    }
}
