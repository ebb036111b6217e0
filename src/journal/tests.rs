use std::collections::{BTreeMap, BTreeSet};

use seam_cores::health::{HealthCore, Sample, SampleKind, SampleOutcome};
use seam_cores::host::Heard;
use seam_types::codec;
use seam_types::core::Core;
use seam_types::core::Mono;
use seam_types::model::PathSpec;
use seam_types::sweep::sweep;

use super::*;

pub(crate) fn header() -> Header {
    Header {
        node: NodeName::new("p0").unwrap(),
        generation: 7,
        segment: 0,
        build: crate::BUILD.into(),
        config_hash: "c0ffee".into(),
        opened: Now { mono: Mono(5), wall_ms: 1_796_000_000_000 },
        says: Vec::new(),
    }
}

fn sample(elapsed_ms: f64) -> health::Input {
    health::Input::Sample(Sample {
        path: "p0>d0/r0/quic".parse().unwrap(),
        kind: SampleKind::Probe,
        outcome: SampleOutcome::Ok,
        elapsed_ms,
        bytes: 64,
        attempted_bytes: 64,
        inflight_bytes: 0,
        late_ms: 0.0,
        taken: None,
    })
}

/// A small journal: a snapshot, steps with and without outputs, a gap and the end.
fn small() -> (Vec<u8>, Vec<String>) {
    let mut core = HealthCore::default();
    let spec = PathSpec { id: "p0>d0/r0/quic".parse().unwrap(), address: "127.0.0.1:1".into(), bandwidth_gbps: 10.0 };
    let mut entries = vec![Entry::Snapshot(core.taped_snapshot())];
    let inputs = [health::Input::PathUp(spec), sample(1.0), sample(90.0), health::Input::Tick];
    for (number, input) in inputs.into_iter().enumerate() {
        let now = Now { mono: Mono(number as u64), wall_ms: 3 };
        entries.push(Entry::Turn(Turn::take(&mut core, now, input)));
    }
    let now = Now::default();
    entries.push(Entry::Gap(Gap { part: Part::Policy, lost: 3, since: now, until: now }));
    entries.push(Entry::Panicked(Input::Ledger(ledger::Input::Drain(true)), now));
    entries.push(Entry::Heard(Heard::Missed(3), now));
    entries.push(Entry::Closed(now));
    (written(&entries), entries.iter().map(text).collect())
}

fn written(entries: &[Entry]) -> Vec<u8> {
    let mut writer = Writer::begin(Vec::new(), &header()).unwrap();
    for entry in entries {
        writer.append(entry).unwrap();
        // One pack per entry.
        writer.flush().unwrap();
    }
    assert_eq!(writer.written(), writer.get_ref().len() as u64);
    writer.into_inner()
}

fn text(entry: &Entry) -> String {
    format!("{entry:?}")
}

/// Every valid entry, and the damage after them.
fn read(bytes: &[u8]) -> Result<(Vec<String>, Option<Damage>), JournalError> {
    let reader = Reader::open(bytes)?;
    let mut entries = Vec::new();
    for entry in reader {
        match entry {
            Ok(entry) => entries.push(text(&entry)),
            Err(damage) => return Ok((entries, Some(damage))),
        }
    }
    Ok((entries, None))
}

#[test]
fn entries_round_trip() {
    let (bytes, entries) = small();
    let (read, damage) = read(&bytes).unwrap();
    assert_eq!(read, entries);
    assert!(damage.is_none(), "{damage:?}");
    assert!(entries[3].contains("Transition"), "a state transition is recorded in full: {}", entries[3]);
}

#[test]
fn truncation_at_any_byte_is_detected_and_keeps_every_complete_entry() {
    let (bytes, entries) = small();
    let mut whole = BTreeSet::new();
    for length in 0..bytes.len() {
        match read(&bytes[..length]) {
            Ok((read, None)) => {
                assert_eq!(read[..], entries[..read.len()]);
                assert!(whole.insert(read.len()), "the cut at {length} goes unnoticed");
            }
            Ok((read, Some(Damage::Torn { at, bytes }))) => {
                assert_eq!((at + bytes) as usize, length);
                assert_eq!(read[..], entries[..read.len()]);
            }
            Err(JournalError::Header(Damage::Torn { .. })) => {}
            other => panic!("cut at {length}: {other:?}"),
        }
    }
    // A cut between two entries is not damage; only `Closed` is missing.
    assert_eq!(whole.len(), entries.len());
}

