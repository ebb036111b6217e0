//! Decides what is at fault, and says what to do about it.

use std::collections::{BTreeMap, BTreeSet};

use seam_daemon::engine::chat_ids;
use seam_daemon::survey::Survey;
use seam_engines::adapter::WantedFlag;
use seam_engines::copy_prompt::PromptKind;
use seam_engines::{EngineKind, EngineStatus, State};
use seam_router::{EngineRole, EngineView, Finding, Part, Sample};
use seam_types::diagnosis::names;
use seam_types::model::NodeName;

use super::report::{EngineResult, Examination, Output, PairResult, Speed};

pub(super) fn conclude(survey: &Survey, mut engines: Vec<EngineResult>, pairs: Vec<PairResult>) -> Examination {
    let findings = Vec::from_iter(survey.checks.findings.iter().filter(|finding| finding.ended_ms.is_none()));
    let mut problems = Vec::from_iter(findings.iter().map(|finding| wrong_output(finding)));
    let mut flags: BTreeMap<String, Vec<NodeName>> = BTreeMap::new();
    let passing =
        BTreeSet::from_iter(engines.iter().filter(|it| it.output == Output::Right).map(|it| it.model.clone()));
    let garbling = BTreeSet::from_iter(failing_models(survey, PromptKind::Cached));
    for &model in &garbling {
        let sample = engines.iter().filter(|it| it.model.as_ref() == Some(model)).find_map(|it| it.sample.as_ref());
        problems.push(format!(
            "No engine of {model} has passed a cached prompt, although new prompts pass{}. Turn off the prefix cache, \
             or try another build.",
            evidence(sample)
        ));
    }
    for (engine, (view, status)) in engines.iter_mut().zip(&survey.engines) {
        let is_explained =
            engine.output == Output::Doubtful && engine.model.as_ref().is_some_and(|it| garbling.contains(it));
        let problem = unusable(view, status)
            .or_else(|| if is_explained { None } else { failed_prompts(engine, passing.contains(&engine.model)) })
            .or_else(|| slowness(engine));
        let is_blamed = findings.iter().any(|it| it.part != Part::Pair && it.engine == engine.name);
        engine.is_at_fault = problem.is_some() || is_blamed || is_explained || engine.output == Output::Wrong;
        problems.extend(problem.map(|problem| format!("{} {problem}", engine.name)));
        wanted_flags(engine, status)
            .into_iter()
            .for_each(|flag| flags.entry(flag).or_default().push(engine.name.clone()));
    }
    problems.extend(pair_problems(&engines, &pairs));
    if !survey.failed_fetches.is_empty() {
        problems.push(format!(
            "KV transfers have failed at {}. An engine that then computes the prompt itself still answers rightly. \
             Read its log, and check the network and the side channel.",
            names(survey.failed_fetches.iter().map(|(name, count)| format!("{name} ({count})")))
        ));
    }
    problems.extend(survey.mismatches.iter().map(|mismatch| format!("{mismatch}. Start them alike.")));
    if survey.checks.is_pending {
        problems.push("The output check did not finish. Allow more time, as with --within 5m.".to_owned());
    } else if engines.is_empty() {
        problems.push("No engine was found. Check the selector, the namespace and the port.".to_owned());
    } else if problems.is_empty() && passing.is_empty() {
        problems.push(
            "No engine's output could be checked. List engines that generate text, and both sides of pairs.".to_owned(),
        );
    }
    Examination { notes: notes(survey, &engines, &pairs), engines, pairs, problems, flags, prompts: survey.log.prompts }
}

fn failing_models(survey: &Survey, kind: PromptKind) -> impl Iterator<Item = &String> {
    survey.failing_kinds.iter().filter(move |(_, failing)| *failing == kind).map(|(model, _)| model)
}

fn evidence(sample: Option<&Sample>) -> String {
    sample.map(|it| format!(": expected {:?}, received {:?}", it.expected, it.received)).unwrap_or_default()
}

fn wrong_output(finding: &Finding) -> String {
    let remedy = match finding.part {
        Part::Engine => "Take it out of your router, and restart it.",
        Part::Model => "Check the weights and the build that they share.",
        Part::Sending | Part::Receiving | Part::Pair => "Check the network, and flush the decode engines' caches.",
    };
    format!("{}{}. {remedy}", finding.headline(), evidence(finding.sample.as_ref()))
}

