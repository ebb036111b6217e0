//! Draws the incidents of a post-mortem: a lane for each engine that was down and each class that missed its targets,
//! and one for all other events.

use std::collections::BTreeMap;

use super::sheet::{Mark, Shape, Sheet};
use crate::eval::chart::ink::Ink;
use crate::replay::routing::{Incident, IncidentKind};
use crate::timeline::time::{clock, length};

const MAX_LANES: usize = 60;
/// The maximum number of periods that are drawn in one lane.
const MAX_PERIODS: usize = 200;
const HEIGHT: f64 = 22.0;

pub(super) fn draw(sheet: &mut Sheet, incidents: &[Incident]) {
    let mut lanes = BTreeMap::<(&str, &str), Vec<&Incident>>::new();
    let mut marks = Vec::new();
    for incident in incidents {
        let summary = match incident.kind {
            IncidentKind::Outage => "engine down",
            IncidentKind::Misses => "missed targets",
            // Paths and members have lanes of their own.
            IncidentKind::GrayPaths | IncidentKind::Absence => continue,
            IncidentKind::Event => {
                marks.push(Mark { at: incident.from_ms, shape: Shape::Down, label: incident.text.clone() });
                continue;
            }
        };
        lanes.entry((summary, &incident.subject)).or_default().push(incident);
    }
    if incidents.is_empty() {
        return;
    }
    let is_cut = lanes.len() > MAX_LANES || lanes.values().any(|periods| periods.len() > MAX_PERIODS);
    sheet.heading("Incidents", if is_cut { "not all are drawn; seamctl replay lists them" } else { "" });
    for ((summary, subject), periods) in lanes.into_iter().take(MAX_LANES) {
        sheet.begin("incident", HEIGHT, &format!("{subject}: {summary}"));
        sheet.names(sheet.y + 15.0, subject, summary);
        for period in periods.into_iter().take(MAX_PERIODS) {
            draw_period(sheet, period);
        }
        sheet.end();
        sheet.y += HEIGHT;
    }
    if !marks.is_empty() {
        sheet.begin("incident", HEIGHT, "orders and other events");
        sheet.names(sheet.y + 15.0, "events", "");
        sheet.marks(sheet.y + 11.0, marks);
        sheet.end();
        sheet.y += HEIGHT;
    }
}

fn draw_period(sheet: &mut Sheet, period: &Incident) {
    let window = sheet.scale.window;
    let [from, to] = [period.from_ms, period.to_ms].map(|ms| sheet.scale.x(ms.clamp(window.from, window.to)));
    let left = from.min(sheet.scale.right - 2.0);
    let long = length(period.to_ms.saturating_sub(period.from_ms));
    let title = format!("from {} for {long}: {}", clock(period.from_ms), period.text);
    sheet.rect((left, to.max(left + 2.0)), (sheet.y + 6.0, 10.0), &Ink::Text.fill(), &title);
}
