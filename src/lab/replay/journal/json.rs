//! Converts journal values to JSON, including maps with non-string keys.

use seam_types::codec;
use serde::Serialize;
use serde::ser::Error as _;
use serde_json::{Error, Value};

/// Converts a value to JSON. A map whose keys are neither strings nor numbers becomes a list of pairs, and a non-finite
/// number becomes null.
///
/// # Errors
/// The value fails to serialise.
pub fn to_json<T: Serialize + ?Sized>(value: &T) -> Result<Value, Error> {
    let mut bytes = Vec::new();
    codec::append_readable("value", value, &mut bytes).map_err(Error::custom)?;
    codec::named_to_json(&bytes).map_err(Error::custom)
}

#[cfg(test)]
mod tests {
    use seam_journal::{Gap, Part};
    use seam_types::codec::Blob;

    use super::*;
    use std::collections::BTreeMap;
    use std::net::SocketAddr;

    #[test]
    fn output_matches_serde_json() {
        #[derive(Serialize)]
        enum Mixed {
            Unit,
            New(u8),
            Tuple(i64, Option<f64>),
            Named { map: BTreeMap<u64, char>, list: Vec<()>, bytes: Blob, at: SocketAddr },
        }
        let now = seam_types::core::Now::default();
        let gap = Gap { part: Part::Mesh, lost: 3, since: now, until: now };
        assert_eq!(to_json(&gap).unwrap(), serde_json::to_value(&gap).unwrap());
        let map = BTreeMap::from([(7, 'x')]);
        let bytes = Blob(vec![0, 255]);
        let at = "[::1]:7".parse().unwrap();
        let named = Mixed::Named { map, list: vec![()], bytes, at };
        let all = [Mixed::Unit, Mixed::New(1), Mixed::Tuple(-2, Some(f64::NAN)), named];
        assert_eq!(to_json(&all).unwrap(), serde_json::to_value(&all).unwrap());
    }

    #[test]
    fn a_map_with_compound_keys_becomes_a_list_of_pairs() {
        let map = BTreeMap::from([((1, "a"), true)]);
        assert!(serde_json::to_value(&map).is_err());
        assert_eq!(to_json(&map).unwrap(), serde_json::json!([[[1, "a"], true]]));
    }
}
