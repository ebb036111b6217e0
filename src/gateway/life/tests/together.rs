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
        assert_eq!(shown(&life.next(NOW, &mut fleet, Told::Computed(Err(failure), None))), "503 no_way");
        assert_eq!((is_taken(&mut fleet, 0), fleet.is_idle()), (may_write, true));
    }
}
