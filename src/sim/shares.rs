//! Max-min fair bandwidth sharing, which congestion control approximates in the long run.

/// Computes each flow's max-min fair rate by progressive filling. A flow is given as the links that it crosses, with
/// their capacities. A flow that is bottlenecked on one link leaves its unused share of other links to the other flows.
pub(super) fn fair<L: Copy + PartialEq, const N: usize>(flows: &[[(L, f64); N]]) -> Vec<f64> {
    // Per link: the remaining capacity, and the number of flows that have no rate yet.
    let mut links: Vec<(L, f64, u32)> = Vec::new();
    for &(link, capacity) in flows.iter().flatten() {
        match links.iter_mut().find(|(known, ..)| *known == link) {
            Some((.., open)) => *open += 1,
            None => links.push((link, capacity, 1)),
        }
    }
    let mut rates = vec![None; flows.len()];
    loop {
        let parts =
            links.iter().filter(|(.., open)| *open > 0).map(|&(link, left, open)| (link, left / f64::from(open)));
        let Some((narrowest, part)) = parts.min_by(|one, other| one.1.total_cmp(&other.1)) else { break };
        for (flow, rate) in flows.iter().zip(&mut rates) {
            let crosses = |link: L| flow.iter().any(|(its, _)| *its == link);
            if rate.is_none() && crosses(narrowest) {
                *rate = Some(part);
                for (_, left, open) in links.iter_mut().filter(|(link, ..)| crosses(*link)) {
                    *left = (*left - part).max(0.0);
                    *open -= 1;
                }
            }
        }
    }
    rates.into_iter().map(Option::unwrap_or_default).collect()
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn a_flow_bottlenecked_elsewhere_leaves_its_share_to_the_others() {
        let flows = [[('p', 100.0), ('a', 10.0)], [('p', 100.0), ('b', 100.0)], [('p', 100.0), ('c', 100.0)]];
        assert_eq!(fair(&flows), [10.0, 45.0, 45.0]);
    }

    #[test]
    fn no_link_is_overloaded_and_every_flow_has_a_bottleneck() {
        let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
        for _ in 0..200 {
            let links: Vec<(usize, f64)> = (0..8).map(|link| (link, rng.random_range(1.0..100.0))).collect();
            let flows: Vec<_> =
                (0..12).map(|_| [links[rng.random_range(0..4)], links[rng.random_range(4..8)]]).collect();
            let rates = fair(&flows);
            let on =
                |link| flows.iter().zip(&rates).filter(move |(flow, _)| flow.contains(&link)).map(|(_, rate)| *rate);
            assert!(links.iter().all(|&link| on(link).sum::<f64>() < link.1 + 1e-9));
            for (flow, rate) in flows.iter().zip(&rates) {
                let is_bottleneck = |&link: &(usize, f64)| {
                    on(link).sum::<f64>() > link.1 - 1e-9 && on(link).all(|its| its < rate + 1e-9)
                };
                assert!(flow.iter().any(is_bottleneck));
            }
        }
    }
}