/// Explains why a gateway could not use this engine as it is configured; `None` if a gateway could use it.
fn unusable(view: &EngineView, status: &EngineStatus) -> Option<String> {
    let state = view.state_text();
    let detail = &view.detail;
    let ranks_down = names(view.ranks.iter().filter(|rank| rank.state.is_down()).map(|rank| rank.rank));
    Some(match view.state {
        State::Unknown => "did not respond in time. Check its URL and its log.".to_owned(),
        State::Dead if detail.contains("certificate") => {
            format!("is not trusted: {detail}. If its CA is private, give that with --set engine.ca=FILE.")
        }
        State::Dead if !status.accepts_connections && view.down_reason.is_none() => {
            format!("is {state}: {detail}. Check its URL, and that it runs and listens there.")
        }
        State::Dead | State::Stuck => format!("is {state}: {detail}. Read its log."),
        State::Asleep => "is asleep, so it was not examined. Wake it, or leave it out.".to_owned(),
        State::Up if status.hides_models => "needs an API key. Give it with --set engine.token_file=FILE.".to_owned(),
        State::Up if status.models.is_empty() => format!("lists no model: {detail}."),
        State::Up if !ranks_down.is_empty() => {
            format!("has ranks that are stuck or asleep: {ranks_down}. Read its log.")
        }
        State::Up if status.aggregated_only && view.role != EngineRole::Both => {
            "cannot transfer KV caches. Start it with a KV connector, or list it with --worker-urls.".to_owned()
        }
        State::Up => return None,
    })
}

fn failed_prompts(engine: &EngineResult, does_peer_pass: bool) -> Option<String> {
    let evidence = evidence(engine.sample.as_ref());
    Some(match (engine.output, does_peer_pass) {
        (Output::Timeout, _) => slowness(engine)
            .unwrap_or_else(|| "did not answer a prompt in time. Read its log, and restart it if it hangs.".to_owned()),
        (Output::Error, _) => "failed a prompt with an error. Read its log.".to_owned(),
        (Output::Rejected, true) => "rejects prompts that its peers answer. Compare their flags and keys.".to_owned(),
        (Output::Doubtful, _) if engine.answers.right > 0 => format!(
            "has answered {} of {} prompts wrongly, unlike its peers. Check it again, and restart it if that recurs.",
            engine.answers.wrong,
            engine.answers.wrong + engine.answers.right
        ),
        (Output::Doubtful, true) => {
            format!(
                "has passed no prompt, unlike its peers{evidence}. Compare their weights, and try a prompt of yours."
            )
        }
        (Output::Doubtful, false) => format!(
            "has passed no prompt{evidence}. It is broken, or its model cannot copy words: examine it together with a \
             healthy engine of that model."
        ),
        (Output::Rejected, false) | (Output::Right | Output::Unchecked | Output::Wrong, _) => return None,
    })
}

fn slowness(engine: &EngineResult) -> Option<String> {
    [(&engine.token, "a token"), (&engine.prefill, "a long prompt")].into_iter().find_map(|(speed, what)| {
        let Speed { ratio, rank, .. } = speed.as_ref().filter(|speed| speed.is_slow)?;
        let rank = rank.map(|rank| format!("rank {rank} ")).unwrap_or_default();
        Some(format!(
            "{rank}is slow: {what} takes {:.1} times as long as on its peers. Look for a throttled GPU, or another \
             process on its host.",
            (*ratio)?
        ))
    })
}

/// Describes the problems of pairs in which neither engine is at fault, with one sentence for each kind of problem.
fn pair_problems(engines: &[EngineResult], pairs: &[PairResult]) -> Vec<String> {
    let faulty = BTreeSet::from_iter(engines.iter().filter(|it| it.is_at_fault).map(|it| &it.name));
    let mut by_problem: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for pair in pairs.iter().filter(|it| !faulty.contains(&it.prefill) && !faulty.contains(&it.decode)) {
        let is_slow = pair.transfer.as_ref().is_some_and(|speed| speed.is_slow);
        let problem = match pair.output {
            Output::Error | Output::Timeout | Output::Rejected => {
                "fail. Check --kv-connector, and that decode engines reach the side channel or bootstrap port."
            }
            Output::Doubtful => "have passed no prompt. Check --kv-connector, and compare the engines' weights.",
            Output::Right if is_slow && pair.includes_prefill => "are slow. Check the prefill engine, and the network.",
            Output::Right if is_slow => "are slow. Check the network between them.",
            Output::Right if pair.times_computing.is_some() => {
                "are slower than computing the prompt. Check that the connector uses RDMA and has not fallen back to \
                 TCP; until then, do not split."
            }
            Output::Right | Output::Unchecked | Output::Wrong => continue,
        };
        by_problem.entry(problem).or_default().push(format!("from {} to {}", pair.prefill, pair.decode));
    }
    by_problem.into_iter().map(|(problem, pairs)| format!("KV transfers {} {problem}", names(pairs))).collect()
}

