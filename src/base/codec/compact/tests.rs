use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::base::codec::{Blob, append_named, decode_named, decode_named_compact, decode_named_telling};

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Unit;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Newtype(Option<Box<Value>>);

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged {
    Only { count: u16 },
}

type Numbers = (bool, u8, i8, i32, u64, i64, u128, i128, f32, f64);

/// Has most types of serde's data model.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Value {
    Empty,
    Units((), Unit),
    Numbers(Numbers),
    Text(char, String, Blob),
    Fields { at: SocketAddr, took: Duration },
    Tagged(Tagged),
    Newtype(Newtype),
    List(Vec<Value>),
    Map(BTreeMap<(u8, bool), Value>),
}

fn value() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Empty),
        Just(Value::Units((), Unit)),
        any::<Numbers>().prop_map(Value::Numbers),
        any::<(char, String, Vec<u8>)>().prop_map(|(letter, text, bytes)| Value::Text(letter, text, Blob(bytes))),
        any::<(SocketAddr, Duration)>().prop_map(|(at, took)| Value::Fields { at, took }),
        any::<u16>().prop_map(|count| Value::Tagged(Tagged::Only { count })),
    ];
    leaf.prop_recursive(3, 64, 20, |inner| {
        prop_oneof![
            proptest::option::of(inner.clone()).prop_map(|it| Value::Newtype(Newtype(it.map(Box::new)))),
            vec(inner.clone(), 0..20).prop_map(Value::List),
            btree_map(any::<(u8, bool)>(), inner, 0..20).prop_map(Value::Map),
        ]
    })
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    append_named("value", value, &mut bytes).unwrap();
    bytes
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_value_is_read_back_unless_it_is_cut_short(value in value(), cut: prop::sample::Index) {
        let bytes = encode(&value);
        prop_assert_eq!(&encode(&decode_named_compact::<Value>("value", &bytes).unwrap()), &bytes);
        prop_assert!(decode_named_compact::<Value>("value", &bytes[..cut.index(bytes.len())]).is_err());
    }

    #[test]
    fn damaged_bytes_give_an_error_or_what_rmp_serde_reads(value in value(), at: prop::sample::Index, byte: u8) {
        let mut bytes = encode(&value);
        *at.get_mut(&mut bytes) = byte;
        if let Ok(read) = decode_named_compact::<Value>("value", &bytes) {
            prop_assert_eq!(encode(&read), encode(&decode_named::<Value>("value", &bytes).unwrap()));
        }
    }

    #[test]
    fn a_skipped_field_is_reported_with_its_path(added in value()) {
        #[derive(Serialize)]
        struct Newer { added: Value, kept: u8 }
        #[derive(Debug, PartialEq, Deserialize)]
        struct Older { kept: u8 }

        let bytes = encode(&BTreeMap::from([((1, 2), [None, Some(Newer { added, kept: 7 })])]));
        let mut skipped = Vec::new();
        let read: BTreeMap<(u8, u8), [Option<Older>; 2]> =
            decode_named_telling("value", &bytes, |path| skipped.push(path)).unwrap();
        prop_assert_eq!(read, BTreeMap::from([((1, 2), [None, Some(Older { kept: 7 })])]));
        prop_assert_eq!(skipped, ["?.1.?.added"]);
    }
}

#[test]
fn a_type_may_widen_between_versions() {
    let bytes = encode(&(3_u8, 4_u8, 5_u8, Blob(vec![200, 1])));
    let read: (f64, Option<u64>, u128, Vec<u8>) = decode_named_compact("value", &bytes).unwrap();
    assert_eq!(read, (3.0, Some(4), 5, vec![200, 1]));
}

#[test]
fn a_flattened_field_and_an_unknown_variant_are_read() {
    #[derive(Debug, PartialEq, Deserialize)]
    enum Kind {
        Known,
        #[serde(other)]
        Unknown,
    }
    #[derive(Deserialize)]
    struct Outer {
        kind: Kind,
        #[serde(flatten)]
        rest: BTreeMap<String, Kind>,
    }

    let bytes = encode(&BTreeMap::from([("kind", "Later"), ("more", "Known")]));
    let Outer { kind, rest } = decode_named_compact("value", &bytes).unwrap();
    assert_eq!((kind, rest), (Kind::Unknown, BTreeMap::from([("more".to_owned(), Kind::Known)])));
}

#[test]
fn a_skipped_value_may_have_any_depth_but_must_be_complete() {
    let deep = [vec![0x91; 100_000], vec![0]].concat();
    assert!(decode_named_compact::<IgnoredAny>("value", &deep).is_ok());
    assert!(decode_named_compact::<IgnoredAny>("value", b"\xdf\xff\xff\xff\xff\0").is_err());
}

#[test]
fn errors_name_their_cause() {
    let deep = (0..100).fold(Value::Empty, |inner, _| Value::List(vec![inner]));
    for (bytes, cause) in [
        (encode(&deep), "depth limit of 128"),
        (encode(&"Other"), "unknown variant `Other`"),
        (encode(&"List"), "lacks its contents"),
        (encode(&BTreeMap::from([("List", true)])), "boolean `true`, expected a sequence"),
        (encode(&BTreeMap::from([("Units", [(); 3])])), "length 3, expected 2 elements"),
        (b"\x81\xa4List\xdd\xff\xff\xff\xff".to_vec(), "ends inside a value"),
        (vec![0xc1], "not supported"),
    ] {
        let error = decode_named_compact::<Value>("value", &bytes).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}
