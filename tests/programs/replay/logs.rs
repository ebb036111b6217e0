//! Stored journals and routing logs: compressed, and written by another build.

use super::*;

const JOURNALS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/journal-2743c37");
const LOGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/routing-log-2743c37");

/// Runs `seamctl` in `dir`, and names compressed files in its output like plain ones.
fn printed(dir: &Path, words: &str) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_seamctl")).args(words.split(' ')).current_dir(dir).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{words}: {}", err(&output));
    out(&output).replace(".gz", "")
}

#[test]
fn compressed_journals_and_routing_logs_give_the_same_results_as_plain_ones() {
    let [plain, packed, both] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    for entry in [JOURNALS, LOGS].into_iter().flat_map(|dir| Path::new(dir).read_dir().unwrap()) {
        let name = entry.as_ref().unwrap().file_name().into_string().unwrap();
        let bytes = std::fs::read(entry.unwrap().path()).unwrap();
        for (dir, other) in [(&plain, &packed), (&both, &both)] {
            std::fs::write(dir.path().join(&name), &bytes).unwrap();
            std::fs::write(other.path().join(format!("{name}.gz")), gzip(&bytes)).unwrap();
        }
    }
    for words in ["replay . --verbose", "replay . --verify", "replay . --policy round_robin", "journal export ."] {
        let expected = printed(plain.path(), words);
        assert_eq!(printed(packed.path(), words), expected, "{words}");
    }
    assert_eq!(printed(both.path(), "journal verify ."), printed(plain.path(), "journal verify ."));
    assert_eq!(printed(packed.path(), "journal verify .").matches(": sound\n").count(), 8);
    for name in ["p0-1799153936828-000000.journal", "g0-1799153936826-000000.routing"] {
        let expected = printed(plain.path(), &format!("replay {name} --verbose"));
        assert_eq!(printed(packed.path(), &format!("replay {name}.gz --verbose")), expected);
    }
}

#[test]
fn a_compressed_journal_is_known_by_its_content_and_a_cut_in_it_is_damage() {
    let dir = tempfile::tempdir().unwrap();
    let bytes = gzip(&std::fs::read(Path::new(JOURNALS).join("p0-1799153936828-000000.journal")).unwrap());
    let file = dir.path().join("kept");
    std::fs::write(&file, &bytes).unwrap();
    assert!(printed(dir.path(), "replay kept").starts_with("What happened from "));
    std::fs::write(&file, &bytes[..bytes.len() / 2]).unwrap();
    let output = seamctl(&[file.to_str().unwrap(), "--verify"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(out(&output).contains("read failed at byte "), "{}", out(&output));
}

#[test]
fn a_journal_on_standard_input_is_named_as_such() {
    let journal = std::fs::File::open(Path::new(JOURNALS).join("p0-1799153936828-000000.journal")).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_seamctl")).args(["replay", "-"]).stdin(journal).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(err(&output).starts_with("seamctl: standard input has a journal"), "{}", err(&output));
}

#[test]
fn the_table_says_why_another_builds_choices_can_differ_under_the_same_settings() {
    let text = printed(Path::new(LOGS), "replay . --policy seam").replace('\n', " ");
    assert!(text.contains(" wrote the log. This build has its own rules"), "{text}");
}
