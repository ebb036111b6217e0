//! Classes, lines and deadlines, in a fleet with eight places.

use super::*;

const BATCH: Class = Class { urgency: 20, leaves: 0.25 };
const INTERACTIVE: Class = Class { urgency: 70, leaves: 0.0 };

/// A short request, and the kind of its first step.
fn comes(fleet: &mut Fleet, now: Mono, class: Class) -> (Life, String) {
    let mut life = life("a", RULES).within(class, None);
    let step = shown(&life.begin(now, fleet));
    (life, step)
}

fn served(fleet: &mut Fleet, class: Class, count: usize) -> Vec<Life> {
    let lives = (0..count).map(|_| comes(fleet, NOW, class));
    lives.inspect(|(_, step)| assert!(step.starts_with("alone"), "{step}")).map(|(life, _)| life).collect()
}

fn looks(life: &mut Life, fleet: &mut Fleet, after_ms: u64) -> String {
    shown(&life.next(NOW.plus_ms(after_ms), fleet, Told::Waited))
}

#[test]
fn batch_leaves_the_reserve_of_places_and_of_kv_free() {
    let mut few_places = fleet();
    served(&mut few_places, BATCH, 6);
    let mut little_kv = fleet();
    for name in ["d0", "d1"] {
        let mut card = card(Role::Decode);
        (card.load.running, card.load.kv_tokens_free) = (1, 24_000);
        little_kv.card(NOW, &node(name), card);
    }
    for mut fleet in [few_places, little_kv] {
        assert_eq!(comes(&mut fleet, NOW, BATCH).1, "wait");
        served(&mut fleet, INTERACTIVE, 2);
    }
}

#[test]
fn a_free_place_goes_to_the_most_urgent_and_then_to_who_came_first() {
    let (mut fleet, batch) = (fleet(), Class { leaves: 0.01, ..BATCH });
    let mut running = served(&mut fleet, batch, 8);
    let [mut first, mut second, mut urgent] = [batch, batch, INTERACTIVE].map(|class| comes(&mut fleet, NOW, class).0);
    running[0].leave(&mut fleet);
    assert_eq!(
        [&mut second, &mut first, &mut urgent].map(|life| looks(life, &mut fleet, 0)),
        ["wait", "wait", "alone d0"]
    );
    urgent.leave(&mut fleet);
    assert_eq!([&mut second, &mut first].map(|life| looks(life, &mut fleet, 0)), ["wait", "alone d0"]);
    running.iter_mut().chain([&mut first, &mut second]).for_each(|life| life.leave(&mut fleet));
    assert!(fleet.is_idle());
}

#[test]
fn a_full_line_of_batch_work_is_not_that_of_others() {
    let mut fleet = fleet();
    served(&mut fleet, INTERACTIVE, 8);
    let waiting = (0..9_000).filter(|_| comes(&mut fleet, NOW, BATCH).1 == "wait").count();
    assert_eq!((waiting, comes(&mut fleet, NOW, INTERACTIVE).1.as_str()), (8_192, "wait"));
}

#[test]
fn once_batch_has_waited_in_vain_the_rest_is_told_soon_until_that_is_over() {
    for (class, then) in [(BATCH, "503 engines_full"), (INTERACTIVE, "wait")] {
        let mut fleet = fleet();
        served(&mut fleet, INTERACTIVE, 8);
        let [mut first, mut second] = [0, 20_000].map(|ms| comes(&mut fleet, NOW.plus_ms(ms), class).0);
        assert_eq!(looks(&mut second, &mut fleet, 29_000), "wait");
        assert_eq!(looks(&mut first, &mut fleet, 30_000), "503 engines_full");
        assert_eq!(looks(&mut second, &mut fleet, 30_000), then);
        let (mut later, _) = comes(&mut fleet, NOW.plus_ms(35_000), class);
        assert_eq!(looks(&mut later, &mut fleet, 45_000), "wait");
    }
}

#[test]
fn what_cannot_make_its_deadline_is_not_begun() {
    let mut fleet = fleet();
    let new = |letter: char| life(&letter.to_string().repeat(4_000), RULES);
    let computed = || Told::Computed(Ok(()), Some(Ok(place("d0"))));
    for letter in 'a'..='f' {
        let mut life = new(letter).within(INTERACTIVE, Some(NOW.plus_ms(400)));
        assert!(shown(&life.begin(NOW, &mut fleet)).starts_with("prefill"), "no pace is known yet");
        assert_eq!(shown(&life.next(NOW.plus_ms(500), &mut fleet, computed())), "504 deadline_exceeded");
    }
    assert!(fleet.is_idle());
    let begins = |letter, now: Mono, ms| {
        matches!(
            new(letter).within(INTERACTIVE, Some(now.plus_ms(ms))).begin(now, &mut fleet.clone()),
            Step::Prefill { .. }
        )
    };
    assert!(!begins('z', NOW.plus_ms(500), 400) && begins('z', NOW.plus_ms(500), 600));
    assert!(begins('a', NOW.plus_ms(500), 400), "cached");
    assert!(begins('z', NOW.plus_ms(31_000), 400), "the pace is forgotten");
    assert_eq!(fleet.soonest_ms(NOW.plus_ms(500), &ask(&"z".repeat(400_000))), 1_000, "far beyond what was seen");

    served(&mut fleet, INTERACTIVE, 8);
    let mut waiting = life("a", RULES).within(BATCH, Some(NOW.plus_ms(700)));
    assert_eq!(waiting.begin(NOW, &mut fleet), Step::Wait(NOW.plus_ms(700)));
    assert_eq!(looks(&mut waiting, &mut fleet, 700), "504 deadline_exceeded");
}
