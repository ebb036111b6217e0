//! Examines a fleet without a gateway: which engines are down, wrong, slow or set up unlike their peers.
//!
//! An engine's peers are those with the same model and role. `daemon/survey.rs` measures, and this module judges.

mod advice;
mod report;
mod settings;
mod speed;

use std::collections::BTreeMap;
use std::time::Duration;

use seam_config::Config;
use seam_daemon::StartError;
use seam_daemon::gateway::Probes;
use seam_daemon::survey::{self, Survey};
use seam_engines::copy_prompt::PromptKind;
use seam_engines::{EngineStatus, State};
use seam_router::{EngineView, Finding, Grade, Part};
use seam_types::model::NodeName;

use futures_util::future::LocalBoxFuture;
pub use report::{Answers, EngineResult, Examination, Output, PairResult, Speed};
pub use seam_daemon::survey::UNKNOWN_TOKEN_BYTES;

/// An engine's wrong answers set it apart from its peers only if it gave at least this many wrong answers, and its
/// peers gave at least this many right ones. A difference based on fewer answers may be chance.
const MIN_ANSWERS: usize = 5;

/// Examines the engines of `config`, taking at most `limit`. `progress` is called with the name of the current step and
/// the number of prompts sent so far. The future is boxed, so that the gateway's code, which it uses, is not compiled a
/// second time into the caller.
///
/// # Errors
/// A file that the configuration names cannot be used.
pub fn examine(
    config: Config,
    limit: Duration,
    progress: &dyn Fn(&'static str, usize),
) -> LocalBoxFuture<'_, Result<Examination, StartError>> {
    Box::pin(async move {
        let slow_ratio = config.policy.thresholds.token_time_degraded;
        let survey = survey::run(config, limit, progress).await?;
        let mut engines = Vec::from_iter(survey.engines.iter().map(|(view, status)| engine(&survey, view, status)));
        let mut pairs = pairs(&survey);
        doubt_frequent_failures(&mut engines);
        settings::compare(&mut engines);
        speed::compare_engines(&survey, slow_ratio, &mut engines);
        speed::compare_pairs(&survey, slow_ratio, &engines, &mut pairs);
        Ok(advice::conclude(&survey, engines, pairs))
    })
}

fn findings(survey: &Survey) -> impl Iterator<Item = &Finding> {
    survey.checks.findings.iter().filter(|finding| finding.ended_ms.is_none())
}

fn engine(survey: &Survey, view: &EngineView, status: &EngineStatus) -> EngineResult {
    let model = status.models.iter().find(|model| model.parent.is_none());
    let own = survey.log.subjects.iter().filter(|(subject, _)| subject.endpoints().any(|(name, _)| *name == view.name));
    let (split, aggregated): (Vec<_>, Vec<_>) = own.partition(|(subject, _)| subject.prefill.is_some());
    let is_wrong = findings(survey).any(|finding| match finding.part {
        Part::Engine => finding.engine == view.name,
        Part::Model => model.is_some_and(|model| model.id == finding.model),
        Part::Sending | Part::Receiving | Part::Pair => false,
    });
    // Judge an engine by its worst rank. If the engine serves only split requests, judge it by the best of the
    // prefill-decode pairs that it is part of, because a pair's failure may be the other engine's fault.
    let worst_rank = aggregated.iter().map(|(_, probes)| output_of(&[probes])).max();
    let best_pair = split.iter().map(|(_, probes)| output_of(&[probes])).min();
    let fails_cache_hits = model.is_some_and(|it| survey.failing_kinds.contains(&(it.id.clone(), PromptKind::Cached)));
    let output = match worst_rank.or(best_pair) {
        _ if is_wrong => Output::Wrong,
        Some(Output::Right) if fails_cache_hits => Output::Doubtful,
        output => output.unwrap_or(Output::Unchecked),
    };
    let sample = aggregated.iter().chain(&split).find_map(|(_, probes)| probes.sample.clone());
    let count = |grade| aggregated.iter().filter_map(|(_, probes)| probes.grades.get(&Some(grade))).sum();
    EngineResult {
        name: view.name.clone(),
        url: view.url.clone(),
        role: view.role,
        model: model.map(|model| model.id.clone()),
        state: view.state_text(),
        is_busy: survey.busy.contains(&view.name),
        output,
        answers: Answers { right: count(Grade::Right), wrong: count(Grade::Wrong) },
        sample: if matches!(output, Output::Wrong | Output::Doubtful) { sample } else { None },
        token: None,
        prefill: None,
        settings: if view.state == State::Up { settings::of(status, model) } else { BTreeMap::new() },
        differences: Vec::new(),
        is_at_fault: false,
    }
}

