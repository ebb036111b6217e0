//! A text that refers to its long parts where they are, so that a long prompt is hashed without being copied.

use std::ops::Range;

use bytes::Buf;

/// A part of at least this size is borrowed. A shorter one is faster to copy.
const MIN_BORROWED_BYTES: usize = 4_096;

#[derive(Default)]
pub(super) struct Rope<'a> {
    /// All but the borrowed parts.
    pub(super) own: Vec<u8>,
    /// The borrowed parts, each with its offset in `own`.
    borrowed: Vec<(usize, &'a [u8])>,
    borrowed_bytes: usize,
}

/// A position between two parts of a rope.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Mark {
    own: usize,
    borrowed: usize,
}

impl<'a> Rope<'a> {
    pub(super) fn len(&self) -> usize {
        self.own.len() + self.borrowed_bytes
    }

    pub(super) fn end(&self) -> Mark {
        Mark { own: self.own.len(), borrowed: self.borrowed.len() }
    }

    pub(super) fn push(&mut self, part: &'a [u8]) {
        if part.len() < MIN_BORROWED_BYTES {
            self.own.extend_from_slice(part);
        } else {
            self.borrowed.push((self.own.len(), part));
            self.borrowed_bytes += part.len();
        }
    }

    pub(super) fn truncate(&mut self, end: Mark) {
        self.own.truncate(end.own);
        self.borrowed_bytes -= self.borrowed.drain(end.borrowed..).map(|(_, part)| part.len()).sum::<usize>();
    }

    /// Replaces everything after `start` with these ranges of it, in this order.
    pub(super) fn reorder(&mut self, start: Mark, ranges: impl IntoIterator<Item = Range<Mark>>) {
        let mut own = Vec::new();
        let mut borrowed = Vec::new();
        for Range { start: from, end: to } in ranges {
            for (at, part) in self.borrowed.get(from.borrowed..to.borrowed).unwrap_or_default() {
                borrowed.push((start.own + own.len() + at - from.own, *part));
            }
            own.extend_from_slice(self.own.get(from.own..to.own).unwrap_or_default());
        }
        self.truncate(start);
        self.own.append(&mut own);
        self.borrowed_bytes += borrowed.iter().map(|(_, part)| part.len()).sum::<usize>();
        self.borrowed.append(&mut borrowed);
    }

    pub(super) fn reader(&self) -> Reader<'_> {
        let mut parts = Vec::with_capacity(2 * self.borrowed.len() + 1);
        let mut own = self.own.as_slice();
        for (at, part) in self.borrowed.iter().rev() {
            let (before, after) = own.split_at(*at);
            parts.extend([after, part]);
            own = before;
        }
        parts.push(own);
        parts.retain(|part| !part.is_empty());
        Reader { parts, remaining: self.len() }
    }
}

/// Reads a rope from its start.
pub(super) struct Reader<'a> {
    /// The unread parts, with the next one last.
    parts: Vec<&'a [u8]>,
    remaining: usize,
}

impl Buf for Reader<'_> {
    fn remaining(&self) -> usize {
        self.remaining
    }

    fn chunk(&self) -> &[u8] {
        self.parts.last().copied().unwrap_or_default()
    }

    fn advance(&mut self, mut bytes: usize) {
        self.remaining -= bytes;
        while let Some(part) = self.parts.pop_if(|part| part.len() <= bytes) {
            bytes -= part.len();
        }
        if let Some(part) = self.parts.last_mut() {
            part.advance(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_long_part_is_read_in_place() {
        let long = vec![7; MIN_BORROWED_BYTES];
        let mut rope = Rope::default();
        rope.push(b"role");
        rope.push(&long);
        let mut reader = rope.reader();
        reader.advance(4);
        assert!(std::ptr::eq(reader.chunk(), long.as_slice()));
    }

    proptest! {
        #[test]
        fn a_rope_reads_like_its_parts_in_their_new_order(
            sizes in prop::collection::vec(prop_oneof![0..9_usize, Just(MIN_BORROWED_BYTES)], 0..12),
            kept in 0..4_usize,
        ) {
            let mut parts = Vec::from_iter(sizes.iter().zip(0..).map(|(size, byte)| vec![byte; *size]));
            let mut rope = Rope::default();
            let mut marks = vec![rope.end()];
            for part in &parts {
                rope.push(part);
                marks.push(rope.end());
            }
            let kept = kept.min(parts.len());
            rope.reorder(marks[kept], marks[kept..].windows(2).rev().map(|pair| pair[0]..pair[1]));
            let found = rope.reader().copy_to_bytes(rope.len());
            parts[kept..].reverse();
            prop_assert_eq!(found, parts.concat());
        }
    }
}
