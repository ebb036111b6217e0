//! The policies `round_robin` and `random`.

use super::*;

/// Three endpoints, of which the first is busy and slow.
fn uneven(policy: Policy, seed: u64) -> Gateway {
    let mut gateway = Gateway { router: Router::new(seed), ..Gateway::empty() };
    let mut slow = worker();
    slow.load.running = 3;
    slow.load.token_time_ms = Some(100.0);
    let mut fast = worker();
    fast.load.token_time_ms = Some(10.0);
    gateway.poll("w0", slow);
    gateway.poll("w1", ranked(fast, 0..2));
    gateway.with_rules(Rules { policy, ..Rules::default() })
}

fn routes(gateway: &mut Gateway, count: usize) -> Vec<String> {
    let demand = long('a');
    (0..count).map(|_| gateway.route(&demand)).collect()
}

const ENDPOINTS: [&str; 3] = ["aggregated w0", "aggregated w1 rank 0", "aggregated w1 rank 1"];

#[test]
fn round_robin_ignores_load_speed_and_cached_prefixes() {
    assert_eq!(routes(&mut uneven(Policy::RoundRobin, 1), 9), ENDPOINTS.repeat(3));
}

#[test]
fn random_is_uniform_and_depends_only_on_the_seed() {
    let steps = routes(&mut uneven(Policy::Random, 1), 900);
    for endpoint in ENDPOINTS {
        let count = steps.iter().filter(|step| *step == endpoint).count();
        assert!((230..370).contains(&count), "{endpoint}: {count}");
    }
    assert!(steps.windows(2).any(|pair| pair[0] == pair[1]), "it is not a rotation");
    assert_eq!(routes(&mut uneven(Policy::Random, 1), 50), steps[..50]);
    assert_ne!(routes(&mut uneven(Policy::Random, 2), 50), steps[..50]);
}

#[test]
fn both_policies_skip_endpoints_that_are_down_or_full_and_retry_failures() {
    for policy in [Policy::RoundRobin, Policy::Random] {
        let mut gateway = uneven(policy, 1);
        gateway.change("w0", |status| status.load.running = 4);
        gateway.change("w1", |status| status.ranks[0].state = State::Stuck);
        assert_eq!(routes(&mut gateway, 20), [ENDPOINTS[2]; 20], "{policy:?}");
        let request = gateway.begin(&short(), ENDPOINTS[2]);
        gateway.change("w0", |status| status.load.running = 0);
        assert_eq!(gateway.next(request, failed(Cause::ServerError)), ENDPOINTS[0], "{policy:?}");
    }
}

#[test]
fn each_leg_has_its_own_policy() {
    let legs = |rules: Rules| {
        let mut gateway = Gateway::direct(two_pairs()).with_rules(rules);
        gateway.change("d0", |status| status.load.running = 3);
        [(); 2].map(|()| {
            let (request, _) = gateway.begin_as(&long('a'), Class::FIRST, None);
            gateway.next(request, prefilled())
        })
    };
    let prefill_rotates = Rules { prefill_policy: Policy::RoundRobin, ..Rules::default() };
    assert_eq!(legs(prefill_rotates), ["decode d1 from p0", "decode d1 from p1"]);
    let decode_rotates = Rules { decode_policy: Policy::RoundRobin, ..Rules::default() };
    assert_eq!(legs(decode_rotates), ["decode d0 from p0", "decode d1 from p0"]);
}

#[test]
fn agents_are_not_asked_under_another_decode_policy() {
    let mut gateway = mesh().with_rules(Rules { decode_policy: Policy::Random, ..Rules::default() });
    let request = gateway.begin(&long('a'), "prefill p0");
    assert_eq!(gateway.query(request), None);
}
