//! A shadow router, which runs with different rules alongside the recorded router, on the same fleet and requests.
//!
//! For each request, the shadow gets the recorded inputs for as long as both routers make the same decisions. Once they
//! diverge, those inputs describe calls that the shadow did not make. From then on, the shadow's calls are assumed to
//! succeed, at the times when the recorded request made progress.

use std::collections::BTreeMap;

use seam_router::{
    Cause, Decision, Input, NoPlacement, Output, Placement, PlacementQuery, Router, Step, StepResult, Trace, Usage,
};
use seam_types::core::Now;

use super::playback::{self, RankPath};
use super::rule_changes::RuleChanges;

pub(super) struct Shadow<'a> {
    router: Box<Router>,
    changes: &'a RuleChanges,
    /// The requests in flight on which the two routers have diverged, each with its pending step in the shadow.
    diverged: BTreeMap<u64, Option<Step>>,
}

impl<'a> Shadow<'a> {
    pub(super) fn new(mut router: Box<Router>, changes: &'a RuleChanges) -> Self {
        let (rules, thresholds) = changes.apply(*router.rules(), router.thresholds().clone());
        router.configure(rules, thresholds);
        Self { router, changes, diverged: BTreeMap::new() }
    }

    /// Advances the shadow router by one recorded step. Returns the shadow's decisions, each with the number of the
    /// request that it is for.
    pub(super) fn follow(&mut self, now: Now, input: Input, recorded: Option<&Decision>) -> Vec<(u64, Decision)> {
        let mut run = Run { router: &mut self.router, now, decisions: Vec::new() };
        let Some(request) = input.request() else {
            let is_tick = matches!(input, Input::Tick);
            run.step(match input {
                Input::Configure(rules, thresholds) => {
                    let (rules, thresholds) = self.changes.apply(rules, *thresholds);
                    Input::Configure(rules, Box::new(thresholds))
                }
                input => input,
            });
            if is_tick {
                for (request, pending) in &mut self.diverged {
                    run.poll_queue(*request, pending);
                }
            }
            return run.decisions;
        };
        let Some(pending) = self.diverged.get_mut(&request) else {
            let step = run.step(input);
            if step.is_some() && run.decisions.last().map(|(_, decision)| decision) != recorded {
                self.diverged.insert(request, run.place(request, step));
            }
            return run.decisions;
        };
        run.poll_queue(request, pending);
        match input {
            Input::Result(_, StepResult::Prefilled(_)) | Input::PrefillDone(_) => run.finish_prefill(request, pending),
            Input::FirstByte(_) => {
                run.finish_prefill(request, pending);
                if pending.take_if(|step| matches!(step, Step::Decode { .. } | Step::Aggregated { .. })).is_some() {
                    run.step(input);
                }
            }
            // Drop the count of cached tokens, because the shadow may have chosen an engine with different cache
            // contents.
            Input::Usage(_, usage) => _ = run.step(Input::Usage(request, Usage { cached_tokens: None, ..usage })),
            Input::Stored(..) | Input::Generated(..) | Input::Invalid(_) => _ = run.step(input),
            Input::End(_) | Input::Cancel(_) => {
                run.step(Input::End(request));
                self.diverged.remove(&request);
            }
            _ => {}
        }
        run.decisions
    }
}

/// Routes one request as if its prefill took no time. Returns the request's KV path (if it is split) and its routing
/// trace. Returns `None` if the request would be queued, because its path would then depend on a later state of the
/// fleet.
pub(super) fn dry_run(router: &Router, now: Now, begin: Input) -> Option<(Option<RankPath>, Trace)> {
    let request = begin.request()?;
    let mut router = router.for_dry_run();
    let mut run = Run { router: &mut router, now, decisions: Vec::new() };
    let first = run.step(begin);
    let mut step = run.place(request, first);
    run.finish_prefill(request, &mut step);
    let step = step.filter(|step| matches!(step, Step::Decode { .. } | Step::Aggregated { .. }))?;
    let Output::Routed(_, trace) = playback::step(&mut router, now, Input::FirstByte(request))? else { return None };
    Some((RankPath::of(&step), trace))
}

/// Drives the shadow router at one point in time, and collects its decisions.
struct Run<'a> {
    router: &'a mut Router,
    now: Now,
    decisions: Vec<(u64, Decision)>,
}

impl Run<'_> {
    fn step(&mut self, input: Input) -> Option<Step> {
        let output = playback::step(self.router, self.now, input)?;
        let decision = Decision::of(&output)?;
        let Output::Step { request, step, .. } = output else { return None };
        self.decisions.push((request, decision));
        Some(step)
    }

    /// Answers the router's placement queries on behalf of the agents, until the request reaches another kind of step,
    /// such as calling an engine or waiting. A slice that was not recorded has no time, so its prompt goes whole.
    fn place(&mut self, request: u64, mut step: Option<Step>) -> Option<Step> {
        loop {
            let result = match &step {
                Some(Step::Place { query, .. }) => StepResult::Placed(cheapest(query)),
                Some(Step::Slice(_)) => StepResult::Sliced(Err(Cause::Unsupported.because("a replay has no slices"))),
                _ => return step,
            };
            step = self.step(Input::Result(request, result));
        }
    }

    fn resume(&mut self, request: u64, result: StepResult) -> Option<Step> {
        let step = self.step(Input::Result(request, result));
        self.place(request, step)
    }

    fn poll_queue(&mut self, request: u64, pending: &mut Option<Step>) {
        if matches!(pending, Some(Step::Wait(_))) {
            *pending = self.resume(request, StepResult::Waited);
        }
    }

    fn finish_prefill(&mut self, request: u64, pending: &mut Option<Step>) {
        *pending = match pending.take() {
            Some(Step::Prefill { query, .. }) => {
                self.resume(request, StepResult::Prefilled(query.as_ref().map(cheapest)))
            }
            Some(Step::Concurrent { prefill, decode, is_placed }) => {
                self.step(Input::PrefillDone(request));
                Some(Step::Decode { prefill, decode, is_placed })
            }
            step => step,
        };
    }
}

/// Picks the decode host with the lowest cost, as an agent would if all of its paths were healthy.
fn cheapest(query: &PlacementQuery) -> Result<Placement, NoPlacement> {
    let node = query.cheapest.as_ref().ok_or_else(|| NoPlacement::Refused(String::new()))?;
    Ok(Placement { node: node.clone(), lease: None, decision: None, why: String::new() })
}
