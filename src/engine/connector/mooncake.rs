//! vLLM's MooncakeConnector: both legs carry one transfer id, and decode is told which prefill rank has the KV.

use serde_json::json;

use super::{Calls, ConcurrentLegs, LegFields, Protocol, url_host};
use crate::engine::Pairing;

pub(super) const PROTOCOL: Protocol = Protocol {
    calls: Calls::Concurrent(legs),
    reserved_fields: &["kv_transfer_params"],
    serves_aggregated: true,
    holds_cancelled_slots: false,
    counts_running_prefills: true,
};

fn legs(prefill: &Pairing, random: u64) -> Option<ConcurrentLegs> {
    let (host, port) = prefill.bootstrap.as_ref()?;
    let (rank, engine_id) = prefill.ranks.get((random as usize).checked_rem(prefill.ranks.len())?)?;
    let transfer_id = format!("seam-{random:016x}");
    let offer = json!({"do_remote_decode": true, "transfer_id": transfer_id});
    let fetch = json!({
        "do_remote_prefill": true,
        "transfer_id": transfer_id,
        "remote_engine_id": engine_id,
        "remote_bootstrap_addr": format!("http://{}:{port}", url_host(host)),
    });
    Some(ConcurrentLegs {
        prefill: LegFields::OneToken(format!(r#""kv_transfer_params":{offer}"#)),
        decode: LegFields::Whole(format!(r#""kv_transfer_params":{fetch}"#)),
        prefill_rank: Some(*rank),
    })
}
