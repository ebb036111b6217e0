//! Adapters that compete for the slots of an endpoint.

use seam_engines::AdapterSlots;

use super::*;

/// Engines that list the adapters a, b and c.
fn with_slots<const N: usize>(engines: [&str; N], count: Option<u32>) -> Gateway {
    let mut status = EngineStatus { has_default_limit: true, ..unlimited(worker()) };
    status.models.extend(["a", "b", "c"].map(|id| Model { parent: Some("m".to_owned()), ..model(id) }));
    status.adapter_slots = count.map(|count| AdapterSlots { count, ..AdapterSlots::default() });
    status.load.is_read = true;
    Gateway::direct(engines.map(|engine| (engine, ranked(status.clone(), 0..1))))
}

impl Gateway {
    fn for_model(&self, model: &str) -> RequestProfile {
        let mut demand = RequestProfile { model: Some(model.into()), ..short() };
        self.fleet().prepare(&mut demand);
        demand
    }

    /// Begins a request for each of these models, and returns their engines.
    fn start_each(&mut self, models: &str) -> String {
        let steps = Vec::from_iter(models.split(' ').map(|model| self.start(&self.for_model(model))));
        steps.join(" ").replace("aggregated ", "")
    }
}

#[test]
fn a_request_goes_where_its_adapter_runs_or_a_slot_is_free() {
    let engines = ["w0", "w1", "w2"];
    assert_eq!(with_slots(engines, Some(1)).start_each("a a b a c b"), "w0 w0 w1 w0 w2 w1");
    assert_eq!(with_slots(engines, Some(3)).start_each("a a b a c b"), "w0 w1 w2 w0 w1 w2", "slots are not scarce");
}

#[test]
fn a_busy_adapter_takes_a_free_slot_elsewhere() {
    let engines = with_slots(["w0", "w1"], Some(1)).start_each(&["a"; 30].join(" "));
    assert_eq!([engines.matches("w0").count(), engines.matches("w1").count()], [15, 15]);
}

#[test]
fn a_slot_is_free_once_its_last_request_has_ended() {
    let mut gateway = with_slots(["w0", "w1"], Some(1));
    assert_eq!(gateway.start_each("a b b"), "w0 w1 w1");
    gateway.end(1);
    gateway.end(2);
    assert_eq!(gateway.start_each("m m m m c"), "w1 w0 w1 w0 w1");
}

#[test]
fn the_adapters_of_other_gateways_count() {
    let mut gateway = with_slots(["w0", "w1"], Some(1));
    gateway.change("w1", |status| {
        status.adapter_slots.as_mut().unwrap().in_use = vec!["unlisted".to_owned(), "a".to_owned()];
    });
    assert_eq!(gateway.start_each("a b"), "w1 w0");
}

#[test]
fn a_running_adapter_makes_way_for_one_that_has_waited_long() {
    let mut gateway = with_slots(["w0", "w1"], Some(1));
    assert_eq!(gateway.start_each("a b c c a"), "w0 w1 w0 w0 w0");
    [0, 1, 4].into_iter().for_each(|request| _ = gateway.send(Input::FirstByte(request)));
    for engine in ["w0", "w1"] {
        gateway.change(engine, |status| status.ranks[0].is_generating = true);
    }
    assert_eq!(gateway.after(10_000).start_each("a"), "w1");
}

#[test]
fn a_wait_for_a_slot_does_not_make_an_engine_full() {
    for (slots, waiting, expected) in [(Some(2), 3, "w0"), (None, 3, "w0"), (Some(2), 6, "wait")] {
        let mut gateway = with_slots(["w0"], slots);
        (0..2).for_each(|at| _ = gateway.stream(&gateway.for_model(["a", "b"][at]), 10));
        (0..waiting).for_each(|at| _ = gateway.start_each(if at < 3 { "c" } else { "a" }));
        for _ in 0..2 {
            gateway.after(500).change("w0", |status| {
                let rank = &mut status.ranks[0];
                rank.load.running = 2;
                rank.load.waiting = waiting;
                rank.is_generating = true;
            });
        }
        assert_eq!(gateway.start_each("a"), expected, "{slots:?} slots, {waiting} waiting");
    }
}
