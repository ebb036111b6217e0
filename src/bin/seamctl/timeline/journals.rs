//! Feeds journals into a timeline, one incarnation at a time.

use seam_lab::replay::journal::{History, Item, Life, What, missing, not_understood};
use seam_lab::timeline::{Lack, Timeline};

/// Feeds all segments, in order within each incarnation. Returns a message for each missing or unreadable part.
pub(crate) fn feed(history: &History, timeline: &mut Timeline) -> Vec<String> {
    let strays = history.strays().iter().map(|stray| format!("{}: {}", stray.path.display(), stray.error));
    let mut problems: Vec<String> = strays.collect();
    history.lives().iter().for_each(|incarnation| feed_incarnation(incarnation, timeline, &mut problems));
    problems
}

fn feed_incarnation(incarnation: &Life, timeline: &mut Timeline, problems: &mut Vec<String>) {
    // Whether a segment header has been read yet. Damage before the first readable header is reported, but is not drawn
    // as a gap in the timeline.
    let mut begun = false;
    for Item { place, what, .. } in incarnation.items() {
        let mut report = |message: String| problems.push(format!("{}: {message}", place.path.display()));
        match what {
            What::Segment(header) => {
                if !begun && header.segment > 0 {
                    report(format!("begins at segment {}: earlier segments are missing", header.segment));
                }
                timeline.life(&header);
                begun = true;
            }
            What::Entry(entry) => timeline.entry(&entry),
            What::Skipped(skipped) => report(not_understood(&skipped)),
            What::Missing(numbers) => {
                report(format!("before this file, {}", missing(&numbers)));
                let segments = numbers.end().saturating_sub(*numbers.start()).saturating_add(1);
                if begun {
                    timeline.interrupted(Lack::Missing(segments));
                }
            }
            What::Broken(broken) => {
                report(broken.fault.to_string());
                // Do not draw a gap for a segment that merely ends in the middle of an entry. That is normal for a
                // process that was killed during a write.
                if begun && !broken.is_torn_end() {
                    timeline.interrupted(Lack::Damaged);
                }
            }
        }
    }
}
