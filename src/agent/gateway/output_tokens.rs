//! Counts the output tokens of a response that is relayed without being parsed.

use crate::base::sse;

/// The count after one more frame. It is the engine's own if the frame has `reported` one. Otherwise each event counts
/// as one token, which is too few if the engine batches them.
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
