//! The [`Protocol`] that each connector defines, and the inputs and outputs of its functions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Version;

/// The number of send queues among which the gateway chooses. This is SGLang's default. If an engine has a multiple of
/// it, each of these queues stands for several of the engine's.
pub const SEND_QUEUES: u8 = 4;

/// The calling convention and the quirks of one connector.
pub struct Protocol {
    pub calls: Calls,
    /// Request fields that locate KV, name a request inside the engine, or select a rank.
    pub(super) reserved_fields: &'static [&'static str],
    /// Whether an engine with this connector also accepts aggregated requests.
    pub serves_aggregated: bool,
    /// Whether a decode engine keeps the slot of a cancelled request until the prefill engine has stopped writing.
    pub holds_cancelled_slots: bool,
    /// Whether a decode engine keeps the KV blocks of a cancelled request until its prefill leg has ended by itself.
    pub prefill_must_finish: bool,
    /// Whether a prefill leg ends only when its KV cache has been transferred.
    pub prefill_awaits_transfer: bool,
    /// The oldest version whose prefill engine transfers nothing for a request that it rejects. A decode engine's first
    /// token then proves that the prefill leg was accepted. `None` if only that leg's response proves it.
    pub rejects_before_transfer: Option<Version>,
    /// Whether the prefill engine pushes the KV cache to the decode engine, matching the two legs by a shared id. With
    /// such a connector, the decode engine has no transfer metrics, and only a transfer frees a KV cache.
    pub pushes_by_id: bool,
    /// Whether a decode response may count the transferred tokens as cache hits.
    pub counts_fetched_as_cached: bool,
    /// Copies the prompt logprobs from the prefill response into the decode response, if the connector allows that.
    /// Returns `None` if the prefill response lacks them.
    pub add_prompt_logprobs: Option<fn(prefill: &Value, decode: &mut Value) -> Option<()>>,
    /// Whether a prefill engine counts a prompt that it is computing as a running request.
    pub counts_running_prefills: bool,
    /// Set if the decode leg names the prefill rank by an id from the bootstrap server. A prompt can then be split only
    /// on routes where the gateway selects that rank.
    pub rank_directory: Option<RankDirectory>,
    /// The transfer backend, if any, with which a prefill rank has blocking send queues that the legs can select.
    pub(super) backend_with_send_queues: Option<&'static str>,
}

impl Protocol {
    /// Whether the legs select one of the [`SEND_QUEUES`] of a prefill engine that has these properties.
    pub fn has_send_queues(&self, facts: &BTreeMap<String, String>) -> bool {
        let Some(backend) = self.backend_with_send_queues else { return false };
        facts.get("transfer_backend").is_some_and(|found| found == backend)
    }
}

/// The route of a bootstrap server that lists a prefill engine's ranks.
#[derive(Clone, Copy)]
pub struct RankDirectory {
    pub route: &'static str,
    pub parse: fn(&[u8]) -> Vec<(u32, String)>,
}

/// The order of a request's two legs.
#[derive(Clone, Copy)]
pub enum Calls {
    /// Prefill first. Its response has the `kv_transfer_params` that decode needs.
    SequentialWithParameters,
    /// Prefill first. Decode finds the KV in a cache that both engines share.
    SequentialThroughCache,
    /// Both legs are sent at once. The function builds the legs from four arguments: the prefill engine's bootstrap
    /// server, the prefill rank and its send queue if the router chose them, and a random number unique to the attempt.
    /// It returns `None` if it needs a rank that the bootstrap server does not list.
    Concurrent(fn(BootstrapServer<'_>, Option<Rank>, Option<u8>, u64) -> Option<ConcurrentLegs>),
}

/// The server at which decode engines reach a prefill engine.
#[derive(Clone, Copy)]
pub struct BootstrapServer<'a> {
    /// The host name or IP address, without IPv6 brackets.
    pub host: &'a str,
    pub port: u16,
    /// The ranks that the server lists. Each comes with the id by which decode engines address that rank.
    pub ranks: &'a [(u32, String)],
}

/// One data-parallel rank of an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rank {
    /// The position among the ranks behind the engine's URL.
    pub index: u32,
    /// The rank's number in the whole deployment.
    pub id: u32,
    /// The number of ranks behind that URL.
    pub count: u32,
}

/// The fields that the two legs of [`Calls::Concurrent`] add to the client's request.
#[derive(Debug, PartialEq, Eq)]
pub struct ConcurrentLegs {
    pub prefill: LegFields,
    pub decode: LegFields,
    /// The index of the rank that has to serve the prefill leg. It is set if the connector chose the rank because the
    /// router had chosen none.
    pub prefill_rank: Option<u32>,
}

/// Members of a JSON object, without its braces.
#[derive(Debug, PartialEq, Eq)]
pub enum LegFields {
    /// The fields are added to the otherwise unchanged request.
    Unlimited(String),
    /// The fields are added, and the request is limited to one output token.
    OneToken(String),
}

/// Formats a host for a URL: an IPv6 address gets brackets.
pub(super) fn url_host(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}
