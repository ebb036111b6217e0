//! Replay differences are reported field by field.

use std::sync::Arc;

use seam_cores::health;
use seam_journal::{Entry, Input, Part, Said, Snapshot};
use seam_lab::replay::journal::{Lost, Wrong};

use super::recorder::{STORY, differences, turns, verify, write, write_as};

/// The index of the first step that matches `wanted`.
fn find(entries: &[Entry], wanted: impl Fn(&seam_journal::Turn) -> bool) -> usize {
    entries.iter().position(|entry| matches!(entry, Entry::Turn(turn) if wanted(turn))).unwrap()
}

fn turn_mut(entry: &mut Entry) -> &mut seam_journal::Turn {
    let Entry::Turn(turn) = entry else { panic!("{entry:?}") };
    turn
}

#[test]
fn a_changed_decision_is_reported_by_field_and_the_core_resumes_at_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let mut segments = STORY.segments(&[STORY.tape.len() * 3 / 4]);
    let decided = |said: &Said| matches!(said, Said::Decided(record) if record.candidates.len() > 1);
    let at = find(&segments[0], |turn| turn.said.iter().any(decided));
    let turn = turn_mut(&mut segments[0][at]);
    let said = turn.said.iter_mut().find(|said| decided(said)).unwrap();
    let Said::Decided(record) = said else { panic!("{said:?}") };
    let mut changed = (**record).clone();
    changed.candidates[1].gfs += 0.125;
    changed.candidates[0].health.p99_latency_ms = 7.5;
    changed.attempt = 3;
    *record = Arc::new(changed);
    write(dir.path(), "n0", &segments);
    let report = verify(&[dir.path()]);
    let policy = &report.lives[0].cores[1];
    assert_eq!((report.differences(), policy.differences), (1, 1));
    assert_eq!(policy.not_verifiable.keys().collect::<Vec<_>>(), [&Lost::Difference]);
    assert_eq!(policy.verified + policy.unverifiable() + 1, policy.turns);
    assert!(!report.is_identical());
    let Some(Wrong::Said { fields, .. }) = policy.first_difference.as_ref().map(|found| &found.wrong) else {
        panic!("{policy:?}")
    };
    let names: Vec<&str> = fields.iter().map(|field| field.field.as_str()).collect();
    assert!(names.contains(&"attempt") && names.contains(&"candidates[1].gfs"), "{names:?}");
    let text = differences(&report, dir.path());
    assert!(text.contains("attempt: 3 recorded, 1 replayed"), "{text}");
    for part in [Part::Health, Part::Ledger, Part::Mesh] {
        assert_eq!(turns(&report, part).2, 0, "{part}");
    }
}

#[test]
fn for_another_build_only_recorded_outputs_are_compared_and_changes_are_notes() {
    let dir = tempfile::tempdir().unwrap();
    let mut segments = STORY.segments(&[STORY.tape.len() / 3, STORY.tape.len() * 2 / 3]);
    let mut expected = Vec::new();
    for segment in &mut segments {
        for entry in segment.iter_mut() {
            if let Entry::Turn(turn) = entry {
                // The other outputs are recorded only as a digest, which another build cannot compare.
                turn.digest ^= 1;
            }
        }
        let chosen = |said: &Said| matches!(said, Said::Decided(record) if record.chosen.is_some());
        let at = find(segment, |turn| turn.said.iter().any(chosen));
        let turn = turn_mut(&mut segment[at]);
        let said = turn.said.iter_mut().find(|said| chosen(said)).unwrap();
        let Said::Decided(record) = said else { panic!("{said:?}") };
        let mut changed = (**record).clone();
        let chosen = changed.chosen.as_mut().unwrap();
        let today = chosen.node.replace("d7".parse().unwrap()).unwrap();
        expected.push(format!("0.1.9+abc decided d7, this build decided {today} (policy core, step "));
        *record = Arc::new(changed);
    }
    write_as("0.1.9+abc", dir.path(), "n0", &segments);
    let report = verify(&[dir.path()]);
    let incarnation = &report.lives[0];
    let lines: Vec<&str> = incarnation.overview.notes.iter().map(|note| note.text.as_str()).collect();
    assert_eq!(lines.len(), expected.len(), "one for each snapshot: {lines:?}");
    assert!(lines.iter().zip(&expected).all(|(line, begin)| line.starts_with(begin)), "{lines:?}");
    assert_eq!((report.differences(), report.departures()), (0, 3));
    assert!(!report.is_identical() && !report.is_damaged());
    let policy = &incarnation.cores[1];
    assert_eq!(policy.not_verifiable.keys().collect::<Vec<_>>(), [&Lost::OtherRules]);
    assert!(policy.verified > 0 && [0, 2, 3].iter().all(|core| incarnation.cores[*core].unverifiable() == 0));
}

