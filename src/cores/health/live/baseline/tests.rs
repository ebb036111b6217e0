use super::*;

const MB: u64 = 1_000_000;

fn at(s: u64) -> Mono {
    Mono(0).plus_ms(s * 1_000)
}

/// A path that took `ms` for each of `count` transfers of this size.
fn path(count: usize, bytes: u64, ms: f64) -> Baseline {
    let mut baseline = Baseline::default();
    for _ in 0..count {
        baseline.record(at(0), Size::new(bytes, 0), ms, false);
    }
    baseline
}

fn expected(baselines: &[&Baseline], s: u64, bytes: u64) -> Option<Expected> {
    Expected::of(baselines, at(s), Size::new(bytes, 0))
}

#[test]
fn the_time_grows_with_size_and_load_but_keeps_its_fixed_part() {
    let past = path(16, MB, 30.0);
    let usual_ms = |bytes, concurrent| Expected::of(&[&past], at(1), Size::new(bytes, concurrent)).unwrap().usual_ms;
    assert_eq!(usual_ms(MB, 0), 30.0);
    assert_eq!(usual_ms(2 * MB, 0), 60.0);
    assert_eq!(usual_ms(MB, 2 * MB), 90.0);
    assert_eq!(usual_ms(MB / 10, 0), 30.0, "all 30 ms may be overhead");
    assert_eq!(expected(&[&past], 1, 100 * MB), None, "so distant a size is not judged");
}

#[test]
fn distant_sizes_are_left_out_when_near_ones_are_known() {
    let small = path(16, MB / 100, 1.0);
    let large = path(16, 30 * MB, 200.0);
    assert_eq!(expected(&[&small, &large], 1, 30 * MB).unwrap().tail_ms, 200.0);
    assert_eq!(expected(&[&small, &large], 1, MB / 100).unwrap().tail_ms, 1.0);
}

#[test]
fn paths_that_were_slow_from_the_start_do_not_set_the_expected_time() {
    let fast = path(16, MB, 10.0);
    let slow = path(16, MB, 50.0);
    assert_eq!(expected(&[&slow, &slow, &fast], 1, MB).unwrap().tail_ms, 10.0);
    let lucky = path(1, MB, 10.0);
    assert_eq!(expected(&[&slow, &slow, &lucky], 1, MB).unwrap().tail_ms, 50.0, "one fast transfer proves little");
}

#[test]
fn few_samples_widen_the_tail() {
    let tail_ms = |count| expected(&[&path(count, MB, 10.0)], 1, MB).map(|expected| expected.cautious_tail_ms());
    assert_eq!([0, 1, 4, 16].map(tail_ms), [None, Some(40.0), Some(20.0), Some(10.0)]);
}

#[test]
fn an_outlier_counts_after_its_probation_unless_it_was_a_fault() {
    let mut past = path(4, MB, 10.0);
    past.record(at(1), Size::new(MB, 0), 90.0, true);
    assert_eq!(expected(&[&past], 60, MB).unwrap().tail_ms, 10.0, "no ordinary transfer has followed");
    for _ in 0..PROBATION_TRANSFERS {
        past.record(at(2), Size::new(MB, 0), 10.0, false);
    }
    assert_eq!(expected(&[&past], 10, MB).unwrap().tail_ms, 10.0);
    assert_eq!(expected(&[&past], 11, MB).unwrap().tail_ms, 90.0);
    past.drop_recent_outliers(at(5));
    assert_eq!(expected(&[&past], 11, MB).unwrap().tail_ms, 10.0);
}

#[test]
fn a_baseline_is_bounded_keeps_every_size_and_expires() {
    let mut past = Baseline::default();
    let sizes: Vec<u64> = (5..17).map(|class| 4_u64.pow(class)).collect();
    for &bytes in &sizes {
        for _ in 0..100 {
            past.record(at(0), Size::new(bytes, 0), 1.0, false);
        }
    }
    assert_eq!(past.0.len(), MAX_SAMPLES);
    assert!(sizes.iter().all(|&bytes| past.in_class(Size::new(bytes, 0).class()).count() >= 4));
    assert_eq!(expected(&[&past], PROVEN_FOR_MS / 1_000, MB), None);
}
