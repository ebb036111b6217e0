//! Converts the entries of routing logs that today's types cannot hold.
//!
//! | stored | written by | read as |
//! | --- | --- | --- |
//! | a snapshot without `config` | 0.3 | a snapshot with the configuration that is inside its state |
//! | the input `Trial`, the result of a trial request | 0.3 | `Tick` |
//! | the input `Transfer`, the time of a KV transfer | 0.3 to 0.5 | `Tick` |
//! | the fields `transfers` and `pairs` of the input `Peer` | gateways with a peer of 0.6 or earlier | nothing |
//! | a sample in the input `Peer` that guesses which transfer has failed | gateways with a peer of 0.7 | nothing |
//!
//! Today's router has no use for these inputs, except that they advance its clock. Each is also returned as it was
//! stored, so that it can still be shown.

use seam_router::Input;
use seam_types::codec;
use seam_types::core::Now;
use serde::Deserialize;
use serde_json::Value;

use crate::routing::{RoutingEntry, Snapshot, StoredEntry};

/// Converts an entry that has failed to decode. Returns `None` if no earlier release wrote such entries.
pub(crate) fn convert(bytes: &[u8]) -> Option<StoredEntry> {
    let mut stored = codec::named_to_json(bytes).ok()?;
    match stored.get_mut("snapshot") {
        Some(snapshot) => convert_snapshot(snapshot),
        None => convert_step(stored.get("step")?),
    }
}

fn convert_snapshot(snapshot: &mut Value) -> Option<StoredEntry> {
    if snapshot.get("config").is_some() {
        return None;
    }
    let lost = snapshot.get("lost")?.as_u64()?;
    let state = snapshot.get_mut("router")?.take();
    let config = Box::new((read_or_default(&state, "/rules"), read_or_default(&state, "/fleet/slowness/thresholds")));
    let entry = RoutingEntry::Snapshot { router: Snapshot::Foreign(state), config, lost };
    Some(StoredEntry { entry, original_input: None })
}

fn read_or_default<'a, T: Deserialize<'a> + Default>(state: &'a Value, pointer: &str) -> T {
    state.pointer(pointer).and_then(|value| T::deserialize(value).ok()).unwrap_or_default()
}

fn convert_step(step: &Value) -> Option<StoredEntry> {
    let input = step.get("input")?;
    if input.get("Trial").is_none() && input.get("Transfer").is_none() {
        return None;
    }
    let now = Now::deserialize(step.get("now")?).ok()?;
    let entry = RoutingEntry::Step { now, input: Input::Tick, decision: None };
    Some(StoredEntry { entry, original_input: Some(input.clone()) })
}

/// Converts a decoded update from a peer gateway. Returns its stored form if some of that has been dropped, and `None`
/// for any other entry.
pub(crate) fn convert_peer_update(entry: &mut RoutingEntry<Snapshot>, bytes: &[u8]) -> Option<Value> {
    let RoutingEntry::Step { input: Input::Peer(_, update), .. } = entry else { return None };
    let input = codec::named_to_json(bytes).ok()?.pointer_mut("/step/input")?.take();
    let stored = input.pointer("/Peer/1")?;
    let mut has_dropped = stored.get("transfers").is_some() || stored.get("pairs").is_some();
    if let Some(Value::Array(samples)) = stored.get("samples") {
        let mut guesses = samples.iter().map(is_guess);
        update.samples.retain(|_| guesses.next() != Some(true));
        has_dropped |= update.samples.len() < samples.len();
    }
    if has_dropped { Some(input) } else { None }
}

/// Whether a sample reports a failure that its gateway has not attributed by group tests.
fn is_guess(sample: &Value) -> bool {
    let Some(Value::Object(outcome)) = sample.get("outcome") else { return false };
    let symptom = outcome.values().find_map(|late| late.get("symptom")?.as_str());
    matches!(symptom, Some("failed" | "possibly_failed")) && sample.get("tests_groups") != Some(&Value::Bool(true))
}