#[test]
fn a_changed_digest_says_which_outputs_the_replay_gives() {
    let dir = tempfile::tempdir().unwrap();
    let mut segments = STORY.segments(&[]);
    let at = find(&segments[0], |turn| turn.digest != 0 && turn.said.is_empty() && turn.input.part() == Part::Health);
    turn_mut(&mut segments[0][at]).digest ^= 1;
    write(dir.path(), "n0", &segments);
    let report = verify(&[dir.path()]);
    assert_eq!(report.differences(), 1);
    let text = differences(&report, dir.path());
    assert!(text.contains("outputs replayed: 1 Report; their digest differs from the recorded one"), "{text}");
}

#[test]
fn other_outputs_than_recorded_are_listed_on_both_sides() {
    let dir = tempfile::tempdir().unwrap();
    let mut segments = STORY.segments(&[]);
    let at = find(&segments[0], |turn| matches!(turn.said.as_slice(), [Said::Transition { .. }]));
    turn_mut(&mut segments[0][at]).said = vec![Said::Frozen(true)];
    write(dir.path(), "n0", &segments);
    let text = differences(&verify(&[dir.path()]), dir.path());
    assert!(text.contains("recorded: Frozen(true)\n  replayed: Transition {"), "{text}");
}

#[test]
fn a_snapshot_that_differs_from_the_replayed_core_is_a_difference() {
    let dir = tempfile::tempdir().unwrap();
    let mut segments = STORY.segments(&[STORY.tape.len() / 2]);
    let Entry::Snapshot(Snapshot::Health(snapshot)) = &mut segments[1][0] else { panic!("health comes first") };
    snapshot.reports += 1;
    write(dir.path(), "n0", &segments);
    let report = verify(&[dir.path()]);
    let health = &report.lives[0].cores[0];
    // Replay continues from the recorded snapshot, so its report numbers differ from the recorded ones.
    assert!(health.differences >= 1);
    let found = health.first_difference.as_ref().unwrap();
    assert!(found.input.is_none());
    let text = found.to_string();
    assert!(text.contains("health core, snapshot after step "), "{text}");
    assert!(text.contains("\n    reports: "), "{text}");
}

#[test]
fn an_input_that_was_changed_changes_what_follows() {
    let dir = tempfile::tempdir().unwrap();
    let mut segments = STORY.segments(&[]);
    let at = find(&segments[0], |turn| matches!(turn.input, Input::Health(health::Input::Sample(_))));
    let Input::Health(health::Input::Sample(sample)) = &mut turn_mut(&mut segments[0][at]).input else {
        panic!("expected a sample")
    };
    sample.elapsed_ms += 40.0;
    write(dir.path(), "n0", &segments);
    let report = verify(&[dir.path()]);
    let found = report.lives[0].cores[0].first_difference.as_ref().unwrap();
    assert!(found.input.as_ref().unwrap().starts_with("Sample(Sample { path: "), "{found}");
    assert_eq!(report.differences(), 1);
}

#[cfg(dev_profile)]
#[test]
fn a_core_that_panics_in_the_replay_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut segments = STORY.segments(&[]);
    for entry in &mut segments[0] {
        if let Entry::Snapshot(Snapshot::Ledger(ledger)) = entry {
            let mut text = serde_json::to_value(&**ledger).unwrap();
            text["revision"] = u64::MAX.into();
            **ledger = serde_json::from_value(text).unwrap();
        }
    }
    write(dir.path(), "n0", &segments);
    let report = verify(&[dir.path()]);
    let text = differences(&report, dir.path());
    assert!(text.contains("the core panicked in the replay: attempt to add with overflow"), "{text}");
    assert_eq!(turns(&report, Part::Policy).2, 0, "the other cores still replay");
}
