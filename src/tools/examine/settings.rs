//! Finds the settings in which an engine differs from most of its peers.

use std::collections::BTreeMap;

use seam_engines::{EngineStatus, Model};

use super::report::EngineResult;

const KV_TOKENS: &str = "kv_tokens";
/// The relative difference up to which two KV cache sizes count as equal. Identical engines differ slightly, because
/// each sizes its cache by the memory that is free at its start.
const KV_TOLERANCE: f64 = 0.05;

/// The settings that an engine reports.
pub(super) fn of(status: &EngineStatus, model: Option<&Model>) -> BTreeMap<String, String> {
    let known = |number: u64| (number > 0).then(|| number.to_string());
    let own = [
        ("kind", Some(status.kind.clone())),
        ("version", Some(status.version.clone())),
        ("weights", status.weights.clone().or_else(|| model?.root.clone())),
        ("context_length", model.and_then(|model| known(model.max_model_len?))),
        (KV_TOKENS, known(status.load.kv_tokens)),
        ("ranks", known(status.ranks.len() as u64)),
    ];
    let own = own.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    status.pairing.facts.clone().into_iter().chain(own).filter(|(_, value)| !value.is_empty()).collect()
}

pub(super) fn compare(engines: &mut [EngineResult]) {
    let mut counts: BTreeMap<_, BTreeMap<String, usize>> = BTreeMap::new();
    for engine in &*engines {
        for (name, value) in &engine.settings {
            *counts.entry((engine.group(), name.clone())).or_default().entry(value.clone()).or_default() += 1;
        }
    }
    for engine in engines {
        let difference = |(name, value): (&String, &String)| {
            let other = usual_instead(name, value, counts.get(&(engine.group(), name.clone()))?)?;
            Some(format!("{name} {value} (peers: {other})"))
        };
        engine.differences = engine.settings.iter().filter_map(difference).collect();
    }
}

/// Checks whether an engine's value `own` for a setting is unusual. Returns `None` if more than half of the engines
/// have that value, and otherwise the most common other value. So if the engines are split evenly between two values,
/// all of them are reported as different.
fn usual_instead<'a>(name: &str, own: &str, counts: &'a BTreeMap<String, usize>) -> Option<&'a String> {
    let is_alike = |other: &str| match (own.parse::<f64>(), other.parse::<f64>()) {
        (Ok(own), Ok(other)) if name == KV_TOKENS => (own - other).abs() <= KV_TOLERANCE * own.max(other),
        _ => own == other,
    };
    let (alike, others): (Vec<_>, Vec<_>) = counts.iter().partition(|(value, _)| is_alike(value));
    let engines = |values: &[(&String, &usize)]| values.iter().map(|(_, count)| **count).sum::<usize>();
    let (usual, _) = others.iter().max_by_key(|(_, count)| **count)?;
    (engines(&alike) <= engines(&others)).then_some(*usual)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_minority_differs_and_kv_sizes_may_vary_a_little() {
        let differing = |name, values: &[(&str, usize)]| {
            let counts = BTreeMap::from_iter(values.iter().map(|(value, count)| ((*value).to_owned(), *count)));
            Vec::from_iter(counts.keys().filter(|own| usual_instead(name, own, &counts).is_some()).cloned())
        };
        assert_eq!(differing("version", &[("0.35", 1), ("0.36", 3)]), ["0.35"]);
        assert_eq!(differing("version", &[("0.35", 1), ("0.36", 1)]), ["0.35", "0.36"]);
        assert_eq!(differing(KV_TOKENS, &[("1000", 1), ("1010", 1), ("500", 1)]), ["500"]);
    }
}
