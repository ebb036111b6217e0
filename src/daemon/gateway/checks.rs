//! Runs the output checks that the router finds due, and reports their results.

pub(super) mod exchange;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use seam_engines::copy_prompt::{CopyPrompt, PromptKind};
use seam_router::{Check, CheckResult, CheckTarget, Fleet, Grade, Route, Sample, Target};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::probes::Timing;
use super::state::Gateway;
use exchange::{Exchange, NoOutput, Output};

/// How often the router is asked which checks are due.
const PLAN_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a check has finished, before the router is asked again.
const MIN_PAUSE: Duration = Duration::from_millis(40);
/// The pause after the gateway has lacked the resources to send a check.
const UNSENT_PAUSE: Duration = Duration::from_secs(1);
/// Planning holds the router's lock, so it is followed by a pause of this many times its duration.
const PAUSE_PER_PLANNING: u32 = 30;
const MAX_PLANNING_PAUSE: Duration = Duration::from_secs(2);
/// The maximum number of output characters that are kept. It is needed because an engine may ignore the token limit.
const MAX_RECEIVED_CHARS: usize = 120;

/// Runs until the gateway stops.
pub(super) async fn run(gateway: Weak<Gateway>) {
    let mut tasks = JoinSet::new();
    let mut running = HashMap::new();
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
        let subjects: Vec<CheckTarget> = running.values().copied().collect();
        let (due, planning) = gateway.cores.router.read(|fleet, now| {
            let began = Instant::now();
            (fleet.checker().due_checks(now, &subjects), began.elapsed())
        });
        for check in due {
            let subject = check.legs.ids();
            running.insert(tasks.spawn(perform(gateway.clone(), check)).id(), subject);
        }
        drop(gateway);
        sleep((planning * PAUSE_PER_PLANNING).saturating_sub(MIN_PAUSE).min(MAX_PLANNING_PAUSE)).await;
    }
}

async fn perform(gateway: Arc<Gateway>, check: Check) {
    let began = Instant::now();
    let seed = getrandom::u64().unwrap_or_default();
    let prompt = prompt_for(&check, seed);
    let ask_control = |is_needed: bool| {
        let find = |fleet: &Fleet, _| fleet.checker().control_for((check.legs.ids(), check.kind), seed);
        let legs = is_needed.then(|| gateway.cores.router.read(find)).flatten();
        let gateway = &gateway;
        let check = &check;
        let prompt = &prompt;
        async move {
            let (grade, output) = ask(gateway, check, legs.as_ref()?, prompt).await;
            if output == Err(NoOutput::Unsent) { None } else { Some((legs?, grade)) }
        }
    };
    let ((grade, output), control) =
        tokio::join!(ask(&gateway, &check, &check.legs, &prompt), ask_control(check.is_failure_likely));
    if output == Err(NoOutput::Unsent) {
        // The check has no result, and so stays due.
        return sleep(UNSENT_PAUSE).await;
    }
    let is_wrong = grade == Grade::Wrong;
    let control = if control.is_some() { control } else { ask_control(is_wrong).await };
    let has_broken = output == Err(NoOutput::Broken);
    let is_overloaded = output == Err(NoOutput::Overloaded);
    let sample = sample(&prompt, grade, &output);
    let took_ms = began.elapsed().as_millis() as u64;
    let control = control.as_ref().map(|(legs, grade)| (legs, *grade));
    let result = CheckResult { has_broken, is_overloaded, ..check.result(grade, control, took_ms) };
    gateway.cores.router.record_check((result, sample), true);
}

/// Sends another prompt of the same kind as the check's, only to measure the response time.
pub(super) async fn repeat(gateway: &Arc<Gateway>, check: &Check) -> Option<Timing> {
    let prompt = prompt_for(check, getrandom::u64().unwrap_or_default());
    let (_, output) = ask(gateway, check, &check.legs, &prompt).await;
    output.ok().map(|(_, timing)| timing)
}

fn prompt_for(check: &Check, seed: u64) -> CopyPrompt {
    CopyPrompt::padded(check.kind, seed, check.context_tokens, check.padding_tokens).in_form(check.is_chat)
}

/// The expected and the received text, if the answer was graded as wrong.
fn sample(prompt: &CopyPrompt, grade: Grade, output: &Output) -> Option<Sample> {
    if grade != Grade::Wrong {
        return None;
    }
    let (text, _) = output.as_ref().ok()?;
    let received = text.trim_start_matches(' ').chars().take(MAX_RECEIVED_CHARS).collect();
    Some(Sample { expected: prompt.expected(), received })
}

/// Sends a prompt, and grades the output.
async fn ask(
    gateway: &Arc<Gateway>,
    check: &Check,
    legs: &CheckTarget<Target>,
    prompt: &CopyPrompt,
) -> (Grade, Output) {
    let model = &check.model;
    let engine = legs.target.engine.kind;
    let route = if check.is_chat { Route::Chat } else { Route::Completions };
    let output = async {
        if check.kind == PromptKind::Cached {
            Exchange::new(gateway, route, &prompt.warm_up_body(model, engine))?.send(legs, false).await?;
        }
        // Only a long prompt counts as a sample of the KV path. A small transfer would look fine even on a path that
        // has lost its bandwidth.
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
        Ok((text, _)) if prompt.is_answered_by(text) => Grade::Right,
        Ok(_) => Grade::Wrong,
        Err(NoOutput::Unsent) => return (Grade::Failed, output),
        Err(NoOutput::Late) => Grade::Timeout,
        Err(NoOutput::Rejected) => Grade::Rejected,
        Err(NoOutput::Overloaded | NoOutput::Unserved | NoOutput::Broken) => Grade::Failed,
    };
    let prefill = legs.prefill.as_ref().map(tracing::field::display);
    tracing::debug!(engine = %legs.target, prefill, prompt = %check.kind, %grade, "checked the output");
    gateway.cores.metrics.gateway_checked(check.kind.as_str(), grade.as_str());
    if let Some(mut log) = gateway.probe_log() {
        let unless_overloaded = (output != Err(NoOutput::Overloaded)).then_some(grade);
        log.record(Check { legs: legs.clone(), ..check.clone() }, unless_overloaded, sample(prompt, grade, &output));
    }
    (grade, output)
}
