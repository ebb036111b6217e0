//! Reads the usual event of a stream without parsing its JSON.
//!
//! Nearly all events of a stream differ only in their text and their token ids. One fully parsed event therefore serves
//! as a template. If a later event has the same bytes around those two values, only the values need to be read.

use std::ops::Range;

use super::event::{Channel, Event, range_in};

/// The longest event whose shape is kept.
const MAX_BYTES: usize = 1_024;

/// The line of an event that has nothing but one text, and then its token ids.
#[derive(Clone, Debug)]
pub(super) struct Shape {
    line: Box<[u8]>,
    /// The position of the text, without its quotes.
    text: Range<usize>,
    ids: Range<usize>,
    pub(super) channel: Channel,
}

/// The values of an event that has a known shape.
pub(super) struct Values<'a> {
    pub(super) text: &'a str,
    /// The list of token ids as JSON, and the line before and after it.
    pub(super) ids: &'a [u8],
    pub(super) around_ids: [&'a [u8]; 2],
}

impl Shape {
    /// The shape of an event that was parsed from `line`, if it is a usual one.
    pub(super) fn of(event: &Event<'_>, line: &[u8]) -> Option<Self> {
        let mut texts = event.texts();
        let ((channel, text), None) = (texts.next()?, texts.next()) else { return None };
        let is_usual = event.finish_reason().is_none()
            && event.usage.is_none()
            && event.prompt_token_ids().is_none()
            && !event.has_tool_call()
            && text.get().starts_with('"');
        let quoted = range_in(line, text);
        let ids = range_in(line, event.token_ids()?);
        let text = quoted.start + 1..quoted.end - 1;
        (is_usual && text.end < ids.start && line.len() <= MAX_BYTES).then(|| Self {
            line: line.into(),
            text,
            ids,
            channel,
        })
    }

    /// The values of `line`, if it has this shape and its text has no escapes.
    pub(super) fn read<'a>(&self, line: &'a [u8]) -> Option<Values<'a>> {
        let rest = line.strip_prefix(self.line.get(..self.text.start)?)?;
        let (text, rest) = rest.split_at(rest.iter().position(|byte| matches!(byte, b'"' | b'\\' | ..b' '))?);
        let rest = rest.strip_prefix(self.line.get(self.text.end..self.ids.start)?)?;
        let after = self.line.get(self.ids.end..)?;
        let ids = rest.strip_suffix(after)?;
        let is_id = |item: &[u8]| matches!(item, [b'0'] | [b'1'..=b'9', ..]) && item.iter().all(u8::is_ascii_digit);
        let is_list = ids.strip_prefix(b"[")?.strip_suffix(b"]")?.split(|byte| *byte == b',').all(is_id);
        let around_ids = [line.get(..line.len() - rest.len())?, line.get(line.len() - after.len()..)?];
        (is_list && !text.is_empty()).then_some(Values { text: str::from_utf8(text).ok()?, ids, around_ids })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::event::unquote;
    use super::*;

    fn line(text: &str, finish: &str, ids: &str) -> String {
        format!(
            r#"{{"id":"a","choices":[{{"delta":{{"content":"{text}"}},"finish_reason":{finish},"token_ids":{ids}}}]}}"#
        )
    }

    fn shape(line: &str) -> Option<Shape> {
        Shape::of(&serde_json::from_str(line).unwrap(), line.as_bytes())
    }

    #[test]
    fn only_usual_events_are_read_by_their_shape() {
        let usual = shape(&line("a", "null", "[1]")).unwrap();
        let next = line(" é", "null", "[20,0]");
        let Values { text, ids, around_ids: [before, after] } = usual.read(next.as_bytes()).unwrap();
        assert_eq!((text, [before, ids, after].concat()), (" é", next.clone().into_bytes()));
        let last = line("a", r#""stop""#, "[1]");
        assert!(usual.read(last.as_bytes()).is_none() && shape(&last).is_none());
    }

    proptest! {
        #[test]
        fn what_is_read_by_shape_is_what_the_parser_reads(text in r#"[aé"\\n\t},]{0,3}"#, ids in r#"\[[01,\] "]{0,4}\]"#) {
            let usual = shape(&line("a", "null", "[1]")).unwrap();
            let next = line(&text, "null", &ids);
            if let Some(values) = usual.read(next.as_bytes()) {
                let event: Event<'_> = serde_json::from_str(&next).unwrap();
                prop_assert_eq!(unquote(event.texts().next().unwrap().1).unwrap(), values.text);
                prop_assert_eq!(event.token_ids().unwrap().get().as_bytes(), values.ids);
            }
        }
    }
}
