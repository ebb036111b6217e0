//! KV connector adapters: how a gateway has to call a prefill and a decode engine for the KV cache to move.
//!
//! Each connector has one file with its [`Protocol`]. Other code asks the protocol and never compares connectors, so
//! the `match` in [`Connector::protocol`] is the only place that a new one has to join.
#![cfg_attr(not(feature = "agent"), allow(dead_code, reason = "only the agent sends legs"))]

mod mooncake;
mod nixl;
pub(crate) mod sglang;
mod shared_cache;

use super::{Connector, Pairing};

const PROTOCOLS: [&Protocol; 4] = [&nixl::PROTOCOL, &mooncake::PROTOCOL, &shared_cache::PROTOCOL, &sglang::PROTOCOL];

/// What a gateway needs to know about a connector.
pub(crate) struct Protocol {
    pub(crate) calls: Calls,
    /// Request fields that locate KV, name a request inside the engine, or select a rank.
    reserved_fields: &'static [&'static str],
    /// Whether an engine with this connector also accepts aggregated requests.
    pub(crate) serves_aggregated: bool,
    /// Whether a decode engine keeps the slot of a cancelled request until the prefill engine has stopped writing.
    pub(crate) holds_cancelled_slots: bool,
    /// Whether a prefill engine counts a prompt that it is computing as a running request.
    pub(crate) counts_running_prefills: bool,
}

/// The order of a request's two legs.
#[derive(Clone, Copy)]
pub(crate) enum Calls {
    /// Prefill first. Its response has the `kv_transfer_params` that decode needs.
    SequentialWithParameters,
    /// Prefill first. Decode finds the KV in a cache that both engines share.
    SequentialThroughCache,
    /// Both at once. The function builds them from the prefill engine's pairing and a random number that no other
    /// attempt has. It returns `None` if that engine has not reported where decode engines reach it.
    Concurrent(fn(&Pairing, u64) -> Option<ConcurrentLegs>),
}

/// What the two legs of [`Calls::Concurrent`] add to the client's request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ConcurrentLegs {
    pub(crate) prefill: LegFields,
    pub(crate) decode: LegFields,
    /// The data-parallel rank that has to serve the prefill leg, where the decode leg names it.
    pub(crate) prefill_rank: Option<u32>,
}

/// Members of a JSON object, without its braces.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LegFields {
    /// Added to the request as it is.
    Whole(String),
    /// Added to the request after limiting it to one output token.
    OneToken(String),
}

impl Connector {
    pub(crate) fn protocol(self) -> &'static Protocol {
        match self {
            Self::Nixl | Self::NixlPush => &nixl::PROTOCOL,
            Self::Mooncake => &mooncake::PROTOCOL,
            // An unknown connector is never paired, so its engine gets only aggregated requests.
            Self::SharedCache | Self::Unknown => &shared_cache::PROTOCOL,
            Self::Sglang => &sglang::PROTOCOL,
        }
    }
}

/// Whether only the gateway may set this request field: a wrong value can crash an engine, or return another request's
/// text. The fields of all connectors are reserved, because the engine is chosen later and may change on a retry.
#[inline]
pub(crate) fn is_reserved_field(name: &str) -> bool {
    PROTOCOLS.iter().any(|protocol| protocol.reserved_fields.contains(&name))
}

/// A host as it stands in a URL: an IPv6 address gets brackets.
fn url_host(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn legs(connector: Connector, pairing: &Pairing, random: u64) -> Option<ConcurrentLegs> {
        let Calls::Concurrent(build) = connector.protocol().calls else { panic!("{connector:?} is sequential") };
        build(pairing, random)
    }

    fn object(fields: &LegFields) -> Value {
        let (LegFields::Whole(members) | LegFields::OneToken(members)) = fields;
        serde_json::from_str(&format!("{{{members}}}")).unwrap()
    }

    fn prefill_engine() -> Pairing {
        let ranks = vec![(4, "engine_dp4".to_owned()), (5, "engine_dp5".to_owned())];
        Pairing { bootstrap: Some(("2001:db8::1".to_owned(), 8998)), ranks, ..Pairing::default() }
    }

    #[test]
    fn sglang_legs_share_a_positive_63_bit_room() {
        for (random, room) in [(0, 1), (14, 7), (u64::MAX, i64::MAX)] {
            let legs = legs(Connector::Sglang, &prefill_engine(), random).unwrap();
            let expected = json!({"bootstrap_host": "[2001:db8::1]", "bootstrap_port": 8998, "bootstrap_room": room});
            assert_eq!((object(&legs.prefill), &legs.decode), (expected, &legs.prefill));
        }
    }

    #[test]
    fn mooncake_decode_names_the_rank_that_prefills() {
        let legs = legs(Connector::Mooncake, &prefill_engine(), 3).unwrap();
        let id = "seam-0000000000000003";
        assert!(matches!(legs.prefill, LegFields::OneToken(_)));
        assert_eq!(object(&legs.prefill), json!({"kv_transfer_params": {"do_remote_decode": true, "transfer_id": id}}));
        let fetch = json!({"do_remote_prefill": true, "transfer_id": id, "remote_engine_id": "engine_dp5",
            "remote_bootstrap_addr": "http://[2001:db8::1]:8998"});
        assert_eq!((object(&legs.decode), legs.prefill_rank), (json!({"kv_transfer_params": fetch}), Some(5)));
    }

    #[test]
    fn concurrent_legs_need_the_prefill_engines_address() {
        let unreported = Pairing { bootstrap: None, ..prefill_engine() };
        assert_eq!(legs(Connector::Sglang, &unreported, 3), None);
        assert_eq!(legs(Connector::Mooncake, &unreported, 3), None);
        assert_eq!(legs(Connector::Mooncake, &Pairing { ranks: Vec::new(), ..prefill_engine() }, 3), None);
    }

    #[test]
    fn every_field_that_a_connector_sets_is_reserved() {
        for connector in [Connector::Sglang, Connector::Mooncake] {
            let legs = legs(connector, &prefill_engine(), 3).unwrap();
            for fields in [object(&legs.prefill), object(&legs.decode)] {
                assert!(fields.as_object().unwrap().keys().all(|name| is_reserved_field(name)), "{fields}");
            }
        }
        assert!(!is_reserved_field("messages"));
    }
}
