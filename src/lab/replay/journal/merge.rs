//! Merges the journals of several incarnations by time (a k-way merge).

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::axis::Axis;
use super::history::Life;
use super::reader::{Item, LifeReader, What};

/// The items of several incarnations, ordered by time. Each incarnation's items keep their order, and its files are
/// open only from its first item to its last.
pub struct Merged<'a> {
    lives: &'a [Life],
    cursors: Vec<Option<Cursor<'a>>>,
    /// A min-heap of the time of each incarnation's next item. Ties are broken by node and generation.
    next: BinaryHeap<Reverse<(u64, usize)>>,
}

/// An incarnation that is being read.
struct Cursor<'a> {
    reader: LifeReader<'a>,
    axis: Axis,
    /// The time of `item`, which never decreases within an incarnation.
    at_ns: u64,
    /// The next item, due at `at_ns`.
    item: Item,
}

/// One item of the merged history.
#[derive(Debug)]
pub struct MergedItem<'a> {
    /// The item's incarnation.
    pub life: &'a Life,
    /// The incarnation's index in the history.
    pub index: usize,
    /// Nanoseconds since the Unix epoch, on the incarnation's [axis](Axis). An item without a timestamp, such as a
    /// snapshot, takes that of the previous item.
    pub at_ns: u64,
    /// The item.
    pub item: Item,
}

impl<'a> Merged<'a> {
    pub(super) fn new(lives: &'a [Life]) -> Self {
        let start = |(index, life): (usize, &Life)| {
            let header = life.segments.iter().find_map(|segment| segment.header.as_ref());
            let start_ns = header.map_or(0, |header| Axis::of(header).at_ns(header.opened.mono));
            Reverse((start_ns, index))
        };
        Self {
            lives,
            cursors: lives.iter().map(|_| None).collect(),
            next: lives.iter().enumerate().map(start).collect(),
        }
    }

    /// Reads an incarnation's next item and queues it by time.
    fn read_next(&mut self, index: usize, mut reader: LifeReader<'a>, axis: Axis, at_ns: u64) {
        let Some(item) = reader.next() else { return };
        let now = match &item.what {
            What::Entry(entry) => entry.now(),
            What::Segment(header) => Some(header.opened),
            What::Missing(_) | What::Broken(_) | What::Skipped(_) => None,
        };
        let at_ns = now.map_or(at_ns, |now| axis.at_ns(now.mono)).max(at_ns);
        if let Some(slot) = self.cursors.get_mut(index) {
            *slot = Some(Cursor { reader, axis, at_ns, item });
            self.next.push(Reverse((at_ns, index)));
        }
    }
}

impl<'a> Iterator for Merged<'a> {
    type Item = MergedItem<'a>;

    fn next(&mut self) -> Option<MergedItem<'a>> {
        loop {
            let Reverse((start_ns, index)) = self.next.pop()?;
            let life = self.lives.get(index)?;
            match self.cursors.get_mut(index).and_then(Option::take) {
                None => self.read_next(index, life.items(), life.axis().unwrap_or_default(), start_ns),
                Some(Cursor { reader, axis, at_ns, item }) => {
                    self.read_next(index, reader, axis, at_ns);
                    return Some(MergedItem { life, index, at_ns, item });
                }
            }
        }
    }
}
