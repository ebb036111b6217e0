//! The output check. This file has the fixture, which plays the gateway and the engines.

mod actions;
mod checkpoints;
mod doubts;
mod schedule;
mod verdicts;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use seam_engines::copy_prompt::PromptKind;

use super::*;

/// The duration of one check. It is also the interval between requests to each endpoint while there is traffic.
const STEP_MS: u64 = 250;

/// Decides the grade of a check, given what is checked and the kind of prompt. The first argument names an engine
/// (`w0`), a rank (`w0/1`) or a pair (`p0>d1/1`).
type Oracle = Box<dyn FnMut(&str, PromptKind) -> Grade>;

/// Gateways that check the same engines, and tell each other the results.
struct Lab {
    gateways: Vec<Gateway>,
    oracle: Oracle,
    /// These subjects fail every prompt that is not a chat.
    needs_chat: &'static [&'static str],
    has_traffic: bool,
    running: Vec<(usize, Check)>,
    /// Each prompt so far: its gateway, subject and kind.
    prompts: Vec<(usize, String, PromptKind)>,
}

fn spell(legs: &CheckTarget<Target>) -> String {
    let name = |target: &Target| match target.endpoint.rank {
        0 => target.engine.name.to_string(),
        rank => format!("{}/{rank}", target.engine.name),
    };
    Vec::from_iter(legs.endpoints().map(name)).join(">")
}

/// Everything passes, except the subjects for which `is_wrong` holds.
fn wrong_if(is_wrong: impl Fn(&str) -> bool + 'static) -> Oracle {
    Box::new(move |subject, _| if is_wrong(subject) { Grade::Wrong } else { Grade::Right })
}

/// Like `wrong_if`, for a model whose healthy endpoints fail this share of the prompts.
fn noisy(seed: u64, share: f64, is_wrong: fn(&str) -> bool) -> Oracle {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    Box::new(move |subject, _| if is_wrong(subject) || random.random_bool(share) { Grade::Wrong } else { Grade::Right })
}

fn pooled() -> EngineStatus {
    EngineStatus { is_pooled: true, ..unlimited(worker()) }
}

fn pool_of(count: usize) -> Gateway {
    let mut gateway = Gateway::empty();
    (0..count).for_each(|number| gateway.poll(&format!("w{number}"), pooled()));
    gateway
}

impl Lab {
    fn new(gateway: Gateway, oracle: Oracle) -> Self {
        Self {
            gateways: vec![gateway],
            oracle,
            needs_chat: &[],
            has_traffic: false,
            running: Vec::new(),
            prompts: Vec::new(),
        }
    }

    /// A fleet that has passed its first checks.
    fn healthy(gateway: Gateway) -> Self {
        let mut lab = Self::new(gateway, wrong_if(|_| false));
        lab.run(10_000);
        lab.prompts.clear();
        lab
    }

    /// From now on these subjects are wrong, and there is traffic.
    fn spoil(&mut self, is_wrong: impl Fn(&str) -> bool + 'static) -> &mut Self {
        self.oracle = wrong_if(is_wrong);
        self.has_traffic = true;
        self
    }

    fn gateway(&mut self) -> &mut Gateway {
        &mut self.gateways[0]
    }

    fn step(&mut self) {
        self.gateways.iter_mut().for_each(|gateway| _ = gateway.after(STEP_MS));
        for (owner, check) in std::mem::take(&mut self.running) {
            let legs = &check.legs;
            let kind = check.kind;
            let mut ask = |legs: &CheckTarget<Target>| {
                self.prompts.push((owner, spell(legs), kind));
                let needs_chat = self.needs_chat.contains(&spell(legs).as_str());
                if needs_chat && !check.is_chat { Grade::Wrong } else { (self.oracle)(&spell(legs), kind) }
            };
            let grade = ask(legs);
            let seed = self.gateways[0].now.0;
            let control = if grade == Grade::Wrong {
                self.gateways[owner].fleet().checker().control_for((legs.ids(), kind), seed)
            } else {
                None
            };
            let result = check.result(grade, control.as_ref().map(|legs| (legs, ask(legs))), STEP_MS);
            for (at, gateway) in self.gateways.iter_mut().enumerate() {
                gateway.send(Input::Checked { result: Box::new(result.clone()), is_own: at == owner });
            }
        }
        for (at, gateway) in self.gateways.iter_mut().enumerate() {
            if self.has_traffic {
                let serving = gateway.views().into_iter().filter(|view| view.ranks.iter().any(|rank| !rank.wrong));
                let work = serving.map(|view| (view.name, json!({"answering": view.ranks.len()})));
                gateway.send(peer_input(json!({"work": BTreeMap::from_iter(work)})));
                gateway.send(peer_input(json!({})));
            }
            self.running
                .extend(gateway.fleet().checker().due_checks(gateway.now, &[]).into_iter().map(|check| (at, check)));
        }
    }

    fn run(&mut self, ms: u64) -> &mut Self {
        (0..ms / STEP_MS).for_each(|_| self.step());
        self
    }

    /// The current findings of the last gateway.
    fn findings(&self) -> Vec<String> {
        let describe =
            |it: &Finding| it.headline() + &it.not_excluded.map(|why| format!(" ({why})")).unwrap_or_default();
        self.gateways.last().unwrap().fleet().checker().findings().iter().map(describe).collect()
    }

    fn report(&self) -> CheckReport {
        let checker = self.gateways[0].fleet().checker();
        let results = checker.listed_engines().into_iter().flat_map(|id| checker.last_results(id, None)).collect();
        checker.check_report(self.gateways[0].now, None, results)
    }

    fn count(&self, subject: &str) -> usize {
        self.prompts.iter().filter(|(_, asked, _)| asked == subject).count()
    }
}

#[test]
fn the_results_about_one_engine_are_its_ranks_and_its_pairs() {
    let gateway = Gateway::direct(two_pairs());
    let checker = gateway.fleet().checker();
    let results = |about: Option<&NodeName>| {
        Vec::from_iter(checker.listed_engines().into_iter().flat_map(|id| checker.last_results(id, about)))
    };
    for engine in [name("p0"), name("d1")] {
        let mut expected = results(None);
        expected.retain(|it| it.engine == engine || it.decode.as_ref() == Some(&engine));
        assert_eq!(expected.len(), 3);
        assert_eq!(results(Some(&engine)), expected);
    }
}
