//! Examines a fleet without a gateway: which engines are down, wrong, slow or set up unlike their peers.
//!
//! An engine's peers are those with the same model and role. `agent/survey.rs` measures, and this module judges.

mod advice;
mod report;
mod settings;
mod speed;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use crate::agent::StartError;
use crate::agent::gateway::Probes;
use crate::agent::survey::{self, Survey};
use crate::base::model::NodeName;
use crate::cores::routing::{EngineView, Finding, Grade, Part};
use crate::engines::{EngineStatus, State};
use crate::io::config::AgentConfig;
pub use report::{EngineResult, Examination, Output, PairResult, Speed};

/// Examines the engines of `config` within `limit`. `progress` gets the current step and the prompts sent so far. The
/// future is boxed, so that the gateway's code is not compiled into the caller again.
///
/// # Errors
/// A file that the configuration names cannot be used.
pub fn examine(
    config: AgentConfig,
    limit: Duration,
    progress: &dyn Fn(&'static str, usize),
) -> LocalBoxFuture<'_, Result<Examination, StartError>> {
    Box::pin(async move {
        let slow_ratio = config.policy.thresholds.token_time_degraded;
        let survey = survey::run(config, limit, progress).await?;
        let mut engines = Vec::from_iter(survey.engines.iter().map(|(view, status)| engine(&survey, view, status)));
        let mut pairs = pairs(&survey);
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
    // An engine is as bad as its worst rank. If it serves only in pairs, a failure may be its partner's.
    let worst_rank = aggregated.iter().map(|(_, probes)| output_of(&[probes])).max();
    let best_pair = split.iter().map(|(_, probes)| output_of(&[probes])).min();
    let output = if is_wrong { Output::Wrong } else { worst_rank.or(best_pair).unwrap_or(Output::Unchecked) };
    let sample = aggregated.iter().chain(&split).find_map(|(_, probes)| probes.sample.clone());
    EngineResult {
        name: view.name.clone(),
        url: view.url.clone(),
        role: view.role,
        model: model.map(|model| model.id.clone()),
        state: view.state_text(),
        is_busy: survey.busy.contains(&view.name),
        output,
        sample: sample.filter(|_| matches!(output, Output::Wrong | Output::Doubtful)),
        token: None,
        prefill: None,
        settings: if view.state == State::Up { settings::of(status, model) } else { BTreeMap::new() },
        differences: Vec::new(),
        is_at_fault: false,
    }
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
        PairResult {
            prefill: prefill.clone(),
            decode: decode.clone(),
            output: if is_wrong { Output::Wrong } else { output_of(&probes) },
            transfer: speed::of_transfers(&probes),
            includes_prefill: sender.is_some_and(|(_, status)| status.pairing.connector.is_concurrent()),
        }
    };
    probes.into_iter().map(pair).collect()
}

/// Sums up prompts that led to no finding. Healthy models fail some, so one pass outweighs wrong answers.
fn output_of(probes: &[&Probes]) -> Output {
    let by_priority = [
        (Grade::Timeout, Output::Timeout),
        (Grade::Failed, Output::Error),
        (Grade::Right, Output::Right),
        (Grade::Wrong, Output::Doubtful),
        (Grade::Rejected, Output::Rejected),
    ];
    let seen = by_priority.into_iter().find(|(grade, _)| probes.iter().any(|it| it.grades.contains(grade)));
    seen.map_or(Output::Unchecked, |(_, output)| output)
}
