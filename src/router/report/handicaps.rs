//! Names what routing avoids although no transfer is late: links that have always been slow, and engines that pause.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use seam_types::diagnosis::{Ends, Fault, Sensor, Site, Symptom, Topic};
use seam_types::model::{NodeName, Role};

use crate::engines::{Engine, EngineId};
use crate::fleet::Fleet;
use crate::paths::{MEMORY, MIN_SLOW_TRANSFERS, Pair, PairRecord, PathCondition, SlowRun};

/// The slow transfers of a link must span this many milliseconds, so that no single burst explains them.
const MIN_SLOW_MS: u64 = 5_000;
/// An engine is named if its pauses last this many milliseconds, and take this share of the time.
const MIN_PAUSE_MS: u32 = 100;
const MIN_PAUSED_PERCENT: u8 = 5;

/// The sender and the receiver that some pairs have in common.
type SharedEnds = (Option<EngineId>, Option<EngineId>);

/// The latest transfers of the pairs that share an end.
#[derive(Default)]
struct Tally {
    runs: Vec<SlowRun>,
    /// The start of the latest quick transfer.
    quick_at: Option<Mono>,
}

impl Tally {
    fn add(&mut self, now: Mono, record: &PairRecord) {
        self.runs.extend(record.slow_run.filter(|run| now.since(run.last_at) < MEMORY));
        self.quick_at = self.quick_at.max(record.quick_at);
    }

    /// The latest run, if all the pairs are slow beyond doubt.
    fn verdict(&self) -> Option<SlowRun> {
        let runs = || self.runs.iter().filter(|run| Some(run.last_at) > self.quick_at);
        let last = *runs().max_by_key(|run| run.last_at)?;
        let since = runs().map(|run| run.since).min()?;
        let count = runs().fold(0_u32, |count, run| count.saturating_add(run.count));
        let is_certain = count >= MIN_SLOW_TRANSFERS && last.last_at.ms_since(since) >= MIN_SLOW_MS;
        if is_certain && self.quick_at < Some(since) { Some(SlowRun { count, ..last }) } else { None }
    }
}

impl Fleet {
    /// The slow links that break the limits of a class in use. A link is attributed to an engine if several of the
    /// engine's pairs are slow, and none is quick.
    pub(super) fn slow_links(&self) -> Vec<Fault> {
        if self.paths.pairs().all(|(_, record)| record.slow_run.is_none()) {
            return Vec::new();
        }
        let mut tallies = BTreeMap::<SharedEnds, Tally>::new();
        for (&(from, to), record) in self.paths.pairs().filter(|(pair, _)| self.is_clear_pair(**pair)) {
            for ends in [(Some(from), None), (None, Some(to)), (Some(from), Some(to))] {
                tallies.entry(ends).or_default().add(self.now, record);
            }
        }
        let is_slow_engine = |ends| tallies.get(&ends).is_some_and(|it| it.runs.len() > 1 && it.verdict().is_some());
        let mut all = Vec::new();
        for (&ends, tally) in &tallies {
            let is_named = match ends {
                (from @ Some(_), to @ Some(_)) => !is_slow_engine((from, None)) && !is_slow_engine((None, to)),
                _ => tally.runs.len() > 1,
            };
            if is_named && let Some(run) = tally.verdict().filter(|run| !self.paths.is_harmless_run(*run)) {
                all.extend(self.slow_link(ends, run));
            }
        }
        all
    }

    /// Whether both engines are up, and no other finding covers their path.
    fn is_clear_pair(&self, (from, to): Pair) -> bool {
        let Some((from, to)) = self.engines.by_id(from).zip(self.engines.by_id(to)) else { return false };
        from.is_up() && to.is_up() && self.paths.condition(to.path_from(from.end(None), None)) != PathCondition::Gray
    }

    fn slow_link(&self, (from, to): SharedEnds, run: SlowRun) -> Option<Fault> {
        let [from, to] = [from, to].map(|id| self.engines.by_id(id?));
        let site = Site::between(from.map(Engine::host_name), to.map(Engine::host_name))?;
        let [from, to] = [from, to].map(|engine| Some(&engine?.contact.name));
        let ends = Ends { from: from.map(NodeName::to_string), to: to.map(NodeName::to_string) };
        let SlowRun { count, tokens, own_ms, peers_ms, .. } = run;
        let figures = format!(
            "{count} were slow, and none quick: {tokens} tokens took {own_ms} ms, against {peers_ms} ms on other pairs"
        );
        let found = Fault::of_network(Sensor::Transfers, site, Symptom::SlowLink).blaming(from.into_iter().chain(to));
        Some(Fault { topic: Topic::Hint, ends, figures, ..found })
    }

    /// The decode engines that keep pausing. On an aggregated engine, pauses cannot be told from prompts.
    pub(super) fn pausing_engines(&self) -> Vec<Fault> {
        let mut all = Vec::new();
        for engine in self.engines.iter().filter(|it| it.is_up() && it.has_role(Role::Decode)) {
            let worst = engine.endpoints.iter().filter_map(|rank| rank.speed.pauses).max_by_key(|it| it.percent);
            if !engine.status.aggregated_only
                && let Some(pauses) = worst.filter(|it| it.ms >= MIN_PAUSE_MS && it.percent >= MIN_PAUSED_PERCENT)
            {
                let figures = format!(
                    "steps of up to {} ms, which compute no prompt, take up to {} % of its time",
                    pauses.ms, pauses.percent
                );
                all.push(Fault::of_engine(Topic::Hint, &engine.contact.name, Symptom::Pauses).with_figures(figures));
            }
        }
        all
    }
}
