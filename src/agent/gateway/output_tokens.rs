//! Counts the output tokens of a response that is relayed without being parsed.

use std::sync::LazyLock;

use memchr::memmem::Finder;

use super::stream_start::output_tokens;

/// The count after one more frame. It is the engine's own wherever a frame has the usage. Otherwise each event counts
/// as one token, which is too few if the engine batches them.
pub(super) fn count_after(count: u64, frame: &[u8]) -> u64 {
    static EVENT: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("data: {"));
    output_tokens(frame).unwrap_or_else(|| count + EVENT.find_iter(frame).count() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_count_until_the_engine_reports_its_usage() {
        let count = |frames: &[&str]| frames.iter().fold(0, |count, frame| count_after(count, frame.as_bytes()));
        let (two, done) = ("data: {\"text\":\"a\"}\n\ndata: {\"text\":\"b\"}\n\n", "data: [DONE]\n\n");
        assert_eq!(count(&[two, two, done]), 4);
        assert_eq!(count(&[two, "data: {\"usage\":{\"completion_tokens\":9}}\n\n", done]), 9);
        assert_eq!(count(&[r#"{"output":[],"#, r#""usage":{"output_tokens": 7}}"#]), 7);
    }
}
