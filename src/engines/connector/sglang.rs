//! SGLang's disaggregation: both legs carry one `bootstrap_room`, and meet at the prefill engine's bootstrap port.

use super::{Calls, ConcurrentLegs, LegFields, Protocol, Rank, url_host};
use crate::engines::Pairing;

pub(super) const PROTOCOL: Protocol = Protocol {
    calls: Calls::Concurrent(legs),
    reserved_fields: &[
        "rid",
        "bootstrap_host",
        "bootstrap_port",
        "bootstrap_room",
        "routed_dp_rank",
        "data_parallel_rank",
        "disagg_prefill_dp_rank",
    ],
    serves_aggregated: false,
    holds_cancelled_slots: true,
    counts_running_prefills: false,
    rank_directory: None,
};

fn legs(prefill: &Pairing, rank: Option<Rank>, random: u64) -> Option<ConcurrentLegs> {
    let (host, port) = prefill.bootstrap.as_ref()?;
    // A room is a signed 64-bit number, and 0 means none.
    let fields = match rank.filter(|rank| rank.count > 1) {
        None => bootstrap_fields(host, *port, (random >> 1).max(1)),
        // By default the room modulo the number of ranks selects the prefill rank, and a request that names another
        // one fails. With other load balancing methods only the field counts. So both say the same.
        Some(Rank { index, count, .. }) => {
            let room = ((random >> 2) / u64::from(count) + 1) * u64::from(count) + u64::from(index);
            format!(r#"{},"disagg_prefill_dp_rank":{index}"#, bootstrap_fields(host, *port, room))
        }
    };
    Some(ConcurrentLegs {
        prefill: LegFields::Whole(fields.clone()),
        decode: LegFields::Whole(fields),
        prefill_rank: None,
    })
}

/// The JSON members that tell both engines where to meet.
pub(crate) fn bootstrap_fields(host: &str, port: u16, room: u64) -> String {
    let host = serde_json::Value::from(url_host(host));
    format!(r#""bootstrap_host":{host},"bootstrap_port":{port},"bootstrap_room":{room}"#)
}
