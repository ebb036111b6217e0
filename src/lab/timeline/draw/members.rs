//! Draws mesh members, as seen by the nodes whose journals were given, and operators' overrides.

use std::collections::BTreeSet;

use seam_types::model::NodeName;

use super::sheet::{Mark, Shape, Sheet};
use crate::eval::chart::ink::{self, Ink};
use crate::timeline::facts::{Facts, Member, MemberEvent, MemberEventKind, Window};
use crate::timeline::time::{clock, length};

/// The maximum number of members that get a lane.
const MAX_MEMBERS: usize = 60;
/// The maximum number of overridden paths and hosts that get a lane.
const MAX_OVERRIDES: usize = 40;
/// If an observer first sees a member within this many milliseconds of its own start, the member counts as having been
/// present already, not as having joined.
const SETTLED_MS: u64 = 10_000;
const HEIGHT: f64 = 22.0;

pub(super) fn draw(sheet: &mut Sheet, facts: &Facts) {
    let window = sheet.scale.window;
    let moved: Vec<_> = facts.members.iter().filter(|(_, member)| has_changed(facts, member, window)).collect();
    if facts.members.is_empty() {
        return;
    }
    let still = facts.members.len() - moved.len();
    let left_out = moved.len().saturating_sub(MAX_MEMBERS);
    let mut more = if still == 0 { String::new() } else { format!("{still} there throughout") };
    if left_out > 0 {
        more += &format!("; {left_out} more that joined or left are not drawn");
    }
    sheet.heading("Members", &more);
    for (name, member) in moved.into_iter().take(MAX_MEMBERS) {
        draw_member(sheet, facts, name, member);
    }
}

/// Whether, within the window, the member left, restarted, or joined more than `SETTLED_MS` after its observer started.
fn has_changed(facts: &Facts, member: &Member, window: Window) -> bool {
    let start = |observer: &NodeName, at: u64| {
        let incarnations =
            facts.incarnations.iter().filter(|incarnation| incarnation.node == *observer && incarnation.opened <= at);
        incarnations.map(|incarnation| incarnation.opened).max().unwrap_or(0)
    };
    let counts = |moved: &MemberEvent| match moved.kind {
        MemberEventKind::Left | MemberEventKind::Restarted => true,
        MemberEventKind::Joined => moved.at.saturating_sub(start(&moved.observer, moved.at)) > SETTLED_MS,
    };
    member.events.iter().any(|moved| (window.from..=window.to).contains(&moved.at) && counts(moved))
}

