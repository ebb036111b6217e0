//! Performs the output checks that the routers find due.

use seam_router::{Check, CheckResult, CheckTarget, Grade, Input, Target, TestEvent};

use super::{Owner, Seam, call_to, mono};
use crate::traffic::Request;
use crate::world::{Call, CallId, MS, Reply, Time, World};

/// A small healthy model fails this share of the prompts, in percent.
const HEALTHY_FAILURES: u32 = 5;

/// One prompt on its way through one endpoint or pair.
struct Probe {
    legs: CheckTarget<Target>,
    call: CallId,
    began: Time,
    grade: Option<Grade>,
    is_cut: bool,
}

pub(super) struct RunningCheck {
    gateway: usize,
    check: Check,
    body: Request,
    /// That of the subject, and then that of its control.
    probes: Vec<Probe>,
}

impl Seam {
    pub(super) fn plan_checks(&mut self, world: &mut World<'_>, gateway: usize) {
        let own = self.checks.values().filter(|running| running.gateway == gateway);
        let subjects: Vec<CheckTarget> = own.map(|running| running.check.legs.ids()).collect();
        for check in self.gateways[gateway].router.fleet().checker().due_checks(mono(world.now), &subjects) {
            self.last_id += 1;
            let id = self.last_id;
            let pool = world.engines[call_to(&check.legs.target, Request::default()).engine].pool;
            let body = Request {
                pool,
                conversation: !(id as u64),
                prompt: check.kind.max_tokens(),
                output: 8,
                ..Request::default()
            };
            self.checks.insert(id, RunningCheck { gateway, check: check.clone(), body, probes: Vec::new() });
            self.probe(world, id, check.legs);
            if check.is_failure_likely {
                self.probe_control(world, id);
            }
        }
    }

    fn probe(&mut self, world: &mut World<'_>, id: usize, legs: CheckTarget<Target>) {
        let body = self.checks[&id].body;
        let mut first = legs.prefill.as_ref().map_or(call_to(&legs.target, body), |it| call_to(it, body).for_prefill());
        if legs.prefill.is_some() {
            let fleet = self.gateways[self.checks[&id].gateway].router.fleet();
            first.send_queue = fleet.send_queue_of_test(None, legs.ids());
            self.step(world.now, self.checks[&id].gateway, Input::Test(0, TestEvent::Untimed(legs.ids())));
        }
        let call = self.send(world, Owner::Check(id), first);
        self.checks.get_mut(&id).unwrap().probes.push(Probe {
            legs,
            call,
            began: world.now,
            grade: None,
            is_cut: false,
        });
    }

    fn probe_control(&mut self, world: &mut World<'_>, id: usize) {
        let RunningCheck { gateway, check, .. } = &self.checks[&id];
        if let Some(legs) =
            self.gateways[*gateway].router.fleet().checker().control_for((check.legs.ids(), check.kind), id as u64)
        {
            self.probe(world, id, legs);
        }
    }

    pub(super) fn on_check_reply(&mut self, world: &mut World<'_>, id: usize, call: CallId, reply: Reply) {
        let RunningCheck { probes, body, .. } = &self.checks[&id];
        let at = probes.iter().position(|probe| probe.call == call).unwrap();
        let grade = match reply {
            Reply::Begun => return,
            Reply::Done if probes[at].legs.prefill.is_some() && world.calls[call].source.is_none() => {
                let decode = Call { source: Some(call), ..call_to(&probes[at].legs.target, *body) };
                self.checks.get_mut(&id).unwrap().probes[at].call = self.send(world, Owner::Check(id), decode);
                return;
            }
            Reply::Done if world.calls[call].is_wrong || world.dice.chance(HEALTHY_FAILURES) => Grade::Wrong,
            Reply::Done => Grade::Right,
            Reply::Refused | Reply::Error { .. } | Reply::Cut | Reply::Aborted => Grade::Failed,
        };
        self.checks.get_mut(&id).unwrap().probes[at].is_cut = matches!(reply, Reply::Cut);
        self.grade(world, id, at, grade);
    }

    pub(super) fn time_out_checks(&mut self, world: &mut World<'_>) {
        let mut late = Vec::new();
        for (id, running) in &self.checks {
            for (at, probe) in running.probes.iter().enumerate() {
                if probe.grade.is_none()
                    && self.gateways[running.gateway]
                        .router
                        .fleet()
                        .checker()
                        .is_check_late(probe.legs.ids(), (world.now - probe.began) / MS)
                {
                    world.close(probe.call);
                    late.push((*id, at));
                }
            }
        }
        late.into_iter().for_each(|(id, at)| self.grade(world, id, at, Grade::Timeout));
    }

    fn grade(&mut self, world: &mut World<'_>, id: usize, at: usize, grade: Grade) {
        let probes = &mut self.checks.get_mut(&id).unwrap().probes;
        probes[at].grade = Some(grade);
        if grade == Grade::Wrong && probes.len() == 1 {
            self.probe_control(world, id);
        }
        if self.checks[&id].probes.iter().any(|probe| probe.grade.is_none()) {
            return;
        }
        let RunningCheck { gateway, check, probes, .. } = self.checks.remove(&id).unwrap();
        let control = probes.get(1).map(|control| (&control.legs, control.grade.unwrap()));
        let result = check.result(probes[0].grade.unwrap(), control, (world.now - probes[0].began) / MS);
        let result = CheckResult { has_broken: probes[0].is_cut, ..result };
        self.trace(world.now, || format!("g{gateway} checked {}", serde_json::json!(result)));
        for other in self.running() {
            self.step(world.now, other, Input::Checked { result: Box::new(result.clone()), is_own: other == gateway });
        }
        if result.grade == Grade::Wrong {
            let views = self.gateways[gateway].router.fleet().views(mono(world.now));
            let wrong = views.iter().filter(|view| view.ranks.iter().any(|rank| rank.wrong));
            self.called_wrong.extend(wrong.map(|view| view.url.parse::<usize>().unwrap()));
        }
    }
}