fn wanted_flags(engine: &EngineResult, status: &EngineStatus) -> Vec<String> {
    if status.state != State::Up {
        return Vec::new();
    }
    let Some(kind) = EngineKind::from_name(&status.kind) else {
        return Vec::new();
    };
    let wanted = kind.adapter().wanted_flags.iter().filter_map(|flag| match *flag {
        WantedFlag::ForLoad(advice) => (!status.load.is_read).then_some(advice),
        WantedFlag::ForTokenTime(advice) => {
            (engine.token.is_some() && status.load.token_time_ms.is_none()).then_some(advice)
        }
        WantedFlag::Always(advice) => Some(advice),
        WantedFlag::ForDecode(advice) => (engine.role == EngineRole::Decode).then_some(advice),
    });
    let cache = status.lacks_prefix_cache.then_some("Turn on the prefix cache, so that routing by prefix pays");
    let chat_ids = if status.ignores_chat_ids { status.chat_ids_remedy() } else { None };
    let chat_ids = chat_ids.map(|remedy| format!("Use {remedy}, so that every chat can move to another engine"));
    wanted.chain(cache).map(str::to_owned).chain(chat_ids).collect()
}

fn notes(survey: &Survey, engines: &[EngineResult], pairs: &[PairResult]) -> Vec<String> {
    let about = |is: fn(&EngineResult) -> bool, text: &str| {
        let names = names(engines.iter().filter(|it| !it.is_at_fault && is(it)).map(|it| &it.name));
        (!names.is_empty()).then(|| format!("{text}: {names}"))
    };
    let general = [
        about(|it| it.is_busy, "Busy with other clients, so only the engine's own metrics can show that it is slow"),
        about(
            |it| it.token.is_some() && it.token.iter().chain(&it.prefill).all(|speed| speed.ratio.is_none()),
            "Without a peer of the same model and role to compare with",
        ),
        about(|it| it.output == Output::Rejected, "Not checked, because it rejects requests for text"),
        about(|it| it.output == Output::Unchecked, "Not checked, for lack of time, a partner or a single model"),
        (!survey.is_timing_complete).then(|| "Not everything was timed in full; --within allows more time".to_owned()),
    ];
    let details = engines.iter().zip(&survey.engines).filter_map(|(engine, (_, status))| {
        let is_news = !engine.is_at_fault && status.detail != chat_ids::problem(status).unwrap_or_default();
        is_news.then(|| format!("{}: {}", engine.name, status.detail))
    });
    let models = survey.checks.models.iter().filter_map(|it| {
        if survey.failing_kinds.iter().any(|(model, _)| *model == it.model) {
            return None;
        }
        let obstacle = if it.passed > 0 { it.cannot_be_checked.as_ref() } else { None };
        let why = it.warning.as_ref().or(obstacle)?;
        Some(format!("The model {} is not fully checked: {why}", it.model))
    });
    let mut all = Vec::from_iter(survey.notes.iter().cloned().chain(details).chain(models));
    all.extend(failing_models(survey, PromptKind::Long).map(|model| {
        format!("No engine of {model} has passed a long prompt. A small model may be unable to; try one of yours")
    }));
    let connected = names(
        survey.engines.iter().filter(|(_, it)| it.is_pooled && it.transfer_failures.is_some()).map(|(it, _)| &it.name),
    );
    if !connected.is_empty() {
        all.push(format!(
            "Listed as aggregated, but with the metrics of a KV connector: {connected}. If they are prefill and decode \
             engines, list them with --prefill and --decode, or no request is split"
        ));
    }
    if pairs.iter().any(|it| it.transfer.is_some() && it.gigabytes_per_s.is_none()) {
        all.push("For the pairs' speeds in GB/s, add --set engine.kv_bytes_per_token=SIZE".to_owned());
    }
    let is_untimed =
        |name: &NodeName| engines.iter().any(|it| it.name == *name && it.prefill.is_none() && !it.is_at_fault);
    if pairs.iter().any(|it| it.transfer.is_some() && is_untimed(&it.decode)) {
        all.push("Not measured: whether transfers beat computing, as a decode engine computed no prompt".to_owned());
    }
    all.into_iter().chain(general.into_iter().flatten()).map(|note| note + ".").collect()
}
