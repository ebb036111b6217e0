//! Seeded property tests of the estimates: their false alarms, and the samples that they need.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use seam_types::model::PathState;
use seam_types::sweep::sweep;

use super::*;
use crate::engines::{EndpointId, EngineId};
use crate::paths::observation::Reference;
use crate::paths::part::{End, Side};

const SEEDS: u64 = 20;
const LIMIT_MS: u64 = 300;

fn late(ms: u64) -> Late {
    let [took, limit, usual] = [ms, LIMIT_MS, 100].map(Duration::from_millis);
    Late {
        symptom: Symptom::Slow,
        tokens: 2_048,
        took,
        limit,
        ranked_limit: None,
        usual,
        reference: Reference::Past,
        is_confirmed: true,
    }
}

fn decode_nic(engine: u32, rank: u16) -> Part {
    Part::Nic(Side::Decode, EndpointId { engine: EngineId(100 + engine), rank })
}

/// A fleet whose transfers take random paths, ten a second.
struct Fleet {
    evidence: Evidence,
    dice: ChaCha8Rng,
    pub now: Mono,
    /// The number of engines per role, of ranks per engine, and of racks.
    shape: (u32, u16, u32),
    /// The share of all transfers that stall at random. The lengths of the stalls have a Pareto distribution.
    noise: f64,
    /// The faulty parts, each with the share of its transfers that it delays by 1 to 2 s.
    faults: Vec<(Part, f64)>,
}

impl Fleet {
    fn warm(seed: u64, shape: (u32, u16, u32), noise: f64) -> Self {
        let (evidence, now, faults) = Default::default();
        let mut fleet = Self { evidence, dice: ChaCha8Rng::seed_from_u64(seed), now, shape, noise, faults };
        (0..300).for_each(|_| _ = fleet.transfer());
        fleet
    }

    fn path(&mut self) -> Path {
        let (engines, ranks, racks) = self.shape;
        let [from, to] = [0, 100].map(|first| {
            let number = self.dice.random_range(0..engines);
            let rank = Some(self.dice.random_range(0..ranks));
            End { engine: EngineId(first + number), rank, has_siblings: ranks > 1, rack: Some((number % racks).into()) }
        });
        Path { model: 0, from, to }
    }

    fn add_late(&mut self, path: Path, late: Late) {
        self.evidence.add_late(TransferId { gateway: 0, number: self.now.0 }, path, self.now, late);
        self.evidence.update(self.now);
    }

    fn transfer(&mut self) -> Path {
        self.transfer_where(|_| true)
    }

    fn transfer_where(&mut self, is_allowed: impl Fn(Path) -> bool) -> Path {
        let path = std::iter::repeat_with(|| self.path()).find(|path| is_allowed(*path)).unwrap();
        self.now = self.now.plus_ms(100);
        if self.faults.iter().any(|(part, share)| path.crosses(*part) && self.dice.random_bool(*share)) {
            let ms = self.dice.random_range(1_000..2_000);
            self.add_late(path, late(ms));
        } else if self.dice.random_bool(self.noise) {
            let ms = LIMIT_MS as f64 / self.dice.random_range(0.1..1.0_f64).powf(1.0 / 1.2);
            self.add_late(path, late(ms as u64));
        } else {
            self.evidence.add_timely(path, self.now, 2_048);
            if self.gray().iter().any(|part| path.crosses(*part)) {
                self.evidence.update(self.now);
            }
        }
        path
    }

    fn gray(&self) -> Vec<Part> {
        self.evidence
            .suspects
            .iter()
            .filter(|(_, it)| it.condition == PathCondition::Gray)
            .map(|(part, _)| *part)
            .collect()
    }

    /// Runs transfers until the part's condition matches `is_gray`, and returns how many of them crossed the part.
    fn samples_until(&mut self, part: Part, is_gray: bool) -> u64 {
        let mut samples = 0;
        while self.gray().contains(&part) != is_gray && samples < 10_000 {
            samples += u64::from(self.transfer().crosses(part));
        }
        samples
    }
}

