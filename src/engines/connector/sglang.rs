//! SGLang's disaggregation: both legs carry one `bootstrap_room`, and meet at the prefill engine's bootstrap port.

use serde_json::Value;

use super::protocol::url_host;
use super::{BootstrapServer, Calls, ConcurrentLegs, LegFields, Protocol, Rank};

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
    pushes_by_id: false,
    counts_fetched_as_cached: false,
    add_prompt_logprobs: Some(add_prompt_logprobs),
    counts_running_prefills: false,
    rank_directory: None,
};

fn legs(prefill: BootstrapServer<'_>, rank: Option<Rank>, random: u64) -> Option<ConcurrentLegs> {
    let BootstrapServer { host, port, .. } = prefill;
    // A room is a signed 64-bit number, and 0 means none.
    let fields = match rank.filter(|rank| rank.count > 1) {
        None => bootstrap_fields(host, port, (random >> 1).max(1)),
        // Make the room and `disagg_prefill_dp_rank` select the same prefill rank. By default, SGLang takes the room
        // modulo the number of ranks as the prefill rank, and fails a request whose `disagg_prefill_dp_rank` differs.
        // With other load balancing methods, it reads only `disagg_prefill_dp_rank`.
        Some(Rank { index, count, .. }) => {
            let room = ((random >> 2) / u64::from(count) + 1) * u64::from(count) + u64::from(index);
            format!(r#"{},"disagg_prefill_dp_rank":{index}"#, bootstrap_fields(host, port, room))
        }
    };
    Some(ConcurrentLegs {
        prefill: LegFields::Unlimited(fields.clone()),
        decode: LegFields::Unlimited(fields),
        prefill_rank: None,
    })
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
