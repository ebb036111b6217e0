//! A modelled engine: its ranks, its present faults, and what its server answers.

use seam_engines::{EngineMetrics, Health, Histogram};

use crate::dice::Dice;
use crate::incident::{Fault, FaultKind, Pool, Server};
use crate::scheduler::Scheduler;
use crate::world::{Reply, Time};

pub(crate) struct Engine {
    pub(crate) pool: usize,
    pub(crate) server: Server,
    pub(crate) is_prefill: bool,
    has_connector: bool,
    slowness: f64,
    pub(crate) ranks: Vec<Scheduler>,
    pub(crate) faults: Vec<Fault>,
    /// The number of the running process; `None` while there is none.
    pub(crate) process: Option<u64>,
    pub(crate) frozen_metrics: Vec<EngineMetrics>,
    /// The end of its last fault.
    pub(crate) healed_at: Option<Time>,
}

impl Engine {
    pub(crate) fn new(pool_number: usize, pool: &Pool, number: usize) -> Self {
        let mut engine = Self {
            pool: pool_number,
            server: pool.server,
            is_prefill: number >= pool.engines,
            has_connector: pool.prefills > 0,
            slowness: pool.slowness * if pool.unlike && number % 2 == 1 { 1.5 } else { 1.0 },
            ranks: Vec::new(),
            faults: Vec::new(),
            process: None,
            frozen_metrics: Vec::new(),
            healed_at: None,
        };
        engine.start(0, pool);
        engine
    }

    pub(crate) fn start(&mut self, now: Time, pool: &Pool) {
        self.process = Some(now + 1);
        self.ranks = (0..pool.ranks).map(|_| Scheduler::new(pool.slots, pool.kv_tokens)).collect();
    }

    pub(crate) fn has(&self, kind: FaultKind) -> bool {
        self.faults.iter().any(|fault| fault.kind == kind)
    }

    pub(crate) fn faults_of(&self, rank: usize) -> impl Iterator<Item = FaultKind> {
        self.faults.iter().filter(move |fault| fault.rank.is_none_or(|only| only == rank)).map(|fault| fault.kind)
    }

    pub(crate) fn is_frozen(&self, rank: usize) -> bool {
        use FaultKind::*;
        self.faults_of(rank).any(|kind| matches!(kind, Hang | Stall | Sleep | Pause | PowerLoss))
    }

    pub(crate) fn nic_slowness(&self, rank: usize) -> f64 {
        let factor = |kind| if let FaultKind::SlowNic(factor) = kind { factor } else { 1 };
        self.faults_of(rank).map(factor).max().unwrap_or(1).into()
    }

    pub(crate) fn stalls_transfer(&self, rank: usize, dice: &mut Dice) -> bool {
        self.faults_of(rank).any(|kind| matches!(kind, FaultKind::StallingNic(percent) if dice.chance(percent)))
    }

    pub(crate) fn slowness(&self, rank: usize) -> f64 {
        let factor = |kind| if let FaultKind::Slow(factor) = kind { factor } else { 1 };
        self.slowness * f64::from(self.faults_of(rank).map(factor).max().unwrap_or(1))
    }

    /// The share of a rank's output that is wrong, in percent.
    pub(crate) fn wrong_percent(&self, rank: usize) -> u32 {
        let percent = |kind| match kind {
            FaultKind::Garbage => 100,
            FaultKind::Wrong(percent) => percent,
            _ => 0,
        };
        self.faults_of(rank).map(percent).max().unwrap_or(0)
    }

    /// The error with which the server answers a good request at once, if it does.
    pub(crate) fn rejection(&self, rank: usize, is_check: bool, dice: &mut Dice) -> Option<Reply> {
        let error = |status, text| Some(Reply::Error { status, text });
        self.faults_of(rank).find_map(|kind| match kind {
            FaultKind::Drain if self.server == Server::Vllm => error(500, "shutting down"),
            FaultKind::Drain => error(503, "shutting down"),
            // A missing flag, as for tools, does not affect a plain completion.
            FaultKind::Status(400) if is_check => None,
            FaultKind::Status(status) => error(status, "broken replica"),
            FaultKind::Flaky(percent) if dice.chance(percent) => error(500, "out of memory"),
            _ => None,
        })
    }

    pub(crate) fn health(&self) -> Health {
        let is_resting = self.has(FaultKind::Sleep) || self.has(FaultKind::Pause);
        match self.server {
            _ if self.has(FaultKind::PowerLoss) => Health::Late("timeout".to_owned()),
            _ if self.process.is_none() => Health::Broken("connection refused".to_owned()),
            _ if self.has(FaultKind::Hang) || self.has(FaultKind::LatePolls) => Health::Late("timeout".to_owned()),
            Server::Sglang if is_resting || self.has(FaultKind::Drain) => Health::Broken("503".to_owned()),
            Server::Vllm | Server::Sglang | Server::Plain => Health::Well,
        }
    }

    /// The metrics of each rank, from a server that responds.
    pub(crate) fn metrics(&self) -> Vec<(u32, EngineMetrics)> {
        if self.server == Server::Plain || self.process.is_none() || self.has(FaultKind::LateMetrics) {
            return Vec::new();
        }
        let of_rank = |(number, rank): (usize, &Scheduler)| {
            let mut metrics =
                if self.has(FaultKind::FrozenMetrics) { self.frozen_metrics[number] } else { rank.metrics() };
            if self.has(FaultKind::PhantomLoad) {
                metrics.running += 20;
            }
            if self.server == Server::Sglang {
                // Only a decode engine says which of its requests wait for admission.
                metrics.queued = metrics.queued.filter(|_| self.has_connector && !self.is_prefill);
                if !self.has(FaultKind::FrozenMetrics) {
                    metrics.computed_tokens = rank.prefilled_tokens as f64;
                }
                metrics.fetch_seconds = Histogram::default();
                metrics.transfer_failures = None;
            } else {
                if self.has_connector {
                    metrics.transfer_failures.get_or_insert_default();
                }
                metrics.asleep = self.has(FaultKind::Sleep) || self.has(FaultKind::Pause);
            }
            (number as u32, metrics)
        };
        self.ranks.iter().enumerate().map(of_rank).collect()
    }
}