#[test]
fn noise_raises_no_false_alarm() {
    let shapes = [(1, 1, 1), (1, 8, 1), (2, 8, 1), (4, 1, 2), (24, 1, 1)];
    let cases = shapes.into_iter().flat_map(|shape| [0.002, 0.005, 0.01, 0.03].map(|noise| (shape, noise)));
    for (seed, (shape, noise)) in (0..).zip(cases) {
        let mut fleet = Fleet::warm(seed, shape, noise);
        for _ in 0..sweep(1_000, 10_000) {
            fleet.transfer();
            assert_eq!(fleet.gray(), [], "{shape:?} with noise of {noise}");
        }
    }
}

#[test]
fn a_rarer_fault_needs_more_samples_both_ways() {
    for (share, most_to_find, most_to_clear) in [(1.0, 8, 3), (0.25, 25, 40), (0.1, 65, 110), (0.05, 150, 160)] {
        let mut to_find = Vec::new();
        let mut to_clear = Vec::new();
        let nic = decode_nic(1, 0);
        for seed in 0..SEEDS {
            let mut fleet = Fleet { faults: vec![(nic, share)], ..Fleet::warm(seed, (4, 1, 1), 0.0) };
            to_find.push(fleet.samples_until(nic, true));
            (0..400).for_each(|_| _ = fleet.transfer());
            fleet.faults.clear();
            to_clear.push(fleet.samples_until(nic, false));
            assert_eq!(fleet.gray(), [], "seed {seed}: a repair leaves no smaller finding");
        }
        let medians = [to_find, to_clear].map(|mut all| *all.select_nth_unstable(SEEDS as usize / 2).1);
        assert!(medians[0] <= most_to_find && medians[1] <= most_to_clear, "{share}: {medians:?}");
    }
}

#[test]
fn the_faulty_parts_are_gray_and_no_others() {
    let steady = |parts: &[Part]| Vec::from_iter(parts.iter().map(|part| (*part, 1.0)));
    for (shape, faults) in [
        ((1, 8, 1), steady(&[decode_nic(0, 3)])),
        ((1, 8, 1), steady(&[decode_nic(0, 3), decode_nic(0, 5)])),
        ((4, 1, 1), steady(&[decode_nic(0, 0), decode_nic(1, 0)])),
        ((2, 8, 1), steady(&[Part::Engine(Side::Prefill, EngineId(1))])),
        ((4, 1, 1), steady(&[Part::Pair((EngineId(1), EngineId(102)))])),
        ((16, 1, 4), steady(&[Part::Uplink { rack: 2 }])),
        ((16, 1, 4), steady(&[Part::Racks(1, 2)])),
        ((16, 1, 1), steady(&[Part::Fabric { model: 0 }])),
        ((4, 1, 1), vec![(decode_nic(1, 0), 0.25)]),
    ] {
        for seed in 0..sweep(1, SEEDS / 4) {
            let mut fleet = Fleet { faults: faults.clone(), ..Fleet::warm(seed, shape, 0.005) };
            (0..300).for_each(|_| _ = fleet.transfer());
            assert_eq!(fleet.gray(), Vec::from_iter(faults.iter().map(|(part, _)| *part)), "seed {seed}");
        }
    }
}

