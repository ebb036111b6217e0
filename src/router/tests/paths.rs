//! KV paths between engines. This file has the fixture: engines whose transfers take scripted times.

mod abandoned;
mod brief_stalls;
mod budgets;
mod classes;
mod cluster;
mod copies;
mod evidence;
mod groups;
mod handicaps;
mod limits;
mod one_judge;
mod permits;
mod probes;
mod ranks;
mod reports;
mod send_queues;
mod steady_findings;
mod tests_of_pairs;

use seam_engines::{Fetches, TransferFailures};

use super::*;

const BATCH: Class = Class { urgency: 20, leaves: 0.0, ..Class::FIRST };
/// Each prompt has this many tokens, which take `PREFILL_MS` to compute and usually `USUAL_MS` to transfer.
const TOKENS: u64 = 2_048;
const PREFILL_MS: u64 = 400;
const USUAL_MS: u64 = 100;
const SLOW_MS: u64 = 1_000;
const HANGS: u64 = u64::MAX;
const STEP_MS: u64 = 50;

type Names = (String, String);

struct Fetch {
    pair: Names,
    /// The request, or the number and the subject of a test.
    owner: Result<u64, (u64, CheckTarget)>,
    since: Mono,
    ms: u64,
}

struct Lab {
    gateway: Gateway,
    /// The time to transfer `TOKENS`, in milliseconds, for each pair that does not take `USUAL_MS`.
    times: BTreeMap<Names, u64>,
    /// The pairs whose fetches fail and are recomputed.
    failing: Vec<Names>,
    /// The part of each handover that the decode engine spends on other things, in milliseconds.
    engine_delay_ms: u64,
    fetches: Vec<Fetch>,
    /// The decode engine, end time and duration of each successful fetch.
    fetched: Vec<(String, Mono, u64)>,
    failures: BTreeMap<String, u64>,
    /// The time that each decode engine has spent in long steps, in milliseconds.
    long_step_ms: BTreeMap<String, u64>,
    runs_tests: bool,
    /// The engine that repeats its last metrics.
    stalled: Option<&'static str>,
    /// The pair and the size of each test.
    tests: Vec<(String, u64)>,
    prompts: u64,
}

fn names((prefill, decode): (&str, &str)) -> Names {
    (prefill.to_owned(), decode.to_owned())
}

/// A vLLM engine that has all metrics of NIXL.
fn metered(status: EngineStatus) -> EngineStatus {
    let mut status = unlimited(status);
    status.load.is_read = true;
    status.transfer_failures = Some(TransferFailures::default());
    let mut status = ranked(status, 0..1);
    (status.ranks[0].queued, status.ranks[0].is_generating) = (Some(0), true);
    status
}

