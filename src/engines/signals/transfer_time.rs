//! Reads the duration of a KV transfer from an SGLang prefill response. The engine reports it only if it runs with
//! `--enable-metrics`.

use memchr::memmem;
use seam_types::sse;
use serde::Deserialize;

#[derive(Deserialize)]
struct Response {
    meta_info: Option<MetaInfo>,
    /// A chat has its `meta_info` here, if the client has asked for it.
    #[serde(default)]
    choices: Vec<Response>,
}

/// SGLang's timing fields, all in seconds.
#[derive(Deserialize)]
struct MetaInfo {
    /// SGLang 1.0 reports this duration. Earlier releases report its start and end in the next two fields.
    after_prefill: Option<f64>,
    prefill_finished_time: Option<f64>,
    request_finished_ts: Option<f64>,
}

/// Returns the milliseconds between the end of the prompt's computation and the end of the prefill leg. That is an upper
/// bound on the transfer of its last chunk of KV, whose end the engine notices only between batches. `response` is a
/// JSON body or a whole stream.
pub fn prefill_transfer_ms(response: &[u8]) -> Option<u64> {
    memmem::find(response, b"\"meta_info\"")?;
    let last_event = sse::lines(response).filter_map(sse::data).filter(|data| !sse::is_done(data)).last();
    let Response { meta_info, choices } = serde_json::from_slice(last_event.unwrap_or(response)).ok()?;
    let times = meta_info.or_else(|| choices.into_iter().next()?.meta_info)?;
    let seconds = times.after_prefill.or_else(|| Some(times.request_finished_ts? - times.prefill_finished_time?))?;
    if seconds >= 0.0 { Some((seconds * 1e3) as u64) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_after_the_prefill_is_found_in_each_form_of_a_response() {
        for (response, expected) in [
            (r#"{"text":"a","meta_info":{"after_prefill":0.25,"request_finished_ts":9.0}}"#, Some(250)),
            (r#"{"meta_info":{"prefill_finished_time":1.7e9,"request_finished_ts":1700000001.5}}"#, Some(1_500)),
            (r#"{"choices":[{"meta_info":{"after_prefill":0.5}}]}"#, Some(500)),
            (
                "data: {\"meta_info\":{}}\n\ndata: {\"meta_info\":{\"after_prefill\":2}}\n\ndata: [DONE]\n\n",
                Some(2_000),
            ),
            (r#"{"meta_info":{"prompt_tokens":7}}"#, None),
            (r#"{"meta_info":{"prefill_finished_time":2.0,"request_finished_ts":1.0}}"#, None),
            (r#"{"metadata":{"meta_info":{"after_prefill":1}}}"#, None),
        ] {
            assert_eq!(prefill_transfer_ms(response.as_bytes()), expected, "{response}");
        }
    }
}
