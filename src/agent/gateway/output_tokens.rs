//! Counts the output tokens of a response that is relayed without being parsed.

use crate::base::sse;

/// Returns the output token count after one more frame. If the frame contains the engine's own count, `reported`, that
/// is used. Otherwise each event counts as one token, which undercounts if the engine sends several tokens per event.
pub(super) fn count_after(count: u64, frame: &[u8], reported: Option<u32>) -> u64 {
    reported.map_or_else(|| count + sse::count_objects(frame) as u64, u64::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_count_until_the_engine_reports_its_usage() {
        let two = b"data: {\"text\":\"data: {\"}\n\ndata: {\"text\":\"b\"}\n\ndata: [DONE]\n\n";
        assert_eq!([count_after(2, two, None), count_after(2, two, Some(9))], [4, 9]);
    }
}
