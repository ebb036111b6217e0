//! One line for each model: how busy its engines are, how much more strict traffic fits, and what to add.

use std::collections::BTreeMap;

use seam_router::{EngineRole, MissCause, ModelUse, RoleUse};
use serde::{Deserialize, Serialize};

/// An estimate beyond this factor says only that the fleet is nearly idle.
const MAX_GROWTH: f64 = 10.0;
/// An estimate below this factor may only lag behind an overload.
const NEARLY_FULL_GROWTH: f64 = 2.0;

/// The capacity of one base model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Capacity {
    pub model: String,
    pub roles: Vec<RoleUse>,
    /// The figures as text.
    pub line: String,
}

impl Capacity {
    /// Each gateway reports the use of the whole fleet. Of several reports, this keeps the most cautious one.
    /// `miss_cause_of` says why a model's requests are missing their targets, if they are.
    pub(crate) fn merge(
        all: impl IntoIterator<Item = ModelUse>,
        miss_cause_of: impl Fn(&str) -> Option<MissCause>,
    ) -> Vec<Self> {
        let mut models = BTreeMap::<String, Vec<RoleUse>>::new();
        for ModelUse { model, roles } in all {
            if models.get(&model).is_none_or(|known| growth(&roles) < growth(known)) {
                models.insert(model, roles);
            }
        }
        models.into_iter().map(|(model, roles)| Self::new(miss_cause_of(&model), model, roles)).collect()
    }

    fn new(miss_cause: Option<MissCause>, model: String, mut roles: Vec<RoleUse>) -> Self {
        let mut line = format!("{model}: {}. ", uses(&roles));
        // The estimate knows only the average load, so misses that show a shortage overrule it.
        if let Some(short) = roles.iter_mut().find(|it| miss_cause.is_some_and(|cause| shows_shortage(cause, it))) {
            short.growth = Some(short.growth.unwrap_or(1.0).min(1.0));
            let role = name(short.role);
            line += &format!("Requests already miss their targets; add {role} engines, or use faster ones.");
        } else {
            line += &outlook(&roles);
            if miss_cause.is_some() && (1.0..f64::INFINITY).contains(&growth(&roles)) {
                line += " The current misses are not caused by load.";
            }
        }
        Self { model, roles, line }
    }
}

/// Whether more engines of this role would prevent such misses.
fn shows_shortage(cause: MissCause, engines: &RoleUse) -> bool {
    match cause {
        MissCause::PrefillWait => engines.role != EngineRole::Decode,
        MissCause::DecodeWait => engines.role != EngineRole::Prefill,
        // Steps are also slow on a faulty engine, and with a target that no engine can meet.
        MissCause::SlowSteps => {
            engines.role != EngineRole::Prefill && engines.growth.is_some_and(|factor| factor < NEARLY_FULL_GROWTH)
        }
        _ => false,
    }
}

fn growth(roles: &[RoleUse]) -> f64 {
    roles.iter().filter_map(|it| it.growth).fold(f64::INFINITY, f64::min)
}

fn uses(roles: &[RoleUse]) -> String {
    let uses = Vec::from_iter(
        roles
            .iter()
            .map(|it| format!("{} {:.0} % busy ({:.0} % strict)", name(it.role), 100.0 * it.busy, 100.0 * it.strict)),
    );
    uses.join(", ")
}

fn outlook(roles: &[RoleUse]) -> String {
    let factor = growth(roles);
    let limiting = roles.iter().find(|it| it.growth == Some(factor));
    let Some(short) = limiting.or(roles.iter().max_by(|one, other| one.busy.total_cmp(&other.busy))) else {
        return String::new();
    };
    let add = format!("add {} engines", name(short.role));
    if limiting.is_none() {
        format!("For more throughput, {add}.")
    } else if factor > MAX_GROWTH {
        format!("Over {MAX_GROWTH} times the strict traffic would fit.")
    } else if factor >= 1.0 {
        format!("About {factor:.1} times the strict traffic would fit; beyond that, {add}.")
    } else {
        // No finding shows an overload, so the estimate may be too cautious.
        format!("No more strict traffic is likely to fit, because {}; {add}, or use faster ones.", risk(short.role))
    }
}

/// Why requests can miss their targets although the role is not fully busy.
fn risk(role: EngineRole) -> &'static str {
    match role {
        EngineRole::Prefill => "a burst or a long prompt makes others wait",
        EngineRole::Decode => "a burst fills the batches or slows their steps",
        EngineRole::Both => "a burst or a long prompt delays other requests",
    }
}

fn name(role: EngineRole) -> &'static str {
    if role == EngineRole::Both { "aggregated" } else { role.as_str() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn model(prefill: Option<f64>, decode: Option<f64>) -> ModelUse {
        let roles = vec![
            RoleUse { role: EngineRole::Prefill, busy: 0.89, strict: 0.3, growth: prefill },
            RoleUse { role: EngineRole::Decode, busy: 0.35, strict: 0.25, growth: decode },
        ];
        ModelUse { model: "m".to_owned(), roles }
    }

    #[test]
    fn the_line_names_the_role_that_strict_traffic_would_exhaust_first() {
        let busy = "m: prefill 89 % busy (30 % strict), decode 35 % busy (25 % strict). ";
        for (prefill, decode, outlook) in [
            (Some(2.31), Some(3.0), "About 2.3 times the strict traffic would fit; beyond that, add prefill engines."),
            (
                Some(0.8),
                Some(2.31),
                "No more strict traffic is likely to fit, because a burst or a long prompt makes others wait; \
                 add prefill engines, or use faster ones.",
            ),
            (Some(2.31), Some(1.5), "About 1.5 times the strict traffic would fit; beyond that, add decode engines."),
            (Some(31.0), None, "Over 10 times the strict traffic would fit."),
            (None, None, "For more throughput, add prefill engines."),
        ] {
            assert_eq!(Capacity::merge([model(prefill, decode)], |_| None)[0].line, format!("{busy}{outlook}"));
        }
    }

    #[test]
    fn misses_that_show_a_shortage_overrule_the_estimate() {
        for (missing, cause, ending, growth) in [
            ("m", MissCause::PrefillWait, "targets; add prefill engines, or use faster ones.", [1.0, 9.0]),
            ("m", MissCause::DecodeWait, "targets; add decode engines, or use faster ones.", [6.0, 1.0]),
            ("m", MissCause::SlowSteps, "The current misses are not caused by load.", [6.0, 9.0]),
            ("m", MissCause::Path, "The current misses are not caused by load.", [6.0, 9.0]),
            ("other", MissCause::DecodeWait, "would fit; beyond that, add prefill engines.", [6.0, 9.0]),
        ] {
            let it = Capacity::merge([model(Some(6.0), Some(9.0))], |it| (it == missing).then_some(cause)).remove(0);
            assert!(it.line.ends_with(ending), "{}", it.line);
            assert_eq!(Vec::from_iter(it.roles.iter().filter_map(|role| role.growth)), growth);
        }
    }

    #[test]
    fn slow_steps_show_a_shortage_of_decode_engines_that_are_nearly_full() {
        let it = Capacity::merge([model(Some(1.2), Some(1.5))], |_| Some(MissCause::SlowSteps)).remove(0);
        assert!(it.line.ends_with("add decode engines, or use faster ones."), "{}", it.line);
    }

    #[test]
    fn several_gateways_give_one_line() {
        let all = Capacity::merge([model(None, None), model(Some(2.0), None), model(Some(2.2), None)], |_| None);
        assert_eq!(Vec::from_iter(all.iter().map(|it| it.roles[0].growth)), [Some(2.0)]);
    }
}
