//! Helpers that read and replay agents' journals.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use seam_cores::health::HealthCore;
use seam_cores::ledger::Ledger;
use seam_cores::mesh::MeshCore;
use seam_cores::policy::Policy;
use seam_journal::{Entry, Header, Input, Part, Reader, Said, Snapshot, Taped, Turn, digest, list};
use seam_types::core::Core;

/// Reads every segment in a directory, and panics on a damaged entry.
pub(crate) fn read_segments(dir: &Path) -> Vec<(Header, Vec<Entry>)> {
    read(dir, |entry| Some(entry.unwrap()))
}

/// As [`read_segments`], for an agent that is still writing.
pub(crate) fn read_segments_so_far(dir: &Path) -> Vec<(Header, Vec<Entry>)> {
    read(dir, Result::ok)
}

fn read(dir: &Path, keep: impl Fn(Result<Entry, seam_journal::Damage>) -> Option<Entry>) -> Vec<(Header, Vec<Entry>)> {
    let mut segments = Vec::new();
    for segment in list(dir).unwrap_or_default() {
        let Ok(reader) = Reader::open(BufReader::new(File::open(segment.path).unwrap())) else { continue };
        segments.push((reader.header().clone(), reader.map_while(&keep).collect()));
    }
    segments
}

/// The snapshots from which cores are restored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    /// Only the first snapshot.
    FirstSnapshot,
    /// Every snapshot; the mesh core has only the first.
    EverySnapshot,
}

/// The result of replaying a journal.
#[derive(Default)]
pub(crate) struct Replayed {
    /// The number of steps of each core.
    pub(crate) turns: BTreeMap<Part, u64>,
    /// The outputs, in order.
    pub(crate) outputs: Vec<Said>,
}

/// Replays one incarnation, and asserts that every step's outputs match the journal.
pub(crate) fn replay<'e>(entries: impl IntoIterator<Item = &'e Entry>, start: Start) -> Replayed {
    let (mut health, mut policy, mut ledger, mut mesh) =
        (None::<HealthCore>, None::<Policy>, None::<Ledger>, None::<MeshCore>);
    let mut replayed = Replayed::default();
    for entry in entries {
        match entry {
            Entry::Snapshot(snapshot) => match snapshot.clone() {
                Snapshot::Health(snapshot) => restore(&mut health, *snapshot, start),
                Snapshot::Policy(snapshot) => restore(&mut policy, *snapshot, start),
                Snapshot::Ledger(snapshot) => restore(&mut ledger, *snapshot, start),
                Snapshot::Mesh(snapshot) => restore(&mut mesh, *snapshot, start),
                Snapshot::MeshRunning => assert!(mesh.is_some(), "the mesh core ran before its first snapshot"),
            },
            Entry::Turn(turn) => match turn.input.clone() {
                Input::Health(input) => replay_step(&mut health, input, turn, &mut replayed),
                Input::Policy(input) => replay_step(&mut policy, input, turn, &mut replayed),
                Input::Ledger(input) => replay_step(&mut ledger, input, turn, &mut replayed),
                Input::Mesh(input) => replay_step(&mut mesh, input, turn, &mut replayed),
            },
            Entry::Heard(..) | Entry::Closed(_) => {}
            Entry::Gap(_) | Entry::Panicked(..) | Entry::Unknown(_) => panic!("{entry:?}"),
        }
    }
    replayed
}

fn restore<C: Core>(core: &mut Option<C>, snapshot: C::Snapshot, start: Start) {
    if core.is_none() || start == Start::EverySnapshot {
        *core = Some(C::restore(snapshot));
    }
}

fn replay_step<C: Taped>(core: &mut Option<C>, input: C::Input, turn: &Turn, replayed: &mut Replayed) {
    let core = core.as_mut().unwrap_or_else(|| panic!("a step comes before any snapshot of its core: {turn:?}"));
    let mut out = Vec::new();
    core.step(turn.now, input, &mut out);
    let outputs: Vec<Said> = out.iter().filter_map(C::said).collect();
    assert_eq!(outputs, turn.said, "{turn:?}");
    assert_eq!(digest(&out, &mut Vec::new()), turn.digest, "{turn:?}: {out:?}");
    replayed.outputs.extend(outputs);
    *replayed.turns.entry(turn.input.part()).or_default() += 1;
}