/// Marks an engine as doubtful if it fails far more prompts than its peers. The output check alone finds only engines
/// that fail every prompt.
fn doubt_frequent_failures(engines: &mut [EngineResult]) {
    let is_right = |engine: &EngineResult| engine.output == Output::Right;
    let mut totals = BTreeMap::<_, Answers>::new();
    for engine in engines.iter().filter(|it| is_right(it)) {
        let total = totals.entry(engine.model.clone()).or_default();
        total.right += engine.answers.right;
        total.wrong += engine.answers.wrong;
    }
    for engine in engines.iter_mut().filter(|it| is_right(it)) {
        if totals.get(&engine.model).is_some_and(|total| stands_out(engine.answers, *total)) {
            engine.output = Output::Doubtful;
        }
    }
}

/// Whether most of an engine's answers are wrong, while at most a tenth of its peers' answers are. `total` includes the
/// engine's own answers.
fn stands_out(own: Answers, total: Answers) -> bool {
    let peers = Answers { right: total.right - own.right, wrong: total.wrong - own.wrong };
    own.wrong > own.right && own.wrong.min(peers.right) >= MIN_ANSWERS && 9 * peers.wrong <= peers.right
}

fn pairs(survey: &Survey) -> Vec<PairResult> {
    let mut probes: BTreeMap<(&NodeName, &NodeName), Vec<&Probes>> = BTreeMap::new();
    probes.extend(survey.checks.results.iter().filter_map(|it| Some(((&it.engine, it.decode.as_ref()?), Vec::new()))));
    for (subject, of_ranks) in &survey.log.subjects {
        if let Some((prefill, _)) = &subject.prefill {
            probes.entry((prefill, &subject.target.0)).or_default().push(of_ranks);
        }
    }
    let pair = |((prefill, decode), probes): ((&NodeName, &NodeName), Vec<&Probes>)| {
        let is_wrong = findings(survey).any(|it| it.part != Part::Model && it.covers(Some(prefill), Some(decode)));
        let sender = survey.engines.iter().find(|(view, _)| view.name == *prefill);
        let transfer = speed::of_transfers(&probes);
        let bytes = survey
            .token_bytes
            .get(decode)
            .zip(speed::timed_tokens(&probes))
            .map(|(each, tokens)| *each as f64 * tokens as f64);
        PairResult {
            prefill: prefill.clone(),
            decode: decode.clone(),
            output: if is_wrong { Output::Wrong } else { output_of(&probes) },
            gigabytes_per_s: bytes.zip(transfer.as_ref()).map(|(bytes, speed)| bytes / speed.ms / 1e6),
            transfer,
            times_computing: None,
            includes_prefill: sender.is_some_and(|(_, status)| status.pairing.connector.is_concurrent()),
        }
    };
    probes.into_iter().map(pair).collect()
}

/// Combines the grades of test prompts into one result, for prompts that led to no finding. One right answer outweighs
/// any wrong answers and rejections, because even healthy models fail some prompts, and busy engines reject some.
fn output_of(probes: &[&Probes]) -> Output {
    let by_priority = [
        (Some(Grade::Timeout), Output::Timeout),
        (Some(Grade::Failed), Output::Error),
        (Some(Grade::Right), Output::Right),
        (Some(Grade::Wrong), Output::Doubtful),
        (Some(Grade::Rejected), Output::Rejected),
        (None, Output::Error),
    ];
    let seen = by_priority.into_iter().find(|(grade, _)| probes.iter().any(|it| it.grades.contains_key(grade)));
    seen.map_or(Output::Unchecked, |(_, output)| output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_wrong_answers_stand_out_only_beside_peers_that_are_right() {
        let beside = |right: usize, wrong: usize| {
            stands_out(Answers { right: 3, wrong: 7 }, Answers { right: right + 3, wrong: wrong + 7 })
        };
        assert_eq!([beside(26, 1), beside(12, 15), beside(0, 0)], [true, false, false]);
    }

    #[test]
    fn overload_is_an_error_only_if_nothing_was_answered() {
        let output = |grades: &[Option<Grade>]| {
            output_of(&[&Probes { grades: grades.iter().map(|grade| (*grade, 1)).collect(), ..Probes::default() }])
        };
        assert_eq!([output(&[None, Some(Grade::Right)]), output(&[None])], [Output::Right, Output::Error]);
    }
}