fn draw_member(sheet: &mut Sheet, facts: &Facts, name: &NodeName, member: &Member) {
    let window = sheet.scale.window;
    let went = member.events.iter().filter(|moved| moved.kind == MemberEventKind::Left).map(|moved| &moved.observer);
    let went = went.collect::<BTreeSet<_>>().len();
    let all = member.seen.len();
    let summary = if went == 0 { String::new() } else { format!("{went} of {all} saw it go") };
    let seen = format!("known to {all} of the nodes whose journals these are");
    sheet.begin("member", HEIGHT, &format!("member {name}, {seen}"));
    let middle = sheet.y + 11.0;
    sheet.names(middle + 4.0, name.as_str(), &summary);
    for (from, to, here, gone) in presence(facts, member, window) {
        let across = (sheet.scale.x(from), sheet.scale.x(to));
        if across.0 >= across.1 {
            continue;
        }
        let title = format!("{name} from {} to {}: a member to {here}, gone to {gone}", clock(from), clock(to));
        match (here, gone) {
            (0, 0) => {}
            (0, _) => {
                sheet.rect(across, (middle - 0.5, 1.0), &Ink::Axis.fill(), &title);
            }
            (_, 0) => sheet.rect(across, (middle - 3.0, 6.0), &Ink::Series(0).fill(), &title),
            (_, _) => {
                sheet.rect(across, (middle - 3.0, 6.0), &Ink::Series(0).fill(), &title);
                if let Some(hatch) = ink::hatch(1) {
                    sheet.rect(across, (middle - 3.0, 6.0), &format!(r#"fill="{hatch}" pointer-events="none""#), "");
                }
            }
        }
    }
    let mark = |moved: &MemberEvent| {
        let (shape, did) = match moved.kind {
            MemberEventKind::Joined => (Shape::Up, "came"),
            MemberEventKind::Restarted => (Shape::Up, "restarted"),
            MemberEventKind::Left => (Shape::Down, "went"),
        };
        Mark { at: moved.at, shape, label: format!("{name} {did}, says {}", moved.observer) }
    };
    let within = |moved: &&MemberEvent| (window.from..=window.to).contains(&moved.at);
    sheet.marks(middle, member.events.iter().filter(within).map(mark).collect());
    sheet.end();
    sheet.y += HEIGHT;
}

/// Splits the window into periods. Each period holds its start, its end, the number of observers that see the member as
/// live, and the number that see it as gone.
fn presence(facts: &Facts, member: &Member, window: Window) -> Vec<(u64, u64, usize, usize)> {
    let mut boundaries: Vec<u64> = vec![window.from, window.to];
    for seen in member.seen.values() {
        let end = facts.incarnations.get(seen.incarnation).map_or(window.to, |incarnation| incarnation.last);
        boundaries.extend(seen.changes.iter().map(|(at, _)| *at).chain([end]));
    }
    boundaries.retain(|at| (window.from..=window.to).contains(at));
    boundaries.sort_unstable();
    boundaries.dedup();
    // One pass over each observer's changes, in step with the boundaries.
    let mut votes: Vec<(usize, usize)> = vec![(0, 0); boundaries.len()];
    for seen in member.seen.values() {
        let end = facts.incarnations.get(seen.incarnation).map_or(window.to, |incarnation| incarnation.last);
        let mut changes = seen.changes.iter().peekable();
        let mut state = None;
        for (at, votes) in boundaries.iter().zip(&mut votes) {
            while let Some((_, then)) = changes.next_if(|(change, _)| change <= at) {
                state = *then;
            }
            if *at >= end {
                continue;
            }
            match state {
                Some(true) => votes.0 += 1,
                Some(false) => votes.1 += 1,
                None => {}
            }
        }
    }
    let ends = boundaries.iter().skip(1);
    let mut all: Vec<(u64, u64, usize, usize)> = Vec::new();
    for ((from, to), (here, gone)) in boundaries.iter().zip(ends).zip(votes) {
        match all.last_mut() {
            Some(last) if (last.2, last.3) == (here, gone) => last.1 = *to,
            _ => all.push((*from, *to, here, gone)),
        }
    }
    all
}

/// Draws each override for as long as it was in effect.
pub(super) fn overrides(sheet: &mut Sheet, facts: &Facts) {
    let window = sheet.scale.window;
    let end =
        |incarnation: usize| facts.incarnations.get(incarnation).map_or(window.to, |incarnation| incarnation.last);
    let mut lanes = Vec::new();
    for ((node, target), spans) in &facts.overrides {
        let held = spans
            .iter()
            .map(|span| (span.from, if span.open { span.to.min(end(span.incarnation)) } else { span.to }, span));
        let held: Vec<_> = held.filter(|(from, to, _)| *from <= window.to && *to >= window.from).collect();
        if !held.is_empty() {
            lanes.push((node, target, held));
        }
    }
    if lanes.is_empty() {
        return;
    }
    let left_out = lanes.len().saturating_sub(MAX_OVERRIDES);
    let more = if left_out == 0 { String::new() } else { format!("{left_out} more are not drawn") };
    sheet.heading("Overrides", &more);
    for (node, target, held) in lanes.into_iter().take(MAX_OVERRIDES) {
        sheet.begin("override", HEIGHT, &format!("override of {target} at {node}"));
        let floor = sheet.y + 16.0;
        sheet.names(sheet.y + 15.0, &target.to_string(), &format!("at {node}"));
        for (from, to, span) in held {
            let left = sheet.scale.x(from).min(sheet.scale.right - 2.0);
            let across = (left, sheet.scale.x(to).max(left + 2.0));
            let long = length(to.saturating_sub(from));
            let title = format!(
                "{target} is {} by override at {node} from {} for {long}: {}",
                span.state,
                clock(from),
                span.reason
            );
            sheet.state(across, floor, Some(span.state), &title);
        }
        sheet.end();
        sheet.y += HEIGHT;
    }
}
