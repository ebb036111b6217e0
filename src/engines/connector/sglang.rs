//! SGLang's disaggregation: both legs carry one `bootstrap_room`, and meet at the prefill engine's bootstrap port.

use serde_json::Value;

use super::protocol::url_host;
use super::{BootstrapServer, Calls, ConcurrentLegs, LegFields, Protocol, Rank, SEND_QUEUES};
use crate::Version;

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
    prefill_must_finish: false,
    prefill_awaits_transfer: true,
    // Version 0.5.11 sent the KV cache of a stub instead, and the decode engine answered with wrong text.
    rejects_before_transfer: Some(Version(0, 5, 23)),
    pushes_by_id: false,
    counts_fetched_as_cached: false,
    add_prompt_logprobs: Some(add_prompt_logprobs),
    counts_running_prefills: false,
    rank_directory: None,
    backend_with_send_queues: Some("mooncake"),
};

/// The increment of the generator SplitMix64. Adding it repeatedly visits every 64-bit number.
const GOLDEN_GAMMA: u64 = 0x9E37_79B9_7F4A_7C15;

fn legs(prefill: BootstrapServer<'_>, rank: Option<Rank>, queue: Option<u8>, random: u64) -> Option<ConcurrentLegs> {
    let rank = rank.filter(|rank| rank.count > 1);
    let mut fields = bootstrap_fields(prefill.host, prefill.port, draw_room(rank, queue, random));
    // Make the room and `disagg_prefill_dp_rank` select the same prefill rank. By default, SGLang takes the room modulo
    // the number of ranks as the prefill rank, and fails a request whose `disagg_prefill_dp_rank` differs. With other
    // load balancing methods, it reads only `disagg_prefill_dp_rank`.
    if let Some(Rank { index, .. }) = rank {
        fields = format!(r#"{fields},"disagg_prefill_dp_rank":{index}"#);
    }
    Some(ConcurrentLegs {
        prefill: LegFields::Unlimited(fields.clone()),
        decode: LegFields::Unlimited(fields),
        prefill_rank: None,
    })
}

/// Draws a room that selects this rank and this send queue. That takes four draws on average.
fn draw_room(rank: Option<Rank>, queue: Option<u8>, mut random: u64) -> u64 {
    loop {
        // A room is a signed 64-bit number, and 0 means none.
        let room = match rank {
            None => (random >> 1).max(1),
            Some(Rank { index, count, .. }) => {
                ((random >> 2) / u64::from(count) + 1) * u64::from(count) + u64::from(index)
            }
        };
        if queue.is_none_or(|queue| send_queue_of(room) == queue % SEND_QUEUES) {
            return room;
        }
        random = random.wrapping_add(GOLDEN_GAMMA);
    }
}

/// The send queue to which SGLang's Mooncake backend gives a room's KV cache (`disaggregation/mooncake/conn.py`).
pub(super) fn send_queue_of(room: u64) -> u8 {
    (split_mix(room) % u64::from(SEND_QUEUES)) as u8
}

/// The first output of the generator SplitMix64 for this seed.
fn split_mix(seed: u64) -> u64 {
    let mut mixed = seed.wrapping_add(GOLDEN_GAMMA);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

/// The JSON members that give both engines the bootstrap address and room.
pub(crate) fn bootstrap_fields(host: &str, port: u16, room: u64) -> String {
    let host = Value::from(url_host(host));
    format!(r#""bootstrap_host":{host},"bootstrap_port":{port},"bootstrap_room":{room}"#)
}

/// Copies the prompt logprobs into `decode`. Each argument is a whole response, or the first event of a stream.
fn add_prompt_logprobs(prefill: &Value, decode: &mut Value) -> Option<()> {
    if let Some(meta) = prefill.get("meta_info") {
        let inputs = meta.as_object()?.iter().filter(|(name, _)| name.starts_with("input_"));
        decode.get_mut("meta_info")?.as_object_mut()?.extend(inputs.map(|(name, it)| (name.clone(), it.clone())));
        // The prefill engine samples the first output token, but does not pass its `output_token_ids_logprobs` to the
        // decode engine. Copy them too.
        const FIRST: &str = "/meta_info/output_token_ids_logprobs/0";
        if let Some((row, missing)) = prefill.pointer(FIRST).zip(decode.pointer_mut(FIRST).filter(|it| it.is_null())) {
            missing.clone_from(row);
        }
        return Some(());
    }
    const LOGPROBS: &str = "/choices/0/logprobs";
    // A prompt's first token has no context, and so no logprob.
    let has_prompt = |logprobs: &Value| logprobs.pointer("/token_logprobs/0").is_some_and(Value::is_null);
    let from = prefill.pointer(LOGPROBS).filter(|it| has_prompt(it))?;
    let into = decode.pointer_mut(LOGPROBS)?;
    if has_prompt(into) {
        return Some(());
    }
    for (name, list) in into.as_object_mut()? {
        // Drop the prefill leg's last entry. It is the first output token, which the decode response has too.
        if let Some(((_, prompt), list)) =
            from.get(name).and_then(|it| it.as_array()?.split_last()).zip(list.as_array_mut())
        {
            list.splice(..0, prompt.iter().cloned());
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn completion(tokens: &Value, logprobs: &Value) -> Value {
        json!({"choices": [{"logprobs": {"tokens": tokens, "token_logprobs": logprobs, "top_logprobs": []}}]})
    }

    #[test]
    fn rooms_have_the_send_queues_that_sglang_gives_them() {
        assert_eq!([1, 2, 3, 4, 5, 6, 7, u64::MAX >> 1].map(send_queue_of), [1, 2, 1, 2, 2, 0, 3, 3]);
    }

    #[test]
    fn the_prompts_logprobs_come_before_those_of_the_output_once() {
        let prefill = completion(&json!(["a", "b", "x"]), &json!([null, -1.0, -2.0]));
        let mut decode = completion(&json!(["x", "y"]), &json!([-2.0, -3.0]));
        assert_eq!(add_prompt_logprobs(&decode.clone(), &mut decode), None, "they are missing");
        for _ in 0..2 {
            add_prompt_logprobs(&prefill, &mut decode).unwrap();
            assert_eq!(decode, completion(&json!(["a", "b", "x", "y"]), &json!([null, -1.0, -2.0, -3.0])));
        }
    }

    #[test]
    fn the_native_route_has_prompt_logprobs_in_separate_fields() {
        let prefill = json!({"meta_info": {"input_token_logprobs": [[null, 7]], "output_token_logprobs": [1]}});
        let mut decode = json!({"meta_info": {"input_token_logprobs": [], "output_token_logprobs": [1, 2]}});
        add_prompt_logprobs(&prefill, &mut decode).unwrap();
        assert_eq!(decode["meta_info"], json!({"input_token_logprobs": [[null, 7]], "output_token_logprobs": [1, 2]}));
    }
}