#[test]
fn every_flipped_bit_is_detected_and_stops_the_reader() {
    let (bytes, entries) = small();
    for bit in (0..bytes.len() * 8).step_by(sweep(7, 1)) {
        let mut bytes = bytes.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        match read(&bytes) {
            Ok((_, None)) => panic!("bit {bit} goes unnoticed"),
            Ok((read, Some(_))) => assert_eq!(read[..], entries[..read.len()], "bit {bit}"),
            Err(_) => {}
        }
    }
}

#[test]
fn trailing_zeros_are_a_torn_end_but_a_flipped_length_is_damage() {
    let (mut bytes, entries) = small();
    let end = bytes.len() as u64;
    bytes.extend([0; 5000]);
    let (read_again, damage) = read(&bytes).unwrap();
    assert_eq!(read_again, entries);
    assert!(matches!(damage, Some(Damage::Torn { at, bytes: 5000 }) if at == end), "{damage:?}");

    let (mut bytes, _) = small();
    bytes[10] ^= 0x40;
    let Err(JournalError::Header(damage)) = Reader::open(&bytes[..]).map(|_| ()) else { panic!("not found") };
    let said = damage.to_string();
    assert!(said.starts_with("damaged at byte 10: the checksum of a frame's head is "), "{said}");
}

#[test]
fn zeroed_tail_is_a_torn_end_and_keeps_all_earlier_entries() {
    let small = small().0;
    let golden = include_bytes!("../../tests/data/journal-format-1.journal");
    for (whole, longer) in [(&small[..], 0), (&small[..], 200_000), (&golden[..], 5_000)] {
        // The end offsets of the header and of each entry.
        let (ends, damage) = skip_all(whole).unwrap();
        assert!(damage.is_none());
        let mut bytes = whole.to_vec();
        bytes.resize(whole.len() + longer, 0);
        let length = bytes.len() as u64;
        for from in (0..whole.len()).rev().step_by(sweep(7, 1)) {
            bytes[from..whole.len()].fill(0);
            // Bytes that were already zero are unchanged, so their entries survive.
            let zeros = whole[from..].iter().take_while(|byte| **byte == 0).count();
            let kept = ends.iter().filter(|end| **end <= (from + zeros) as u64).count();
            match skip_all(&bytes) {
                Ok((found, Some(Damage::Torn { at, bytes }))) => {
                    assert_eq!(found[..], ends[..kept], "zeros from {from}");
                    assert_eq!((at, at + bytes), (ends[kept - 1], length), "zeros from {from}");
                }
                Ok((found, None)) => assert!(longer == 0 && found == ends && kept == ends.len(), "zeros from {from}"),
                Err(JournalError::Header(Damage::Torn { at, bytes })) => {
                    assert_eq!((kept, at + bytes), (0, length), "zeros from {from}");
                }
                other => panic!("zeros from {from}: {other:?}"),
            }
        }
    }
}

/// The end offsets of the header and of every valid entry, and the damage after them.
fn skip_all(bytes: &[u8]) -> Result<(Vec<u64>, Option<Damage>), JournalError> {
    let mut reader = Reader::open(bytes)?;
    let mut ends = vec![reader.at()];
    loop {
        match reader.pass_entry() {
            Ok(Some(_)) => ends.push(reader.at()),
            Ok(None) => return Ok((ends, None)),
            Err(damage) => return Ok((ends, Some(damage))),
        }
    }
}

