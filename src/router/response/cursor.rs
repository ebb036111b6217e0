//! Splits JSON into its members and items in one pass. The parser's `RawValue` reads each value twice, which doubles the
//! cost of megabytes of logprobs.

use serde::Deserialize;
use serde::de::IgnoredAny;

/// The unread part of a JSON text. A method returns `None` if the text is invalid.
pub(super) struct Cursor<'a>(pub(super) &'a str);

impl<'a> Cursor<'a> {
    /// Reads the next value, and returns its text.
    pub(super) fn value(&mut self) -> Option<&'a str> {
        self.read::<IgnoredAny>().map(|(_, json)| json)
    }

    /// Reads an object. `read_value` gets each member's name, and must read its value.
    pub(super) fn object(&mut self, mut read_value: impl FnMut(&mut Self, String) -> Option<()>) -> Option<()> {
        self.sequence("{", "}", |cursor| {
            let (name, _) = cursor.read()?;
            cursor.skip(":")?;
            read_value(cursor, name)
        })
    }

    /// Reads a list. `read_item` must read each item.
    pub(super) fn list(&mut self, read_item: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.sequence("[", "]", read_item)
    }

    /// Reads `token` if it comes next.
    pub(super) fn skip(&mut self, token: &str) -> Option<()> {
        self.0 = self.rest().strip_prefix(token)?;
        Some(())
    }

    pub(super) fn rest(&self) -> &'a str {
        self.0.trim_start_matches([' ', '\t', '\n', '\r'])
    }

    fn sequence(&mut self, open: &str, close: &str, mut read: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.skip(open)?;
        if self.skip(close).is_some() {
            return Some(());
        }
        loop {
            read(self)?;
            if self.skip(",").is_none() {
                return self.skip(close);
            }
        }
    }

    fn read<T: Deserialize<'a>>(&mut self) -> Option<(T, &'a str)> {
        let text = self.rest();
        let mut values = serde_json::Deserializer::from_str(text).into_iter();
        let value = values.next()?.ok()?;
        let (json, rest) = text.split_at_checked(values.byte_offset())?;
        self.0 = rest;
        Some((value, json))
    }
}
