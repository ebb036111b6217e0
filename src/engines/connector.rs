//! KV connector adapters. Each describes how a gateway must call a prefill and a decode engine so that the KV cache
//! moves between them.
//!
//! Each connector has one file with its [`Protocol`]. Other code asks the protocol and never compares connectors, so a
//! new connector needs only its own file and a change to this one.

pub(crate) mod mooncake;
mod nixl;
mod protocol;
pub(crate) mod sglang;
mod shared_cache;

use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use protocol::{BootstrapServer, Calls, ConcurrentLegs, LegFields, Protocol, Rank, RankDirectory, SEND_QUEUES};

const PROTOCOLS: &[&Protocol] = &[&nixl::PROTOCOL, &mooncake::PROTOCOL, &shared_cache::PROTOCOL, &sglang::PROTOCOL];

/// The KV connector that moves the KV cache between two engines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Connector {
    /// vLLM's NixlConnector.
    #[default]
    Nixl,
    /// vLLM's NixlPushConnector.
    NixlPush,
    /// vLLM's MooncakeConnector.
    Mooncake,
    /// A cache that both engines share, such as LMCache.
    SharedCache,
    /// SGLang's disaggregation.
    Sglang,
    /// A connector that only a later version of Seam knows.
    #[serde(other)]
    Unknown,
}

impl Connector {
    /// The name in configuration.
    pub fn name(self) -> String {
        serde_json::to_value(self).ok().and_then(|name| name.as_str().map(str::to_owned)).unwrap_or_default()
    }

    pub fn protocol(self) -> &'static Protocol {
        match self {
            Self::Nixl => &nixl::PROTOCOL,
            Self::NixlPush => &nixl::PUSH_PROTOCOL,
            Self::Mooncake => &mooncake::PROTOCOL,
            // An unknown connector is never paired, so its engine gets only aggregated requests.
            Self::SharedCache | Self::Unknown => &shared_cache::PROTOCOL,
            Self::Sglang => &sglang::PROTOCOL,
        }
    }

    /// Whether the prefill response has parameters for the decode leg.
    pub fn returns_parameters(self) -> bool {
        matches!(self.protocol().calls, Calls::SequentialWithParameters)
    }

    /// Whether both legs are sent at once.
    pub fn is_concurrent(self) -> bool {
        matches!(self.protocol().calls, Calls::Concurrent(_))
    }
}

/// Parses the name of a connector that can be configured. Both Seam's name and the engine's name for it are accepted.
impl FromStr for Connector {
    type Err = String;

    fn from_str(found: &str) -> Result<Self, String> {
        let name = found.trim().to_ascii_lowercase().replace(['_', '-'], "");
        match name.trim_end_matches("v1").trim_end_matches("connector") {
            "nixl" | "nixlpull" => Ok(Self::Nixl),
            "nixlpush" => Ok(Self::NixlPush),
            "mooncake" => Ok(Self::Mooncake),
            "sharedcache" | "lmcache" => Ok(Self::SharedCache),
            _ => Err(format!("found {found:?}, allowed nixl, nixl_push, mooncake, shared_cache")),
        }
    }
}

