//! Both legs at once.

use super::*;
use crate::engine::{Card, Connector};

fn sglang(role: Role) -> Card {
    let mut card = card(role);
    (card.pairing.connector, card.load.max_sessions) = (Connector::Sglang, 1);
    card
}

/// One pair with one room, and a short request whose legs are under way.
fn begun() -> (Life, Fleet) {
    let (mut life, mut fleet) = (life("a", RULES), Fleet::default());
    fleet.card(NOW, &node("p0"), sglang(Role::Prefill));
    fleet.card(NOW, &node("d0"), sglang(Role::Decode));
    assert_eq!(shown(&life.begin(NOW, &mut fleet)), "place p0");
    assert_eq!(shown(&life.next(NOW, &mut fleet, Told::Placed(Ok(place("d0"))))), "both p0 and d0");
    (life, fleet)
}

fn is_taken(fleet: &mut Fleet, after_ms: u64) -> bool {
    let now = NOW.plus_ms(after_ms);
    fleet.card(now, &node("d0"), sglang(Role::Decode));
    long().demand(now, fleet, &node("p0")).1 == [node("d0")]
}

#[test]
fn a_room_that_is_cancelled_before_its_kv_is_there_stays_taken_for_half_a_minute() {
    for is_there in [false, true] {
        let (mut life, mut fleet) = begun();
        if is_there {
            life.handed_over(NOW, &mut fleet);
        }
        life.cancel(NOW, &mut fleet);
        life.leave(&mut fleet);
        assert_eq!([29_999, 30_000].map(|ms| is_taken(&mut fleet, ms)), [!is_there, false]);
        assert!(fleet.is_idle());
    }
}

#[test]
fn a_prefill_leg_that_breaks_may_still_write_and_one_that_was_not_reached_cannot() {
    for (failure, may_write) in [(broken(), true), (Failure::Unreached(String::new()), false)] {
        let (mut life, mut fleet) = begun();
        assert_eq!(shown(&life.next(NOW, &mut fleet, Told::Computed(Err(failure), None))), "502 engines_failed");
        assert_eq!((is_taken(&mut fleet, 0), fleet.is_idle()), (may_write, true));
    }
}

#[test]
fn a_cancelled_room_is_free_once_its_prefill_engine_has_nothing_left() {
    let (mut life, mut fleet) = begun();
    life.cancel(NOW, &mut fleet);
    life.leave(&mut fleet);
    let mut idle = sglang(Role::Prefill);
    idle.load.is_read = true;
    for (ms, taken) in [(1_000, true), (5_000, false)] {
        fleet.card(NOW.plus_ms(ms), &node("p0"), idle.clone());
        assert_eq!(is_taken(&mut fleet, ms), taken);
    }
}

#[test]
fn a_decode_engine_that_cannot_is_tried_with_another_prefill_engine_and_then_no_more() {
    let (mut life, mut fleet) = begun();
    fleet.card(NOW, &node("p1"), sglang(Role::Prefill));
    let unable = || Told::Failed(Failure::Unable("500".to_owned()));
    assert_eq!(shown(&life.next(NOW, &mut fleet, unable())), "place p1");
    assert_eq!(life.demand(NOW, &fleet, &node("p1")).1, []);
    life.next(NOW, &mut fleet, Told::Placed(Ok(place("d0"))));
    assert_eq!(shown(&life.next(NOW, &mut fleet, unable())), "502 engines_failed");
}

#[test]
fn room_on_a_host_that_fits_no_prefill_engine_is_none() {
    let (_life, mut fleet) = begun();
    fleet.card(NOW, &node("d1"), card(Role::Decode));
    assert!(fleet.is_full(NOW, long().ask()));
    assert_eq!(shown(&long().within(Class { urgency: 20, leaves: 0.2 }, None).begin(NOW, &mut fleet)), "wait");
}

#[test]
fn a_request_counts_once_from_when_its_place_is_asked_for_and_also_without_an_agent() {
    let (_first, mut fleet) = begun();
    let mut without_agent = fleet.clone();
    without_agent.gone(NOW, &node("p0"));
    assert_eq!(shown(&long().begin(NOW, &mut without_agent)), "wait");
    fleet.card(NOW, &node("d1"), sglang(Role::Decode));
    let batch = |()| shown(&long().within(Class { urgency: 20, leaves: 0.2 }, None).begin(NOW, &mut fleet));
    assert_eq!([(); 2].map(batch), ["place p0", "wait"]);
}
