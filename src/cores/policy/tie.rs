//! The tie-break hash, which keeps prefill hosts with the same view from all choosing the same decode host: FNV-1a over
//! the names, then the SplitMix64 finalizer. It must never change, because a replay has to break ties as the recorded
//! run did.

use seam_types::model::{NodeName, PathId, RequestId};

use super::candidate::Target;

const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;

/// Returns the tie-break seed for one request on one node.
pub(super) fn of_request(seed: u64, node: &NodeName, request: &RequestId) -> u64 {
    let hash = feed(FNV_OFFSET ^ spread(seed), node.as_str().as_bytes());
    feed(hash, request.as_str().as_bytes())
}

/// Returns the tie-break key of `target` under the seed `tie`.
pub(super) fn of_target(tie: u64, target: &Target) -> u32 {
    let mut hash = feed(FNV_OFFSET ^ tie, target.pool.as_str().as_bytes());
    if let Some(node) = &target.node {
        hash = feed(hash, node.as_str().as_bytes());
    }
    if let Some(path) = &target.path {
        hash = feed(hash, path.rail.as_str().as_bytes());
        hash = feed(hash, path.backend.as_str().as_bytes());
    }
    (spread(hash) >> 32) as u32
}

/// Returns a path's position in the probe order of a host with this seed.
pub(crate) fn of_path(seed: u64, path: &PathId) -> u64 {
    let mut hash = FNV_OFFSET ^ spread(seed);
    for name in [path.source.as_str(), path.destination.as_str(), path.rail.as_str(), path.backend.as_str()] {
        hash = feed(hash, name.as_bytes());
    }
    spread(hash)
}

/// Hashes `bytes` with FNV-1a, followed by a separator. The separator keeps "ab", "c" apart from "a", "bc".
#[inline]
fn feed(mut hash: u64, mut bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME);
    // Unrolled: names are short, and a bytewise loop would cost as much as the hashing.
    while let [a, b, c, d, rest @ ..] = bytes {
        hash = step(step(step(step(hash, a), b), c), d);
        bytes = rest;
    }
    let hash = match bytes {
        [a, b, c] => step(step(step(hash, a), b), c),
        [a, b] => step(step(hash, a), b),
        [a] => step(hash, a),
        _ => hash,
    };
    step(hash, &0xff)
}

fn spread(mut hash: u64) -> u64 {
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(node: &str) -> Target {
        Target { pool: "pool".parse().unwrap(), node: Some(node.parse().unwrap()), path: None }
    }

    #[test]
    fn ties_spread_evenly_over_nodes_and_requests() {
        let hosts: Vec<Target> = (0..8).map(|index| target(&format!("d{index}"))).collect();
        let mut taken = [0_u32; 8];
        for node in 0..16 {
            for request in 0..100 {
                let node = NodeName::new(&format!("p{node}")).unwrap();
                let tie = of_request(7, &node, &RequestId::new(&format!("r{request}")).unwrap());
                let first = (0..8).min_by_key(|&index| of_target(tie, &hosts[index])).unwrap();
                taken[first] += 1;
            }
        }
        // 1,600 draws over 8: 200 each, with a standard deviation of 13.
        assert!(taken.iter().all(|&times| (140..260).contains(&times)), "{taken:?}");
    }

    #[test]
    fn the_hash_is_pinned() {
        let node = NodeName::new("p0").unwrap();
        let tie = of_request(1, &node, &RequestId::new("r0").unwrap());
        assert_eq!((tie, of_target(tie, &target("d0"))), (7_053_758_304_347_549_544, 3_009_371_273));
    }
}
