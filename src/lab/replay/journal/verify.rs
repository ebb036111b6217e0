//! Verifies one incarnation's journal by replaying its four cores.

use seam_cores::health::HealthCore;
use seam_cores::ledger::Ledger;
use seam_cores::mesh::MeshCore;
use seam_cores::policy::Policy;
use seam_journal::{Entry, Header, Input, Part, Snapshot};
use seam_types::model::{Generation, NodeName};

use super::axis::Axis;
use super::follow::{Lost, Track};
use super::note::{Noted, Overview};
use super::reader::{Item, Place, What};
use super::report::LifeReport;

/// Replays the recorded inputs of one incarnation's cores and compares every step with the recording.
///
/// Each core is restored from a snapshot. After missing steps or a difference, its steps count as not verifiable until
/// its next snapshot. A snapshot that arrives while the core is running is compared with the core's state.
pub struct Verifier {
    overview: Overview,
    health: Track<HealthCore>,
    policy: Track<Policy>,
    ledger: Track<Ledger>,
    mesh: Track<MeshCore>,
    hash: blake3::Hasher,
}

impl Verifier {
    /// Creates a verifier for one incarnation.
    #[must_use]
    pub fn new(node: NodeName, generation: Generation) -> Self {
        let mut hash = blake3::Hasher::new();
        hash.update(node.as_str().as_bytes()).update(&[0]).update(&generation.to_le_bytes());
        Self {
            overview: Overview::new(node, generation),
            health: Track::new(),
            policy: Track::new(),
            ledger: Track::new(),
            mesh: Track::new(),
            hash,
        }
    }

    /// Processes the incarnation's next item. Items must be given in order.
    pub fn take(&mut self, item: Item) {
        self.overview.take(&item);
        let axis = self.overview.tally.axis();
        let Item { place, what, outputs } = item;
        match what {
            What::Segment(header) => self.segment(&header),
            What::Missing(_) => self.invalidate_all(Lost::Missing),
            What::Broken(_) => self.invalidate_all(Lost::Damage),
            What::Entry(Entry::Snapshot(snapshot)) => self.snapshot(axis, &place, snapshot),
            What::Entry(Entry::Turn(turn)) => {
                let hash = &mut self.hash;
                let departure = match &turn.input {
                    Input::Health(_) => self.health.replay_step(axis, &place, turn, &outputs, hash),
                    Input::Policy(_) => self.policy.replay_step(axis, &place, turn, &outputs, hash),
                    Input::Ledger(_) => self.ledger.replay_step(axis, &place, turn, &outputs, hash),
                    Input::Mesh(_) => self.mesh.replay_step(axis, &place, turn, &outputs, hash),
                };
                if let Some(departure) = departure {
                    self.overview.add_note(Noted::OtherRules, &place, departure);
                }
            }
            // The core's state after an unknown entry is unknown too.
            What::Entry(Entry::Unknown(unknown)) => self.invalidate(unknown.part, Lost::NotUnderstood),
            What::Skipped(_) => {}
            What::Entry(Entry::Gap(gap)) => self.invalidate(gap.part, Lost::Gap),
            What::Entry(Entry::Panicked(input, _)) => self.invalidate(input.part(), Lost::Panicked),
            What::Entry(Entry::Closed(_) | Entry::Heard(..)) => {}
        }
    }

    /// Returns the incarnation's report.
    #[must_use]
    pub fn finish(self) -> LifeReport {
        LifeReport {
            overview: self.overview,
            cores: vec![
                self.health.into_report(),
                self.policy.into_report(),
                self.ledger.into_report(),
                self.mesh.into_report(),
            ],
            hash: self.hash.finalize().to_hex().to_string(),
        }
    }

    fn segment(&mut self, header: &Header) {
        let late = self.overview.tally.first_segment != Some(0);
        self.health.segment(header, late);
        self.policy.segment(header, late);
        self.ledger.segment(header, late);
        self.mesh.segment(header, late);
    }

    fn snapshot(&mut self, axis: Axis, place: &Place, snapshot: Snapshot) {
        let part = snapshot.part();
        let is_known = match part {
            Part::Health => self.health.snapshot(axis, place, snapshot),
            Part::Policy => self.policy.snapshot(axis, place, snapshot),
            Part::Ledger => self.ledger.snapshot(axis, place, snapshot),
            Part::Mesh => self.mesh.snapshot(axis, place, snapshot),
        };
        let is_noted = self.overview.notes.iter().any(|note| note.noted == Noted::MeshRunning);
        if part == Part::Mesh && !is_known && !is_noted {
            let text =
                "the mesh core cannot be verified from here on: it has a snapshot only at the start of an incarnation";
            self.overview.add_note(Noted::MeshRunning, place, text.to_owned());
        }
    }

    fn invalidate(&mut self, part: Part, why: Lost) {
        match part {
            Part::Health => self.health.invalidate(why),
            Part::Policy => self.policy.invalidate(why),
            Part::Ledger => self.ledger.invalidate(why),
            Part::Mesh => self.mesh.invalidate(why),
        }
    }

    fn invalidate_all(&mut self, why: Lost) {
        Part::ALL.iter().for_each(|part| self.invalidate(*part, why));
    }
}