/// Traffic avoids a gray part, so few other transfers can clear the rest of its path. Tests then repeat a late path.
#[test]
fn timely_transfers_over_a_repaired_part_make_no_other_part_of_their_path_gray() {
    let pair = Part::Pair((EngineId(0), EngineId(100)));
    let faults = [((3, 1, 1), pair), ((2, 4, 1), pair), ((2, 4, 1), decode_nic(0, 1)), ((8, 1, 4), Part::Racks(1, 2))];
    for (shape, part) in faults {
        let mut repairs = 0;
        for seed in 0..sweep(2 * SEEDS, 20 * SEEDS) {
            let mut fleet = Fleet { faults: vec![(part, 1.0)], noise: 0.0, ..Fleet::warm(seed, shape, 0.03) };
            let mut late_paths = Vec::new();
            for _ in 0..5 {
                late_paths.push(fleet.transfer_where(|path| path.crosses(part)));
                fleet.now = fleet.now.plus(2 * ONE_STALL);
                for _ in 0..fleet.dice.random_range(0..6) {
                    fleet.transfer_where(|path| !path.crosses(part));
                }
            }
            fleet.evidence.update(fleet.now);
            if fleet.gray() != [part] {
                continue;
            }
            repairs += 1;
            fleet.faults.clear();
            let tested = late_paths[4];
            for _ in 0..200 {
                fleet.transfer_where(|path| path == tested);
                let blamed = fleet.gray().into_iter().find(|gray| *gray != part && tested.crosses(*gray));
                assert_eq!(blamed, None, "{part:?}, seed {seed}");
            }
            assert!(!fleet.gray().contains(&part), "{part:?}, seed {seed}");
        }
        assert!(repairs >= SEEDS, "{part:?} was gray in only {repairs} runs");
    }
}

const SENDER: Part = Part::Engine(Side::Prefill, EngineId(0));
const RECEIVER: Part = Part::Engine(Side::Decode, EngineId(100));

/// Helpers for a fleet of one prefill and one decode engine, with eight ranks each.
impl Fleet {
    /// Lets enough time pass that no earlier stall explains the next transfer.
    fn next_between(&mut self, from: u16, to: u16) -> Path {
        self.now = self.now.plus(2 * ONE_STALL);
        let path = self.path();
        Path { from: End { rank: Some(from), ..path.from }, to: End { rank: Some(to), ..path.to }, ..path }
    }

    fn late_between(&mut self, from: u16, to: u16, late: Late) {
        let path = self.next_between(from, to);
        self.add_late(path, late);
    }

    fn timely_between(&mut self, from: u16, to: u16) {
        let path = self.next_between(from, to);
        self.evidence.add_timely(path, self.now, 2_048);
        self.evidence.update(self.now);
    }

    /// Builds a fleet in which only the path from rank 0 to rank 0 has been timely. The fault could lie in the other
    /// ranks of either engine.
    fn with_one_good_path() -> Self {
        let mut fleet = Self::warm(0, (1, 8, 1), 0.0);
        (1..8).for_each(|rank| fleet.late_between(rank, rank, late(1_000)));
        (0..4).for_each(|_| fleet.timely_between(0, 0));
        fleet
    }
}

#[test]
fn only_a_similar_delay_brings_back_the_suspicion_of_a_repaired_fault() {
    for (ms, is_back) in [(LIMIT_MS + 20, false), (1_500, true)] {
        let nic = decode_nic(1, 0);
        let mut fleet = Fleet { faults: vec![(nic, 1.0)], ..Fleet::warm(0, (4, 1, 1), 0.0) };
        (0..100).for_each(|_| _ = fleet.transfer());
        fleet.faults.clear();
        fleet.samples_until(nic, false);
        let path = std::iter::repeat_with(|| fleet.path()).find(|path| path.crosses(nic)).unwrap();
        fleet.now = fleet.now.plus_ms(5_000);
        fleet.add_late(path, late(ms));
        let late_transfers = fleet.evidence.suspects.get(&nic).map_or(0, |it| it.paths.len());
        assert_eq!(late_transfers > 1, is_back, "{ms} ms");
    }
}

#[test]
fn some_part_stays_gray_while_the_blame_moves_to_smaller_parts() {
    for seed in 0..SEEDS {
        let faults = Vec::from_iter((5..8).map(|rank| (decode_nic(0, rank), 1.0)));
        let mut fleet = Fleet { faults, ..Fleet::warm(seed, (1, 8, 1), 0.0) };
        let mut was_gray = false;
        for number in 0..150 {
            fleet.transfer();
            let is_gray = !fleet.gray().is_empty();
            assert!(is_gray || !was_gray, "seed {seed}: a gap at transfer {number}");
            was_gray = is_gray;
        }
        assert_eq!(fleet.gray(), Vec::from_iter((5..8).map(|rank| decode_nic(0, rank))), "seed {seed}");
    }
}

