//! vLLM's MooncakeConnector: both legs carry one transfer id, and the decode leg names the prefill rank that has the
//! KV.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;

use super::protocol::url_host;
use super::{BootstrapServer, Calls, ConcurrentLegs, LegFields, Protocol, Rank, RankDirectory};

pub(super) const PROTOCOL: Protocol = Protocol {
    calls: Calls::Concurrent(legs),
    reserved_fields: &["kv_transfer_params"],
    serves_aggregated: true,
    holds_cancelled_slots: false,
    prefill_must_finish: true,
    prefill_awaits_transfer: false,
    rejects_before_transfer: None,
    pushes_by_id: false,
    counts_fetched_as_cached: true,
    add_prompt_logprobs: None,
    counts_running_prefills: true,
    rank_directory: Some(RankDirectory { route: "/query", parse: parse_ranks }),
    backend_with_send_queues: None,
};

fn legs(prefill: BootstrapServer<'_>, rank: Option<Rank>, _: Option<u8>, random: u64) -> Option<ConcurrentLegs> {
    let BootstrapServer { host, port, .. } = prefill;
    let position = match rank {
        // Find the rank in the bootstrap server's list. If the list has only this node's ranks, use the rank's local
        // index. Otherwise it has all ranks of the deployment, so search for the rank's global id.
        Some(rank) if prefill.ranks.len() == rank.count as usize => rank.index as usize,
        Some(rank) => prefill.ranks.iter().position(|(id, _)| *id == rank.id)?,
        None => (random as usize).checked_rem(prefill.ranks.len())?,
    };
    let (_, engine_id) = prefill.ranks.get(position)?;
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
        decode: LegFields::Unlimited(format!(r#""kv_transfer_params":{fetch}"#)),
        prefill_rank: rank.is_none().then_some(position as u32),
    })
}

/// Parses the bootstrap server's `/query`: each rank with its engine id.
pub(crate) fn parse_ranks(body: &[u8]) -> Vec<(u32, String)> {
    #[derive(Deserialize)]
    struct Entry {
        engine_id: String,
    }
    let ranks: BTreeMap<u32, Entry> = serde_json::from_slice(body).unwrap_or_default();
    ranks.into_iter().map(|(rank, entry)| (rank, entry.engine_id)).collect()
}