fn five_engines() -> [(&'static str, EngineStatus); 5] {
    ["p0", "p1", "d0", "d1", "d2"].map(|it| (it, metered(if it.starts_with('p') { prefill() } else { decode() })))
}

fn by_cost() -> Rules {
    Rules { splits_by_cost: true, ..Rules::default() }
}

impl Lab {
    fn new(gateway: Gateway) -> Self {
        let (times, failing, fetches, fetched, failures, tests) = Default::default();
        Self {
            gateway,
            times,
            failing,
            engine_delay_ms: 0,
            fetches,
            fetched,
            failures,
            long_step_ms: BTreeMap::new(),
            runs_tests: true,
            stalled: None,
            tests,
            prompts: 0,
        }
    }

    /// Builds a lab with two prefill and three decode engines, in which every pair has a baseline.
    fn warm(rules: Rules) -> Self {
        let mut lab = Self::new(Gateway::direct(five_engines()).with_rules(rules));
        lab.warm_up();
        lab
    }

    fn warm_up(&mut self) {
        for pair in self.pairs() {
            (0..5).for_each(|_| self.transfer_over((&pair.0, &pair.1)));
        }
        assert!(self.gateway.fleet().paths.is_all_clear() && self.tests.is_empty());
    }

    fn pairs(&self) -> Vec<Names> {
        let engines = |letter| self.gateway.engine_names().into_iter().filter(move |name| name.starts_with(letter));
        engines('p').flat_map(|prefill| engines('d').map(move |decode| (prefill.clone(), decode))).collect()
    }

    /// Sets the time of the pairs whose names, such as `p0>d0`, contain `part`.
    fn set(&mut self, part: &str, ms: u64) {
        let pairs = self.pairs().into_iter().filter(|(prefill, decode)| format!("{prefill}>{decode}").contains(part));
        self.times.extend(pairs.map(|pair| (pair, ms)));
    }

    fn new_prompt(&mut self) -> RequestProfile {
        self.prompts += 1;
        prompt(&format!("{:08}", self.prompts).repeat(TOKENS as usize / 2))
    }

    /// Computes a request's prompt if it is split, and begins its transfer. Returns a description of the resulting
    /// step.
    fn proceed(&mut self, request: u64) -> String {
        if matches!(self.gateway.step(request), Step::Prefill { .. }) {
            self.run(PREFILL_MS);
            self.gateway.next(request, prefilled());
        }
        match self.gateway.step(request).clone() {
            Step::Prefill { .. } => return self.proceed(request),
            Step::Decode { prefill, decode, .. } => self.fetch(&prefill, &decode, Ok(request), TOKENS),
            Step::Concurrent { prefill, decode, .. } => self.fetch(&prefill, &decode, Ok(request), TOKENS),
            _ => {}
        }
        describe(self.gateway.step(request))
    }

    fn fetch(&mut self, prefill: &Target, decode: &Target, owner: Result<u64, (u64, CheckTarget)>, tokens: u64) {
        let pair = names((prefill.engine.name.as_str(), decode.engine.name.as_str()));
        let ms = self.times.get(&pair).unwrap_or(&USUAL_MS).saturating_mul(tokens) / TOKENS;
        let computes =
            prefill.engine.pairing.connector == Connector::Sglang && (owner.is_ok() || self.tests.len() == 1);
        let ms = ms + if computes { PREFILL_MS } else { 0 };
        self.fetches.push(Fetch { pair, owner, since: self.gateway.now, ms });
    }

    /// Runs `begin` while all engines but those of the pair are drained.
    fn only<T>(&mut self, pair: (&str, &str), begin: impl FnOnce(&mut Self) -> T) -> T {
        let others = Vec::from_iter(self.gateway.engine_names().into_iter().filter(|it| it != pair.0 && it != pair.1));
        others.iter().for_each(|engine| self.gateway.change(engine, |status| status.draining = true));
        let result = begin(self);
        others.iter().for_each(|engine| self.gateway.change(engine, |status| status.draining = false));
        result
    }

    /// Begins a request, and its handover on this pair.
    fn begin_over(&mut self, pair: (&str, &str), class: Class, is_streamed: bool) -> u64 {
        let demand = RequestProfile { is_streamed, ..self.new_prompt() };
        self.only(pair, |lab| {
            let (request, _) = lab.gateway.begin_as(&demand, class, None);
            while let Step::Wait(turn) = *lab.gateway.step(request) {
                lab.run(turn.ms_since(lab.gateway.now).next_multiple_of(STEP_MS));
                lab.gateway.next(request, StepResult::Waited);
            }
            assert!(lab.proceed(request).contains(pair.1), "{:?}", lab.gateway.step(request));
            request
        })
    }

    /// Lets a batch request take this pair, and waits for its end.
    fn transfer_over(&mut self, pair: (&str, &str)) {
        let request = self.begin_over(pair, BATCH, true);
        while self.fetches.iter().any(|fetch| fetch.owner == Ok(request)) {
            self.run(STEP_MS);
        }
    }

    /// Makes transfers take `ms` on the pairs whose names contain `part`. Then sends a request over the first of those
    /// pairs, and waits for the test transfers that it triggers.
    fn break_pairs(&mut self, part: &str, ms: u64) {
        self.set(part, ms);
        let (prefill, decode) = self.pairs().into_iter().find(|pair| self.times.get(pair) == Some(&ms)).unwrap();
        self.begin_over((&prefill, &decode), BATCH, true);
        self.run(4_500);
    }

    /// Puts a strict class into use, without a transfer.
    fn use_strict_class(&mut self) {
        let demand = self.new_prompt();
        let (request, _) = self.gateway.begin_as(&demand, Class::FIRST, None);
        self.gateway.send(Input::Cancel(request));
    }

    /// Serves a request, and describes its last step.
    fn serve(&mut self, class: Class) -> String {
        let demand = self.new_prompt();
        let (request, _) = self.gateway.begin_as(&demand, class, None);
        let step = self.proceed(request);
        self.run(2 * USUAL_MS);
        step
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.gateway.after(STEP_MS);
            let now = self.gateway.now;
            let delay_ms = self.engine_delay_ms;
            let ended = Vec::from_iter(self.fetches.extract_if(.., |it| now.ms_since(it.since) >= it.ms + delay_ms));
            ended.into_iter().for_each(|fetch| self.finish(fetch));
            for request in Vec::from_iter(self.fetches.iter().filter_map(|fetch| fetch.owner.ok())) {
                self.gateway.send(Input::Overdue(request));
            }
            if now.ms_since(NOW).is_multiple_of(500) {
                self.poll();
            }
            let running = Vec::from_iter(self.fetches.iter().filter_map(|fetch| Some(fetch.owner.err()?.1)));
            for (number, TransferTest { legs, tokens, .. }) in self.begin_tests(&running) {
                self.fetch(legs.prefill.as_ref().unwrap(), &legs.target, Err((number, legs.ids())), tokens);
            }
        }
    }

    /// Reports the start of the tests that are due, and returns them with their numbers.
    fn begin_tests(&mut self, running: &[CheckTarget]) -> Vec<(u64, TransferTest)> {
        let due = if self.runs_tests { self.gateway.fleet().due_tests(self.gateway.now, running) } else { Vec::new() };
        let due = Vec::from_iter((self.tests.len() as u64..).zip(due));
        for &(number, TransferTest { ref legs, tokens, reason, .. }) in &due {
            self.gateway.send(Input::Test(0, TestEvent::Sent(legs.ids(), tokens, reason)));
            self.tests.push((format!("{}>{}", legs.prefill.as_ref().unwrap(), legs.target), tokens));
            self.gateway.send(Input::Test(number, TestEvent::Began(legs.ids(), tokens)));
        }
        due
    }

    fn finish(&mut self, Fetch { pair, owner, ms, .. }: Fetch) {
        if self.failing.contains(&pair) {
            *self.failures.entry(pair.1).or_default() += 1
        } else {
            self.fetched.push((pair.1, self.gateway.now, ms))
        }
        match owner {
            Ok(request) => {
                [Input::PrefillDone, Input::FirstByte, Input::End].map(|it| self.gateway.send(it(request))).len()
            }
            Err((test, legs)) => {
                [TestEvent::Arrived, TestEvent::Answered(legs)].map(|it| self.gateway.send(Input::Test(test, it))).len()
            }
        };
    }

    fn poll(&mut self) {
        let now = self.gateway.now;
        for engine in self.gateway.engine_names() {
            if self.stalled == Some(&engine) {
                self.gateway.change(&engine, |_| ());
                continue;
            }
            let fetching =
                self.fetches.iter().filter(|it| it.pair.1 == engine && now.ms_since(it.since) < it.ms).count();
            let recent = self.fetched.iter().filter(|(to, at, _)| *to == engine && now.ms_since(*at) < 5_000);
            let times = recent.map(|(.., ms)| *ms);
            let fetch_ms = times.clone().min().zip(times.max()).map(|(least, most)| (least as f64, most as f64));
            let failed = self.failures.get(&engine).copied().unwrap_or(0);
            let reads = self.fetched.iter().filter(|(to, ..)| *to == engine).map(|(.., ms)| *ms);
            let slow_reads = Fetches::SLOW_MS.map(|bound| reads.clone().filter(|ms| *ms > bound).count() as u64);
            let long_step_ms = self.long_step_ms.get(&engine).copied().unwrap_or(0);
            let fetches =
                Fetches { reads: reads.count() as u64, slow_reads, failed, long_step_ms, ..Fetches::default() };
            self.gateway.change(&engine, |status| {
                if let Some((totals, rank)) = status.transfer_failures.as_mut().zip(status.ranks.first_mut()) {
                    totals.failed = failed;
                    rank.fetches = Some(fetches);
                    rank.load.waiting = fetching as u32 + rank.queued.unwrap();
                    rank.load.fetch_ms = fetch_ms;
                }
            });
        }
    }

    fn findings(&self) -> Vec<String> {
        self.gateway.fleet().path_findings().iter().map(|it| it.fault.line()).collect()
    }

    fn tested(&self) -> Vec<&str> {
        self.tests.iter().map(|(pair, _)| pair.as_str()).collect()
    }

    fn is_all_clear(&self) -> bool {
        self.gateway.fleet().paths.is_all_clear()
    }
}