#[cfg(test)]
mod tests {
    use seam_router::Rules;
    use serde_json::json;

    use super::*;
    use crate::Header;

    fn read(stored: &Value) -> Option<StoredEntry> {
        let mut bytes = Vec::new();
        codec::append_named("entry", stored, &mut bytes).unwrap();
        crate::routing::decode(
            &bytes,
            &Header { build: "0.3.0".to_owned(), ..crate::tests::header() },
            &mut Default::default(),
        )
        .ok()
    }

    fn step(input: &Value) -> Value {
        json!({"step": {"now": Now { wall_ms: 7, ..Now::default() }, "input": input, "decision": null}})
    }

    #[test]
    fn a_snapshot_without_a_configuration_gives_the_one_in_its_state() {
        let rules = Rules { retries: 7, ..Rules::default() };
        let state = json!({"rules": rules, "fleet": {"engines": "of an unknown shape"}});
        let stored = read(&json!({"snapshot": {"router": state, "lost": 3}})).unwrap();
        let RoutingEntry::Snapshot { router, config, lost: 3 } = stored.entry else { panic!("{stored:?}") };
        assert!(matches!(&router, Snapshot::Foreign(shown) if *shown == state));
        assert_eq!(*router.into_router(config).rules(), rules);
        assert!(read(&json!({"snapshot": {"router": state, "config": "damaged", "lost": 3}})).is_none());
    }

    #[test]
    fn a_retired_input_only_advances_the_clock_and_is_shown_as_stored() {
        let trial = json!({"Trial": {"endpoint": {"engine": 1, "rank": 0}, "is_answered": true}});
        let transfer = json!({"Transfer": {"prefill": "p0", "decode": "d0", "handover": {"bytes": 9}}});
        for input in [trial, transfer] {
            let StoredEntry { entry, original_input } = read(&step(&input)).unwrap();
            assert!(matches!(entry, RoutingEntry::Step { now: Now { wall_ms: 7, .. }, input: Input::Tick, .. }));
            assert_eq!(original_input, Some(input));
        }
        assert!(read(&step(&json!({"Unknown": {}}))).is_none());
    }

    #[test]
    fn a_peer_update_with_retired_fields_is_read_and_is_shown_as_stored() {
        for (field, is_retired) in [("transfers", true), ("pairs", true), ("samples", false)] {
            let input = json!({"Peer": ["g1", {"hash_version": 1, field: []}]});
            let StoredEntry { entry, original_input } = read(&step(&input)).unwrap();
            let RoutingEntry::Step { input: Input::Peer(_, update), .. } = entry else { panic!("{entry:?}") };
            assert_eq!(update.hash_version, 1);
            assert_eq!(original_input, is_retired.then_some(input));
        }
    }

    #[test]
    fn a_peers_guess_about_a_failed_transfer_is_dropped() {
        for (symptom, tests_groups, kept) in
            [("failed", true, 1), ("slow", false, 1), ("failed", false, 0), ("possibly_failed", false, 0)]
        {
            let end = json!({"engine": "p0", "process": 1, "rank": 0});
            let time = std::time::Duration::from_millis(9);
            let late = json!({
                "symptom": symptom, "tokens": 9, "took": time, "limit": time, "usual": time, "reference": "past",
                "is_confirmed": true,
            });
            let mut sample = json!({
                "sequence": 1, "transfer": {"gateway": 1, "number": 1}, "from": end, "to": end, "age_ms": 9,
                "outcome": {"late": late},
            });
            if tests_groups {
                sample["tests_groups"] = true.into();
            }
            let stored = read(&step(&json!({"Peer": ["g1", {"samples": [sample]}]}))).unwrap();
            let RoutingEntry::Step { input: Input::Peer(_, update), .. } = stored.entry else { panic!("{stored:?}") };
            assert_eq!((update.samples.len(), stored.original_input.is_some()), (kept, kept == 0), "{symptom}");
        }
    }
}