#[test]
fn a_flipped_bit_before_whole_entries_is_damage_not_a_torn_end() {
    let (bytes, _) = small();
    let ends = skip_all(&bytes).unwrap().0;
    let first = ends[0] as usize;
    let last = ends[ends.len() - 2] as usize;
    for longer in [0, 5_000] {
        let mut bytes = bytes.clone();
        bytes.resize(bytes.len() + longer, 0);
        for bit in first * 8..last * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            let damage = skip_all(&bytes).unwrap().1;
            assert!(matches!(damage, Some(Damage::Checksum { .. })), "bit {bit}: {damage:?}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }
}

#[test]
fn other_files_and_other_formats_are_refused_by_name() {
    let refused = |bytes: &[u8]| Reader::open(bytes).map(|_| ()).unwrap_err().to_string();
    assert_eq!(
        refused(b"timestamp,request"),
        "not a journal: it begins with \"timestam\", a journal begins with \"SEAMJRNL\""
    );
    assert_eq!(refused(b""), "failed to read its header: torn at byte 0: the last 0 bytes are not a complete entry");
    assert_eq!(
        refused(b"SEAMJRNL\x03\x00"),
        "journal format 3: this program reads formats 1 to 2; a newer Seam wrote it"
    );
    assert_eq!(refused(b"SEAMJRNL\x00\x00\x01"), "journal format 0: this program reads formats 1 to 2");
    assert!(refused(b"SEAM\x00\x00\x00\x00\x00\x00\x00\x00\x01").starts_with("not a journal: "));
}

#[test]
fn an_entry_larger_than_a_frame_is_read_whole_or_torn_from_its_beginning() {
    // Incompressible data, so that it needs more than one frame.
    let mut random = 7_u64;
    let letter = |_| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        char::from(b'0' + (random >> 58) as u8)
    };
    let long: String = (0..3_000_000).map(letter).collect();
    let refused = Entry::Turn(Turn {
        now: Now::default(),
        input: Input::Policy(policy::Input::TransferFailed {
            key: 1,
            lease: "d0.1.1".parse().unwrap(),
            detail: long.as_str().into(),
        }),
        said: Vec::new(),
        digest: 0,
    });
    let bytes = written(std::slice::from_ref(&refused));
    assert_eq!(read(&bytes).unwrap().0, [text(&refused)]);
    assert!(bytes.len() > 2_000_000, "{}", bytes.len());
    let (entries, damage) = read(&bytes[..1_500_000]).unwrap();
    assert_eq!(entries.len(), 0);
    let Some(Damage::Torn { at, .. }) = damage else { panic!("{damage:?}") };
    assert!(at < 200, "where the entry begins, not its last frame: {at}");
}

#[test]
fn entries_share_a_pack_and_are_read_separately() {
    let (_, texts) = small();
    let (bytes, _) = small();
    let entries: Vec<Entry> = Reader::open(&bytes[..]).unwrap().map(Result::unwrap).collect();
    let mut writer = Writer::begin(Vec::new(), &header()).unwrap();
    let many = 40;
    for _ in 0..many {
        entries.iter().for_each(|entry| assert!(writer.append(entry).is_ok()));
    }
    let packed = writer.finish().unwrap();
    let (again, damage) = read(&packed).unwrap();
    assert!(damage.is_none() && again.len() == many * texts.len());
    assert!(again.chunks(texts.len()).all(|chunk| chunk == texts));
    assert!(packed.len() < bytes.len() * 4, "{} bytes, against {} with one pack per entry", packed.len(), bytes.len());
    let mut reader = Reader::open(&packed[..]).unwrap();
    let from = reader.at();
    let mut passed = 0;
    let mut sum = 0;
    while let Some(bytes) = reader.pass_entry().unwrap() {
        passed += 1;
        sum += bytes;
    }
    assert_eq!((passed, from + sum), (again.len(), packed.len() as u64));
}

/// A later version may add inputs, outputs, fields and entry kinds.
#[test]
fn unknown_data_of_a_later_build_is_skipped_and_counted() {
    #[derive(Serialize)]
    enum Input {
        Health(Health),
    }
    #[derive(Serialize)]
    #[allow(dead_code, reason = "only its names matter")]
    enum Health {
        Frobnicate { with: u8 },
        Tick,
    }
    #[derive(Serialize)]
    #[serde(rename_all = "snake_case")]
    enum Later {
        Turn { part: Part, now: Now, hue: u8, input: codec::Blob, said: Vec<codec::Blob>, digest: u64 },
        Dream(u8),
    }
    fn named(value: &impl Serialize) -> Vec<u8> {
        let mut bytes = Vec::new();
        codec::append_named("later", value, &mut bytes).unwrap();
        bytes
    }
    let turn = |input| {
        let frozen = codec::Blob(named(&Said::Frozen(true)));
        let unknown = codec::Blob(named(&BTreeMap::from([("Melted", 1)])));
        let said = vec![frozen, unknown];
        Later::Turn {
            part: Part::Health,
            now: Now::default(),
            hue: 3,
            input: codec::Blob(named(&input)),
            said,
            digest: 1,
        }
    };
    let entries =
        [turn(Input::Health(Health::Tick)), turn(Input::Health(Health::Frobnicate { with: 3 })), Later::Dream(9)];
    let read = |build: &str| {
        let header = Header { build: build.to_owned(), ..header() };
        let mut bytes = Writer::begin(Vec::new(), &header).unwrap().finish().unwrap();
        let mut packer = pack::Packer::new();
        for entry in &entries {
            packer.append(&mut bytes, &named(entry)).unwrap();
        }
        packer.flush(&mut bytes).unwrap();
        let mut reader = Reader::open(&bytes[..]).unwrap();
        let entries: Vec<_> = std::iter::from_fn(|| reader.next_entry().transpose()).collect();
        (entries, reader.skipped().clone())
    };
    let (entries, skipped) = read("9.0.0+abc");
    let entries: Vec<Entry> = entries.into_iter().map(Result::unwrap).collect();
    let [Entry::Turn(turn), Entry::Unknown(unknown)] = &entries[..] else { panic!("{entries:?}") };
    assert_eq!((turn.said.len(), turn.digest), (1, 1));
    assert_eq!((unknown.part, unknown.said.len()), (Part::Health, 1));
    // Two outputs, an input, and an entry of an unknown kind.
    assert_eq!((skipped.values, skipped.fields), (4, 0), "{skipped:?}");
    // If this exact build wrote the journal, unknown data counts as damage.
    assert!(matches!(read(crate::BUILD).0[..], [Err(Damage::Entry { .. })]));
}

#[test]
fn an_unknown_field_of_a_later_build_is_named() {
    let mut bytes = Vec::new();
    codec::append_named("input", &Input::Health(sample(1.0)), &mut bytes).unwrap();
    let mut input = codec::named_to_json(&bytes).unwrap();
    input["Health"]["Sample"]["hue"] = 3.into();
    bytes.clear();
    codec::append_named("input", &input, &mut bytes).unwrap();
    for (is_later, expected) in [(true, &["input: Health.Sample.hue"][..]), (false, &[])] {
        let input = stored::Piece(bytes.as_slice().into());
        let entry = stored::Stored::Panicked { part: "health".into(), now: Now::default(), input };
        let mut decoder = stored::Decoder::new(true, is_later);
        assert!(matches!(decoder.decode_stored(entry, &[]), Ok(Some(Entry::Panicked(..)))));
        assert_eq!(Vec::from_iter(decoder.skipped.names.keys()), expected);
    }
}

#[test]
fn a_snapshot_without_a_field_that_was_added_since_takes_its_default() {
    #[derive(Deserialize)]
    struct Later {
        #[serde(default)]
        hue: u8,
        reports: u64,
        paths: Vec<health::PathSnapshot>,
    }
    let mut core = HealthCore::default();
    let spec = PathSpec { id: "p0>d0/r0/quic".parse().unwrap(), address: "127.0.0.1:1".into(), bandwidth_gbps: 10.0 };
    core.step(Now::default(), health::Input::PathUp(spec), &mut Vec::new());
    let mut bytes = Vec::new();
    codec::append_named("snapshot", &core.snapshot(), &mut bytes).unwrap();
    let later: Later = codec::decode_named("snapshot", &bytes).unwrap();
    assert_eq!((later.hue, later.reports, later.paths.len()), (0, 0, 1));
}

#[test]
fn digest_depends_on_outputs_and_their_order() {
    let digest = |outputs: &[health::Output]| super::digest(outputs, &mut Vec::new());
    let frozen = health::Output::Frozen(true);
    let thawed = health::Output::Frozen(false);
    assert_eq!(digest(&[]), 0);
    let all = [vec![frozen.clone()], vec![thawed.clone()], vec![frozen.clone(), thawed.clone()], vec![thawed, frozen]];
    let digests: BTreeSet<u64> = all.iter().map(|outputs| digest(outputs)).collect();
    assert_eq!(digests.len(), all.len());
}

#[test]
fn list_sorts_segments_and_ignores_other_files() {
    let dir = tempfile::tempdir().unwrap();
    let [p0, p10] = ["p-0", "p-10"].map(|name| NodeName::new(name).unwrap());
    for (node, generation, number) in [(&p10, 1, 0), (&p0, 20, 0), (&p0, 3, 1_000_001), (&p0, 3, 2)] {
        std::fs::write(dir.path().join(segment_name(node, generation, number)), "").unwrap();
    }
    for other in ["lock", "p0-1.journal", "p0-x-000001.journal", "p 0-1-000001.journal", "p0-1-000001.journal.gz"] {
        std::fs::write(dir.path().join(other), "").unwrap();
    }
    let listed: Vec<_> = list(dir.path()).unwrap().into_iter().map(|s| (s.node, s.generation, s.number)).collect();
    let expected = [(&p0, 3, 2), (&p0, 3, 1_000_001), (&p0, 20, 0), (&p10, 1, 0)];
    assert_eq!(listed, expected.map(|(node, generation, number)| (node.clone(), generation, number)));
}
