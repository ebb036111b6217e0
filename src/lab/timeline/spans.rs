//! Lays out a lane: its states as contiguous spans, and its decisions in columns.

use seam_types::model::PathState;

use super::facts::{Decision, Lane, Window};
use super::scale::Scale;
use crate::eval::chart::svg::tenth;

/// Width of a column of decisions in pixels.
pub(super) const COLUMN: f64 = 3.0;
/// The maximum number of decisions named in a column's title.
const NAMED: usize = 3;

/// A period during which a path had one state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) from: u64,
    pub(super) to: u64,
    /// `None` if the state is unknown.
    pub(super) state: Option<PathState>,
    /// The number of states that were merged into this span because they were too short to draw. The span shows the
    /// worst of them.
    pub(super) states: u32,
}

/// The decisions that fall on the same few pixels.
#[derive(Clone, Debug)]
pub(super) struct Column<'a> {
    /// The column's position, counted from the left.
    pub(super) index: u32,
    pub(super) strict: u32,
    pub(super) tolerant: u32,
    pub(super) first: u64,
    pub(super) last: u64,
    pub(super) named: Vec<&'a Decision>,
}

/// Returns a lane's states as spans that cover the whole window. `end` is the time at which the observing incarnation
/// ended; from then on, the state is unknown.
pub(super) fn spans(lane: &Lane, end: u64, window: Window) -> Vec<Span> {
    let mut spans: Vec<Span> = Vec::new();
    let mut push = |from: u64, to: u64, state| {
        let from = from.clamp(window.from, window.to);
        let to = to.clamp(window.from, window.to);
        match spans.last_mut() {
            _ if from == to => {}
            Some(last) if last.state == state => last.to = to,
            _ => spans.push(Span { from, to, state, states: 1 }),
        }
    };
    let mut at = 0;
    let mut state = None;
    for (next, then) in &lane.changes {
        push(at, *next, state);
        at = *next;
        state = *then;
    }
    let end = end.max(at);
    let end = lane.cut.map_or(end, |cut| end.min(cut.max(at)));
    push(at, end, state);
    push(end, window.to, None);
    spans
}

/// A span with its pixel range.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Drawn {
    pub(super) left: f64,
    pub(super) right: f64,
    pub(super) span: Span,
}

/// Lays out spans so that none is narrower than `min_width` pixels. A short span is widened at the expense of the next
/// span. A span that has no space left is merged into the previous span, which then shows the worse of the two states.
pub(super) fn legible(spans: &[Span], scale: &Scale, min_width: f64) -> Vec<Drawn> {
    let mut all: Vec<Drawn> = Vec::new();
    for span in spans {
        let edge = all.last().map_or(scale.left, |last| last.right);
        let right = scale.x(span.to);
        match all.last_mut() {
            Some(last) if right <= edge || edge + min_width > scale.right => {
                last.span.to = span.to;
                last.span.state = last.span.state.max(span.state);
                last.span.states = last.span.states.saturating_add(1);
            }
            _ => {
                let right = tenth(right.max(edge + min_width).min(scale.right));
                all.push(Drawn { left: edge, right, span: *span });
            }
        }
    }
    if let Some(last) = all.last_mut() {
        last.right = scale.right;
    }
    all.dedup_by(|next, last| {
        let same = next.span.state == last.span.state;
        if same {
            last.right = next.right;
            last.span.to = next.span.to;
            last.span.states = last.span.states.saturating_add(next.span.states);
        }
        same
    });
    all
}

/// Groups decisions, given in any order, into columns from left to right.
pub(super) fn columns<'a>(decisions: impl Iterator<Item = &'a Decision>, scale: &Scale) -> Vec<Column<'a>> {
    let mut by_column = std::collections::BTreeMap::<u32, Column<'a>>::new();
    for decision in decisions {
        // The cast saturates, and no picture is wide enough to reach `u32::MAX`.
        let index = ((scale.x(decision.at) - scale.left) / COLUMN) as u32;
        let column = by_column.entry(index).or_insert_with(|| Column {
            index,
            strict: 0,
            tolerant: 0,
            first: decision.at,
            last: decision.at,
            named: Vec::new(),
        });
        *(if decision.strict { &mut column.strict } else { &mut column.tolerant }) += 1;
        column.first = column.first.min(decision.at);
        column.last = column.last.max(decision.at);
        if column.named.len() < NAMED {
            column.named.push(decision);
        }
    }
    by_column.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lane(changes: &[(u64, Option<PathState>)]) -> Lane {
        Lane {
            observer: "p0".parse().unwrap(),
            path: "p0>d0/r0/quic".parse().unwrap(),
            name: "p0>d0/r0/quic".to_owned(),
            incarnation: 0,
            changes: changes.to_vec(),
            cut: None,
            gone: Vec::new(),
            decisions: Vec::new(),
            transfers: Vec::new(),
        }
    }

    fn span(from: u64, to: u64, state: Option<PathState>) -> Span {
        Span { from, to, state, states: 1 }
    }

    const HEALTHY: Option<PathState> = Some(PathState::Healthy);
    const USABLE: Option<PathState> = Some(PathState::DegradedUsable);

    #[test]
    fn spans_cover_the_window_and_are_unknown_outside_the_recorded_period() {
        let window = Window { from: 100, to: 200 };
        let known = lane(&[(110, HEALTHY), (150, USABLE), (150, HEALTHY)]);
        assert_eq!(spans(&known, 190, window), [span(100, 110, None), span(110, 190, HEALTHY), span(190, 200, None)]);
        assert_eq!(spans(&lane(&[(5, USABLE)]), 500, window), [span(100, 200, USABLE)]);
        let cut = Lane { cut: Some(120), ..lane(&[(5, USABLE)]) };
        assert_eq!(spans(&cut, 500, window), [span(100, 120, USABLE), span(120, 200, None)]);
        assert_eq!(spans(&lane(&[]), 500, window), [span(100, 200, None)]);
        assert_eq!(spans(&lane(&[(300, USABLE)]), 500, window), [span(100, 200, None)]);
    }

    #[test]
    fn short_spans_are_widened_or_merged_into_the_worst_state() {
        let scale = Scale { window: Window { from: 0, to: 1_000 }, left: 0.0, right: 100.0 };
        let drawn = |spans: &[Span]| legible(spans, &scale, 1.0);
        let all = [span(0, 500, HEALTHY), span(500, 501, USABLE), span(501, 1_000, HEALTHY)];
        let edges: Vec<_> = drawn(&all).iter().map(|drawn| (drawn.left, drawn.right, drawn.span.state)).collect();
        assert_eq!(edges, [(0.0, 50.0, HEALTHY), (50.0, 51.0, USABLE), (51.0, 100.0, HEALTHY)]);
        let blinks: Vec<Span> = (0..6).map(|at| span(at, at + 1, if at == 3 { USABLE } else { HEALTHY })).collect();
        let [first, rest] = &drawn(&[&blinks[..], &[span(6, 1_000, HEALTHY)]].concat())[..] else { panic!() };
        assert_eq!((first.left, first.right, first.span.state, first.span.states), (0.0, 1.0, USABLE, 6));
        assert_eq!((rest.left, rest.right, rest.span.state), (1.0, 100.0, HEALTHY));
        let last = drawn(&[span(0, 999, HEALTHY), span(999, 1_000, USABLE)]);
        assert_eq!(last.last().unwrap().right, 100.0);
    }
}
