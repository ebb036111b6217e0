//! Compares this build's outputs with the outputs that another build recorded. Only the fields that both builds know
//! are compared.

use std::iter::zip;

use seam_journal::Said;
use seam_types::codec::named_to_json;
use serde_json::Value;

use super::difference::fields;
use super::outputs::short;

/// Describes how `replayed` differs from `recorded`, as two phrases: what was recorded, and what the replay produced.
/// Returns `None` if they agree. The recorded values come from another build, and have only the fields that that build
/// knew.
pub(super) fn departure(recorded: &[impl AsRef<[u8]>], replayed: &[Said]) -> Option<(String, String)> {
    let mut was = recorded.iter().map(|bytes| named_to_json(bytes.as_ref()).unwrap_or_default());
    let mut is = replayed.iter().map(|output| {
        let mut bytes = Vec::new();
        // A value that fails to serialise becomes null, which matches no recorded value.
        output.append_to(&mut bytes).and_then(|()| named_to_json(&bytes)).unwrap_or_default()
    });
    loop {
        match (was.next(), is.next()) {
            (None, None) => return None,
            (Some(was), Some(is)) if alike(&was, &is) => {}
            (was, is) => {
                let recorded_text = describe(was.as_ref());
                let replayed_text = describe(is.as_ref());
                if recorded_text != replayed_text {
                    return Some((recorded_text, replayed_text));
                }
                let (differing, _) = fields(&was, &is);
                let field = differing.iter().find(|field| field.recorded.is_some() && field.replayed.is_some());
                let Some(field) = field else { return Some((recorded_text, "produced a different output".to_owned())) };
                let value = |value: &Option<Value>| value.as_ref().map(Value::to_string).unwrap_or_default();
                let recorded_text = format!("{recorded_text}, {} {}", field.field, value(&field.recorded));
                return Some((recorded_text, value(&field.replayed)));
            }
        }
    }
}

/// Whether two values are the same in the fields that both have.
fn alike(was: &Value, is: &Value) -> bool {
    match (was, is) {
        (Value::Object(was), Value::Object(is)) => {
            let mut common = was.iter().filter_map(|(name, was)| Some((was, is.get(name)?))).peekable();
            // Treat two non-empty objects without a common field as different. An enum variant is an object keyed by
            // its name, so two different variants would otherwise count as alike.
            let comparable = common.peek().is_some() || was.is_empty() || is.is_empty();
            comparable && common.all(|(was, is)| alike(was, is))
        }
        (Value::Array(was), Value::Array(is)) => was.len() == is.len() && zip(was, is).all(|(was, is)| alike(was, is)),
        _ => was == is,
    }
}

/// A short description of an output, such as `decided d1`.
fn describe(output: Option<&Value>) -> String {
    let Some(output) = output else { return "nothing".to_owned() };
    let Some(record) = output.get("Decided") else { return short(&format_args!("{output}")) };
    let text = |value: Option<&Value>| value.and_then(Value::as_str).map(str::to_owned);
    let chosen = record.get("chosen");
    let node = text(chosen.and_then(|chosen| chosen.get("node")));
    match node.or_else(|| text(chosen.and_then(|chosen| chosen.get("pool")))) {
        Some(chosen) => format!("decided {chosen}"),
        None => format!("chose no path ({})", text(record.get("outcome")).unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_shared_fields_are_compared() {
        let was = json!({"Decided": {"id": 1, "chosen": {"node": "d1"}, "gone": true, "list": [{"a": 1}]}});
        let is = json!({"Decided": {"id": 1, "chosen": {"node": "d1", "new": 3}, "list": [{"a": 1, "b": null}]}});
        assert!(alike(&was, &is));
        for other in [
            json!({"Decided": {"id": 2, "chosen": {"node": "d1"}}}),
            json!({"Decided": {"id": 1, "chosen": {"node": "d1"}, "list": []}}),
            json!({"Gone": "p0>d0/r0/quic"}),
            json!("Gone"),
        ] {
            assert!(!alike(&was, &other), "{other}");
        }
    }

    #[test]
    fn departure_names_both_decisions_or_the_first_differing_field() {
        let recorded = |value: Value| {
            let mut bytes = Vec::new();
            seam_types::codec::append_named("output", &value, &mut bytes).unwrap();
            bytes
        };
        let frozen = [Said::Frozen(true)];
        let none: [Vec<u8>; 0] = [];
        assert_eq!(departure(&none, &[]), None);
        assert_eq!(departure(&[recorded(json!({"Frozen": true}))], &frozen), None);
        let both =
            |recorded_text: &str, replayed_text: &str| Some((recorded_text.to_owned(), replayed_text.to_owned()));
        let other = [recorded(json!({"Frozen": false}))];
        assert_eq!(departure(&other, &frozen), both("{\"Frozen\":false}", "{\"Frozen\":true}"));
        assert_eq!(departure(&none, &frozen), both("nothing", "{\"Frozen\":true}"));
        let decided = json!({"Decided": {"chosen": {"node": "d1"}}});
        assert_eq!(departure(&[recorded(decided)], &[]), both("decided d1", "nothing"));
        let refused = json!({"Decided": {"chosen": null, "outcome": "rejected"}});
        assert_eq!(departure(&[recorded(refused)], &[]), both("chose no path (rejected)", "nothing"));
    }
}