/// Whether only the gateway may set this request field: a wrong value can crash an engine, or return another request's
/// text. The fields of all connectors are reserved, because the engine is chosen later and may change on a retry.
#[inline]
pub fn is_reserved_field(name: &str) -> bool {
    PROTOCOLS.iter().any(|protocol| protocol.reserved_fields.contains(&name))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::{Value, json};

    use super::*;
    use crate::Pairing;

    const SECOND_OF_TWO: Option<Rank> = Some(Rank { index: 1, id: 5, count: 2 });

    fn legs(connector: Connector, pairing: &Pairing, rank: Option<Rank>, random: u64) -> Option<ConcurrentLegs> {
        let Calls::Concurrent(build) = connector.protocol().calls else { panic!("{connector:?} is sequential") };
        build(pairing.bootstrap_server()?, rank, None, random)
    }

    fn object(fields: &LegFields) -> Value {
        let (LegFields::Unlimited(members) | LegFields::OneToken(members)) = fields;
        serde_json::from_str(&format!("{{{members}}}")).unwrap()
    }

    fn prefill_engine() -> Pairing {
        let ranks = vec![(4, "engine_dp4".to_owned()), (5, "engine_dp5".to_owned())];
        Pairing { bootstrap: Some(("2001:db8::1".to_owned(), 8998)), ranks, ..Pairing::default() }
    }

    #[test]
    fn sglang_legs_share_a_positive_63_bit_room() {
        for (random, room) in [(0, 1), (14, 7), (u64::MAX, i64::MAX)] {
            let legs = legs(Connector::Sglang, &prefill_engine(), None, random).unwrap();
            let expected = json!({"bootstrap_host": "[2001:db8::1]", "bootstrap_port": 8998, "bootstrap_room": room});
            assert_eq!((object(&legs.prefill), &legs.decode), (expected, &legs.prefill));
        }
    }

    #[test]
    fn sglang_rooms_agree_with_the_prefill_rank() {
        for (count, random) in
            [2, 3, 7].into_iter().flat_map(|count| [0, 1, 14, u64::MAX].map(|random| (count, random)))
        {
            for index in 0..count {
                let legs = legs(Connector::Sglang, &prefill_engine(), Some(Rank { index, id: index, count }), random);
                let fields = object(&legs.unwrap().decode);
                let room = fields["bootstrap_room"].as_i64().unwrap();
                assert!(room > 0 && room % i64::from(count) == i64::from(index), "{fields}");
                assert_eq!(fields["disagg_prefill_dp_rank"], index);
            }
        }
    }

    #[test]
    fn sglang_rooms_select_the_send_queue_and_the_prefill_rank() {
        let Calls::Concurrent(build) = Connector::Sglang.protocol().calls else { panic!("SGLang is concurrent") };
        let engine = prefill_engine();
        let mut rooms = BTreeSet::new();
        for (index, count) in [(0, 1), (1, 2), (3, 4), (5, 7)] {
            for queue in 0..SEND_QUEUES {
                for random in [100, 1 << 40, u64::MAX] {
                    let rank = Some(Rank { index, id: index, count });
                    let legs = build(engine.bootstrap_server().unwrap(), rank, Some(queue), random).unwrap();
                    let room = object(&legs.prefill)["bootstrap_room"].as_i64().unwrap();
                    assert!(room > 0 && room % i64::from(count) == i64::from(index), "{room}");
                    assert_eq!(sglang::send_queue_of(room as u64), queue);
                    rooms.insert((count, room));
                }
            }
        }
        assert_eq!(rooms.len(), 4 * 4 * 3, "each draw has its own room");
    }

    #[test]
    fn only_sglang_with_mooncake_has_send_queues() {
        for (connector, backend, expected) in [
            (Connector::Sglang, "mooncake", true),
            (Connector::Sglang, "nixl", false),
            (Connector::Mooncake, "mooncake", false),
        ] {
            let facts = [("transfer_backend".to_owned(), backend.to_owned())].into();
            assert_eq!(connector.protocol().has_send_queues(&facts), expected);
        }
    }

    #[test]
    fn mooncake_decode_names_the_rank_that_prefills() {
        for random in [2, 3] {
            let legs = legs(Connector::Mooncake, &prefill_engine(), SECOND_OF_TWO, random).unwrap();
            let id = format!("seam-000000000000000{random}");
            assert!(matches!(legs.prefill, LegFields::OneToken(_)));
            let offer = json!({"do_remote_decode": true, "transfer_id": id});
            assert_eq!(object(&legs.prefill), json!({"kv_transfer_params": offer}));
            let fetch = json!({"do_remote_prefill": true, "transfer_id": id, "remote_engine_id": "engine_dp5",
                "remote_bootstrap_addr": "http://[2001:db8::1]:8998"});
            assert_eq!(object(&legs.decode), json!({"kv_transfer_params": fetch}));
        }
    }

    #[test]
    fn mooncake_picks_a_rank_if_the_router_knows_none() {
        let legs = legs(Connector::Mooncake, &prefill_engine(), None, 3).unwrap();
        assert_eq!(object(&legs.decode)["kv_transfer_params"]["remote_engine_id"], "engine_dp5");
        assert_eq!(legs.prefill_rank, Some(1));
    }

    #[test]
    fn concurrent_legs_need_the_prefill_engines_address() {
        let unreported = Pairing { bootstrap: None, ..prefill_engine() };
        assert_eq!(legs(Connector::Sglang, &unreported, None, 3), None);
        assert_eq!(legs(Connector::Mooncake, &unreported, None, 3), None);
        assert_eq!(legs(Connector::Mooncake, &Pairing { ranks: Vec::new(), ..prefill_engine() }, None, 3), None);
    }

    #[test]
    fn every_field_that_a_connector_sets_is_reserved() {
        for connector in [Connector::Sglang, Connector::Mooncake] {
            let legs = legs(connector, &prefill_engine(), SECOND_OF_TWO, 3).unwrap();
            for fields in [object(&legs.prefill), object(&legs.decode)] {
                assert!(fields.as_object().unwrap().keys().all(|name| is_reserved_field(name)), "{fields}");
            }
        }
        assert!(!is_reserved_field("messages"));
    }
}