#[test]
fn a_late_transfer_of_a_rank_that_seemed_spared_moves_the_blame_to_the_other_engine() {
    for ((from, to), expected) in [((3, 0), SENDER), ((0, 3), RECEIVER)] {
        let mut fleet = Fleet::with_one_good_path();
        fleet.late_between(from, to, late(1_000));
        assert_eq!(fleet.gray(), [expected]);
        assert!(fleet.evidence.suspects[&expected].is_partial);
    }
}

#[test]
fn a_rank_stays_spared_until_its_delay_is_confirmed_and_is_then_tested_first() {
    let mut fleet = Fleet::with_one_good_path();
    fleet.late_between(3, 0, late(1_000));
    fleet.late_between(0, 5, Late { is_confirmed: false, ..late(1_000) });
    assert!(fleet.evidence.suspects[&SENDER].is_partial);
    fleet.evidence.revise(TransferId { gateway: 0, number: fleet.now.0 }, late(1_000));
    let nic = |rank| Part::Nic(Side::Prefill, EndpointId { engine: EngineId(0), rank });
    assert_eq!(fleet.evidence.is_section_late(SENDER, nic(0)), Some(true));
    let outlook = |fleet: &Fleet, rank| fleet.evidence.rank_outlook(SENDER, nic(rank), Mono(0));
    assert_eq!([outlook(&fleet, 0), outlook(&fleet, 1)], [RankOutlook::Timely, RankOutlook::Late]);
    fleet.late_between(0, 6, late(1_000));
    assert_eq!(outlook(&fleet, 0), RankOutlook::Late);
}

#[test]
fn one_stall_is_no_finding_however_many_transfers_it_delays() {
    let mut fleet = Fleet::warm(0, (4, 1, 1), 0.0);
    let to = fleet.path().to;
    for left_ms in (400..2_000).rev().step_by(20) {
        fleet.now = fleet.now.plus_ms(20);
        let path = Path { to, ..fleet.path() };
        fleet.add_late(path, late(left_ms));
    }
    assert_eq!((fleet.gray(), fleet.evidence.suspects.is_empty()), (vec![], false));
    fleet.evidence.update(fleet.now.plus(SUSPECT_FOR + ONE_STALL));
    assert!(fleet.evidence.suspects.is_empty());
}

#[test]
fn the_state_is_bounded_however_many_transfers_are_late() {
    let mut fleet = Fleet::warm(0, (64, 8, 1), 0.0);
    for number in 0..2 * MAX_LATE as u64 {
        let path = fleet.path();
        fleet.evidence.add_late(TransferId { gateway: 0, number }, path, fleet.now, late(1_000));
    }
    assert_eq!((fleet.evidence.len(), fleet.evidence.dropped), (MAX_LATE, MAX_LATE as u64));
    fleet.evidence.update(fleet.now.plus(2 * MEMORY));
    assert_eq!((fleet.evidence.len(), fleet.evidence.tallies.len()), (0, 0));
}

#[test]
fn the_score_rises_with_the_share_and_the_length_of_delays() {
    let harm = |late: Late, percent: u64| Harm::of(std::iter::repeat_n(&late, percent as usize), 100 - percent);
    assert!([2, 5, 20, 50, 100].map(|percent| harm(late(1_500), percent).gfs()).is_sorted_by(|a, b| a < b));
    assert!([350, 700, 1_500, 9_000].map(|ms| harm(late(ms), 20).gfs()).is_sorted_by(|a, b| a < b));
    let failed = Late { symptom: Symptom::Failed, ..late(LIMIT_MS) };
    let states = [harm(late(350), 100), harm(late(1_000), 100), harm(failed, 100)].map(|it| it.health(it.gfs()).state);
    assert_eq!(states, [PathState::DegradedUsable, PathState::DegradedRestricted, PathState::QuarantineCandidate]);
}
