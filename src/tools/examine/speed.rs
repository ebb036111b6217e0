//! Compares the times of ranks and pairs with those of their peers.
//!
//! The times of the test prompts are used only to judge idle engines, because other clients slow down even a healthy
//! engine. A busy engine counts as slow only if the router says so. The router reads the engine's metrics and allows
//! for its load.

use std::collections::BTreeMap;

use seam_daemon::gateway::Probes;
use seam_daemon::survey::Survey;
use seam_types::model::NodeName;
use seam_types::stats::quantile;

use super::report::{EngineResult, PairResult, Speed};

/// To count as slow, a time per token must exceed the peers' median by at least this many milliseconds. Smaller
/// differences are noise from timers and from the network path to the engine.
const MIN_TOKEN_EXCESS_MS: f64 = 5.0;
/// The corresponding margin for the time to first token and for the KV transfer time, in milliseconds.
const MIN_FIRST_TOKEN_EXCESS_MS: f64 = 50.0;
/// A transfer counts as slower than computing the prompt if it takes this many milliseconds longer. A smaller
/// difference may be the connector's fixed cost.
const MIN_TRANSFER_EXCESS_MS: f64 = 100.0;
const MIN_SAMPLES: usize = 3;
/// Shorter times are rounded up to this, so that ratios stay finite.
const RESOLUTION_MS: f64 = 0.1;

fn summarize(mut samples: Vec<f64>) -> Option<Speed> {
    let round = |ms: f64| ((ms * 10.0).round() / 10.0).max(RESOLUTION_MS);
    let ms = round(quantile(&mut samples, 0.5)?);
    Some(Speed {
        ms,
        min_ms: round(*samples.first()?),
        samples: samples.len(),
        rank: None,
        ratio: None,
        is_slow: false,
    })
}

/// Compares each time with the lower median of its group. A time counts as slow only if even its fastest sample is well
/// above that median.
fn compare<'a, G: Ord>(all: impl Iterator<Item = (G, &'a mut Speed)>, slow_ratio: f64, min_excess_ms: f64) {
    let mut groups: BTreeMap<G, Vec<&mut Speed>> = BTreeMap::new();
    all.for_each(|(group, speed)| groups.entry(group).or_default().push(speed));
    for peers in groups.into_values().filter(|peers| peers.len() > 1) {
        let Some(usual_ms) = quantile(&mut Vec::from_iter(peers.iter().map(|it| it.ms)), 0.5) else { continue };
        let limit_ms = (usual_ms * slow_ratio).max(usual_ms + min_excess_ms);
        for speed in peers {
            speed.ratio = Some(speed.ms / usual_ms);
            speed.is_slow = speed.samples >= MIN_SAMPLES && speed.min_ms >= limit_ms;
        }
    }
}

pub(super) fn compare_engines(survey: &Survey, slow_ratio: f64, engines: &mut [EngineResult]) {
    let mut tokens = BTreeMap::<_, Vec<f64>>::new();
    let mut prefills = BTreeMap::new();
    for (subject, probes) in &survey.log.subjects {
        tokens.entry(&subject.target).or_default().extend(probes.timings.iter().filter_map(|it| it.token_ms));
        if subject.prefill.is_none() && probes.repeats_long_prompt() {
            prefills.insert(&subject.target, probes.timings.iter().map(|it| it.first_token_ms).collect());
        }
    }
    let groups = BTreeMap::from_iter(engines.iter().map(|engine| (engine.name.clone(), engine.group())));
    let [mut tokens, mut prefills] =
        [(tokens, MIN_TOKEN_EXCESS_MS), (prefills, MIN_FIRST_TOKEN_EXCESS_MS)].map(|(samples, min_excess_ms)| {
            let mut ranks =
                BTreeMap::from_iter(samples.into_iter().filter_map(|(id, ms)| Some((id.clone(), summarize(ms)?))));
            compare(ranks.iter_mut().map(|((name, _), speed)| (groups.get(name), speed)), slow_ratio, min_excess_ms);
            ranks
        });
    for (engine, (view, _)) in engines.iter_mut().zip(&survey.engines) {
        for (position, rank) in (0..).zip(&view.ranks) {
            let id = (view.name.clone(), position);
            let mut token = tokens.remove(&id);
            let mut prefill = prefills.remove(&id);
            token.iter_mut().chain(&mut prefill).for_each(|speed| speed.is_slow &= !engine.is_busy);
            // Fall back on the router's verdict if the samples are inconclusive. A very slow rank may finish too few
            // prompts within the time limit.
            let is_inconclusive = |speed: &Speed| engine.is_busy || speed.samples < MIN_SAMPLES;
            if token.as_ref().is_none_or(|speed| is_inconclusive(speed) && rank.slow.is_some()) {
                let reported_ms = if rank.state.is_down() { None } else { rank.token_time_ms };
                let reported = summarize(Vec::from_iter(reported_ms));
                token = reported.map(|speed| Speed { ratio: rank.slow, is_slow: rank.slow.is_some(), ..speed });
            }
            let number = (view.ranks.len() > 1).then_some(rank.rank);
            let badness = |speed: &Option<Speed>| speed.as_ref().map(|it| (it.is_slow, it.ms));
            for (slowest, speed) in [(&mut engine.token, token), (&mut engine.prefill, prefill)] {
                if badness(&speed) > badness(slowest) {
                    *slowest = speed.map(|speed| Speed { rank: number, ..speed });
                }
            }
        }
    }
}

