//! The losses that a search allows. Each has a bound, and must still occur.

use std::collections::BTreeMap;

use crate::judge::{Detail, Loss};

/// Each line is `SEED LOSS <= BOUND: CAUSE`.
pub(crate) const KNOWN_LOSSES: &str = include_str!("known-losses.txt");

/// Prints the losses of a seed that `list` allows, and returns a line for each difference from it.
pub(crate) fn compare(
    list: &str,
    seed: u64,
    losses: &BTreeMap<Loss, Detail>,
    causes: &BTreeMap<Loss, &str>,
) -> Vec<String> {
    let mut listed = BTreeMap::new();
    for line in list.lines().filter_map(|line| line.strip_prefix(&format!("{seed} "))) {
        let parsed = line.split_once(" <= ").and_then(|(loss, rest)| {
            let (bound, cause) = rest.split_once(": ")?;
            Some((loss, (bound.parse::<f64>().ok()?, cause)))
        });
        let Some((loss, entry)) = parsed else {
            return vec![format!("known-losses.txt: found '{seed} {line}', allowed SEED LOSS <= BOUND: CAUSE")];
        };
        listed.insert(loss, entry);
    }
    let mut differences = Vec::new();
    for (loss, Detail { size, text }) in losses {
        let line = format!("{seed} {loss:?}: {text}");
        match listed.remove(format!("{loss:?}").as_str()) {
            Some((bound, cause)) if *size <= bound => println!("{line} (known: {cause})"),
            Some((bound, _)) => differences.push(format!("{line} (above its bound of {bound})")),
            None => differences.push(format!("{line} (probably: {})", causes.get(loss).unwrap_or(&"unknown"))),
        }
    }
    differences
        .extend(listed.keys().map(|loss| format!("{seed} {loss} no longer loses: remove it from known-losses.txt")));
    differences
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_that_is_new_has_grown_or_is_gone_is_a_difference() {
        for (seed, size, expected) in [(7, Some(9), 0), (7, Some(10), 1), (7, None, 1), (8, Some(1), 1), (8, None, 0)] {
            let losses = BTreeMap::from_iter(size.map(|size| (Loss::Failures, Detail::count(size, String::new()))));
            assert_eq!(compare("7 Failures <= 9: a cause", seed, &losses, &BTreeMap::new()).len(), expected);
        }
    }
}
