//! Narrates the events of a run.

use seam_cores::policy::explain::{conclusion, explain_candidate};
use seam_cores::policy::record::DecisionRecord;
use seam_types::model::PathId;

use super::plan::Class;
use super::report::{GrayReport, Share};
use super::summary::{Fault, Observation};

/// Describes the requests that the gray path has carried since its fault was detected.
pub(super) fn placement(gray: &GrayReport) -> Option<String> {
    gray.detected_after_ms?;
    let [strict, batch] = [true, false].map(|is_strict| {
        let classes = Class::ALL.into_iter().filter(|class| class.is_strict() == is_strict);
        let shares = classes.filter_map(|class| gray.after.get(class.as_str()));
        let (count, of) = shares.fold((0, 0), |(count, of), share| (count + share.count, of + share.of));
        format!("{count} of {of}")
    });
    Some(format!("since then it has carried {strict} strict requests, and {batch} batch requests"))
}

pub(super) fn decision(record: &DecisionRecord, gray: &PathId) -> String {
    let mut text = format!("One decision, for a request of class {}: {}.", record.workload.name, conclusion(record));
    text.extend(explain_candidate(record, gray).map(|verdict| format!(" The gray path led to {verdict}.")));
    text
}

/// Compares Seam's choices since the start of the fault with round robin over `destinations`.
pub(super) fn round_robin(
    observations: &[Observation],
    fault: &Fault,
    detected_after_ms: Option<f64>,
    destinations: &[&str],
) -> String {
    let detected_ms = detected_after_ms.map_or(f64::INFINITY, |ms| fault.on_ms + ms);
    let routed = observations.iter().filter_map(|seen| Some((seen.class, seen.routed.as_ref()?)));
    let of_source = routed.filter(|(_, routed)| routed.source == fault.path.source.as_str());
    let mut seam = Share::default();
    let mut in_turn = Share::default();
    let mut refused = 0;
    let mut before_detection = 0;
    for ((class, routed), destination) in of_source.zip(destinations.iter().cycle()) {
        if class.is_strict() && routed.at_ms >= fault.on_ms {
            let is_on_gray = routed.chosen.as_ref().is_some_and(|(path, _)| *path == fault.path);
            seam.add(is_on_gray);
            before_detection += u64::from(is_on_gray && routed.at_ms < detected_ms);
            in_turn.add(*destination == fault.path.destination.as_str());
            refused += u64::from(routed.chosen.is_none());
        }
    }
    // Say how many of these requests came before the fault was detected. The report's other line, from `placement`,
    // counts only the requests after the detection, and the two would otherwise seem to disagree.
    let early =
        if before_detection > 0 { format!(" ({before_detection} before the detection)") } else { String::new() };
    format!(
        "During the fault, round robin would have sent {} of {}'s {} strict requests over the gray path. Seam sent \
         {}{early}, and refused {refused}.",
        in_turn.count, fault.path.source, in_turn.of, seam.count
    )
}
