//! Runs the output checks that the router finds due, and reports their results.

mod exchange;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::state::Gateway;
use crate::cores::routing::{Check, CheckResult, Fleet, Grade, Route, Sample, Subject, Target};
use crate::engines::copy_prompt::{CopyPrompt, PromptKind};
use exchange::{Exchange, NoOutput};

/// How often the router is asked for checks, and the least pause after a result.
const PLAN_INTERVAL: Duration = Duration::from_millis(250);
const MIN_PAUSE: Duration = Duration::from_millis(40);
/// More output than this is not kept. An engine may ignore the limit on tokens.
const MAX_RECEIVED_CHARS: usize = 120;

/// Runs until the gateway stops.
pub(super) async fn run(gateway: Weak<Gateway>) {
    let (mut tasks, mut running) = (JoinSet::new(), HashMap::new());
    loop {
        let finished = tokio::select! {
            Some(finished) = tasks.join_next_with_id() => {
                sleep(MIN_PAUSE).await;
                Some(finished)
            }
            () = sleep(PLAN_INTERVAL) => None,
        };
        for finished in finished.into_iter().chain(std::iter::from_fn(|| tasks.try_join_next_with_id())) {
            running.remove(&finished.map_or_else(|error| error.id(), |(id, ())| id));
        }
        let Some(gateway) = gateway.upgrade().filter(|gateway| !gateway.handle.is_stopping()) else { return };
        let subjects: Vec<Subject> = running.values().copied().collect();
        for check in gateway.cores.router.read(|fleet, now| fleet.checker().due_checks(now, &subjects)) {
            let subject = check.legs.ids();
            running.insert(tasks.spawn(perform(gateway.clone(), check)).id(), subject);
        }
    }
}

async fn perform(gateway: Arc<Gateway>, check: Check) {
    let (began, seed) = (Instant::now(), getrandom::u64().unwrap_or_default());
    let prompt =
        CopyPrompt::padded(check.kind, seed, check.context_tokens, check.padding_tokens).in_form(check.is_chat);
    let (grade, output) = ask(&gateway, &check, &check.legs, &prompt).await;
    let is_wrong = grade == Grade::Wrong;
    let find_control = |fleet: &Fleet, _| fleet.checker().control_for((check.legs.ids(), check.kind), seed);
    let control = is_wrong.then(|| gateway.cores.router.read(find_control)).flatten();
    let control = match &control {
        Some(legs) => Some((legs, ask(&gateway, &check, legs, &prompt).await.0)),
        None => None,
    };
    let has_broken = output == Err(NoOutput::Broken);
    let sample = output.ok().filter(|_| is_wrong).map(|received| Sample { expected: prompt.expected(), received });
    let took_ms = began.elapsed().as_millis() as u64;
    let result = CheckResult { has_broken, ..check.result(grade, control, took_ms) };
    gateway.cores.router.record_check((result, sample), true);
}

/// Sends a prompt, and returns its grade and the start of the output.
async fn ask(
    gateway: &Arc<Gateway>,
    check: &Check,
    legs: &Subject<Target>,
    prompt: &CopyPrompt,
) -> (Grade, Result<String, NoOutput>) {
    let (model, engine) = (&check.model, legs.target.engine.kind);
    let route = if check.is_chat { Route::Chat } else { Route::Completions };
    let output = async {
        if check.kind == PromptKind::Cached {
            Exchange::new(gateway, route, &prompt.warm_up_body(model, engine))?.send(legs, false).await?;
        }
        // A small transfer would pass on a path that has lost its bandwidth.
        Exchange::new(gateway, route, &prompt.body(model, engine))?.send(legs, check.kind == PromptKind::Long).await
    };
    let lateness = async {
        let began = Instant::now();
        while !gateway
            .cores
            .router
            .read(|fleet, _| fleet.checker().is_check_late(legs.ids(), began.elapsed().as_millis() as u64))
        {
            sleep(PLAN_INTERVAL).await;
        }
    };
    let output = tokio::select! {
        output = output => output,
        () = lateness => Err(NoOutput::Late),
    };
    let grade = match &output {
        Ok(output) if prompt.is_answered_by(output) => Grade::Right,
        Ok(_) => Grade::Wrong,
        Err(NoOutput::Late) => Grade::Timeout,
        Err(NoOutput::Rejected) => Grade::Rejected,
        Err(NoOutput::Unserved | NoOutput::Broken) => Grade::Failed,
    };
    let prefill = legs.prefill.as_ref().map(tracing::field::display);
    tracing::debug!(engine = %legs.target, prefill, prompt = %check.kind, %grade, "checked the output");
    gateway.cores.metrics.gateway_checked(check.kind.as_str(), grade.as_str());
    (grade, output.map(|text| text.trim_start_matches(' ').chars().take(MAX_RECEIVED_CHARS).collect()))
}
