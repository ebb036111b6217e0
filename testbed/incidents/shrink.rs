//! Shrinks an incident to the fewest faults, engines and features with which it is still lost in the same way.

use serde_json::Value;

use crate::incident::{Incident, Pool};
use crate::judge::{Loss, judge};

pub(crate) fn shrink(mut incident: Incident, loss: Loss) -> Incident {
    let mut at = 0;
    let mut failures = 0;
    loop {
        let mut candidates = simpler(&incident);
        if failures >= candidates.len() {
            return incident;
        }
        at %= candidates.len();
        let candidate = candidates.swap_remove(at);
        if judge(&candidate, false).losses.contains_key(&loss) {
            incident = candidate;
            failures = 0;
        } else {
            at += 1;
            failures += 1;
        }
    }
}

/// The valid incidents that are one step simpler.
fn simpler(incident: &Incident) -> Vec<Incident> {
    let mut all = Vec::new();
    let mut add = |change: &dyn Fn(&mut Incident)| {
        let mut changed = incident.clone();
        change(&mut changed);
        if changed != *incident && changed.validate().is_ok() {
            all.push(changed);
        }
    };
    (0..incident.pools.len()).for_each(|at| add(&|it| remove_pool(it, at)));
    (0..incident.gateways.len()).for_each(|at| add(&|it| _ = it.gateways.remove(at)));
    (0..incident.settings.len()).for_each(|at| add(&|it| _ = it.settings.remove(at)));
    add(&|it| it.agents = None);
    for at in 0..incident.faults.len() {
        add(&|it| _ = it.faults.remove(at));
        add(&|it| it.faults[at].rank = None);
    }
    let Ok(Value::Object(defaults)) = serde_json::to_value(Pool::default()) else { panic!("a pool is a struct") };
    for (at, pool) in incident.pools.iter().enumerate() {
        for (name, default) in defaults.iter().filter(|(name, _)| *name != "engines") {
            let mut fields = serde_json::to_value(pool).unwrap();
            fields[name] = default.clone();
            add(&|it| it.pools[at] = serde_json::from_value(fields.clone()).unwrap());
        }
        let is_healthy = |engine: &usize| incident.faults.iter().all(|it| (it.pool, it.engine) != (at, *engine));
        if let Some(engine) = (0..pool.engines).rfind(is_healthy) {
            add(&|it| {
                it.pools[at].engines -= 1;
                it.faults.iter_mut().filter(|it| it.pool == at && it.engine > engine).for_each(|it| it.engine -= 1);
            });
        }
    }
    all
}

fn remove_pool(incident: &mut Incident, pool: usize) {
    incident.pools.remove(pool);
    incident.faults.retain(|fault| fault.pool != pool);
    incident.faults.iter_mut().filter(|fault| fault.pool > pool).for_each(|fault| fault.pool -= 1);
}