pub(super) fn of_transfers(probes: &[&Probes]) -> Option<Speed> {
    let timings = probes.iter().filter(|it| it.repeats_long_prompt()).flat_map(|it| &it.timings);
    summarize(timings.map(|it| it.first_token_ms - it.token_ms.unwrap_or(0.0)).collect())
}

/// The approximate length, in tokens, of the prompts that were used to time a pair.
pub(super) fn timed_tokens(probes: &[&Probes]) -> Option<u64> {
    let check = probes.iter().find(|it| it.repeats_long_prompt())?.repeatable.as_ref()?;
    Some(check.kind.max_tokens().min(check.context_tokens / 2))
}

pub(super) fn compare_pairs(survey: &Survey, slow_ratio: f64, engines: &[EngineResult], pairs: &mut [PairResult]) {
    let models: BTreeMap<&NodeName, _> = engines.iter().map(|engine| (&engine.name, &engine.model)).collect();
    let timed = pairs
        .iter_mut()
        .filter_map(|it| Some(((models.get(&it.prefill).copied(), it.includes_prefill), it.transfer.as_mut()?)));
    compare(timed, slow_ratio, MIN_FIRST_TOKEN_EXCESS_MS);
    let computing_ms = BTreeMap::from_iter(engines.iter().filter_map(|it| Some((&it.name, it.prefill.as_ref()?.ms))));
    for PairResult { prefill, decode, transfer, times_computing, includes_prefill, .. } in pairs {
        let Some(speed) = transfer else { continue };
        let is_busy = survey.busy.contains(prefill) || survey.busy.contains(decode);
        if is_busy && !survey.slow_pairs.contains(&(prefill.clone(), decode.clone())) {
            speed.is_slow = false;
            continue;
        }
        let prefill_ms = if *includes_prefill { computing_ms.get(prefill) } else { Some(&0.0) };
        if let Some((prefill_ms, own_ms)) = prefill_ms.zip(computing_ms.get(decode))
            && speed.samples >= MIN_SAMPLES
            && speed.min_ms - prefill_ms >= own_ms + MIN_TRANSFER_EXCESS_MS
        {
            *times_computing = Some((speed.ms - prefill_ms) / own_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_slow_only_if_enough_samples_all_stand_out() {
        for (usual_ms, samples, is_slow, why) in [
            (10.0, vec![30.0, 31.0, 29.0], true, "three times the peer's"),
            (10.0, vec![90.0, 11.0, 90.0], false, "stalls"),
            (10.0, vec![30.0, 30.0], false, "too few samples"),
            (1.0, vec![4.0, 4.0, 4.0], false, "timer noise"),
        ] {
            let mut speeds = [vec![usual_ms; 3], samples].map(|samples| summarize(samples).unwrap());
            compare(speeds.iter_mut().map(|speed| ((), speed)), 2.0, MIN_TOKEN_EXCESS_MS);
            assert_eq!(speeds.map(|speed| speed.is_slow), [false, is_slow], "{why}");
        }
    }
}
