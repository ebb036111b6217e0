//! Checks that the code reproduces `outputs/`, and that the documents quote it correctly.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use seam_cores::policy::record::DecisionRecord;
use seam_lab::eval::artifacts;
use seam_types::model::Profile;

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Every file below `folder`, relative to the project root.
fn files(folder: &Path) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(path.strip_prefix(root()).unwrap().to_str().unwrap().to_owned());
        }
    }
    found
}

#[test]
fn outputs_are_reproduced_byte_for_byte_with_no_extra_files() {
    let made = artifacts::all().unwrap();
    for artifact in &made {
        let path = format!("outputs/{}", artifact.path);
        assert!(read(&path) == artifact.text, "{path} differs from the output of `seamctl evaluate`");
    }
    let mut expected: BTreeSet<String> = made.iter().map(|artifact| format!("outputs/{}", artifact.path)).collect();
    // Recorded from a real run and not reproducible; see docs/reference/replay.md.
    expected.insert("outputs/recorded/incident.svg".to_owned());
    // These need a trace and many minutes: testbed/bench/compare makes them.
    expected.extend(files(&root().join("outputs/compare")));
    assert_eq!(files(&root().join("outputs")), expected);
}

/// The rows of every table, each without the space around its cells.
fn rows(text: &str) -> Vec<Vec<String>> {
    let cells = |line: &str| line.trim_matches('|').split('|').map(|cell| cell.trim().to_owned()).collect();
    text.lines().filter(|line| line.starts_with('|')).map(cells).collect()
}

#[test]
fn every_row_of_the_evaluations_results_is_a_row_of_the_committed_tables() {
    let made = rows(&read("outputs/compare/mooncake/tables.md"));
    let page = read("docs/evidence/evaluation.md");
    let documented = rows(page.split("\n## ").find(|section| section.starts_with("Results")).unwrap());
    assert!(documented.len() >= 5, "{}", documented.len());
    for row in documented {
        assert!(
            made.contains(&row),
            "docs/evidence/evaluation.md: no row {row:?} in outputs/compare/mooncake/tables.md"
        );
    }
}

#[test]
fn the_example_in_the_decision_model_matches_the_trace() {
    let trace = read("outputs/scenarios/scenario-e.jsonl");
    let records: Vec<DecisionRecord> = trace.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let mesh: Vec<&DecisionRecord> = records.iter().filter(|record| record.profile == Profile::Mesh).collect();
    let documented = rows(&read("docs/design/decision-model.md"));
    let row = |head: &str| documented.iter().find(|row| row[0] == head).unwrap_or_else(|| panic!("no row {head:?}"));
    let batch = &mesh[0].candidates;
    assert_eq!(mesh[0].workload.name.as_str(), "batch");
    assert_eq!((batch[0].target.pool.as_str(), batch[1].target.pool.as_str()), ("jitter", "clean"));
    for (column, one) in batch.iter().enumerate() {
        let cell = |head: &str| row(head)[column + 1].as_str();
        assert_eq!(cell("state, GFS"), format!("{}, {}", one.path_state, one.gfs));
        let health = &one.health;
        assert_eq!(cell("p99, jitter"), format!("{:.2} ms, {:.2} ms", health.p99_latency_ms, health.jitter_ms));
        assert_eq!(cell("PRS"), one.prs.to_string());
        assert!(cell("its rank").contains(&one.selection_vector.as_slice()[0].to_string()), "{one:?}");
    }
    for record in mesh {
        for (column, one) in record.candidates.iter().enumerate() {
            let compared = match (one.observed, one.limit) {
                (Some(observed), Some(limit)) if one.admissible => {
                    format!("{}: criticality {observed}, refused above {limit}", one.code)
                }
                (Some(observed), Some(limit)) => format!("{}: {observed:.2} ms, at most {limit} ms", one.code),
                _ => one.code.to_string(),
            };
            assert_eq!(row(record.workload.name.as_str())[column + 1], compared);
        }
    }
}

/// The paths that `text` names in backticks or links to, resolved against the directory `from`.
fn named_files<'a>(text: &'a str, from: &Path) -> Vec<(&'a str, PathBuf)> {
    const ROOTS: [&str; 8] =
        ["src/", "docs/", "tests/", "outputs/", "configs/", "testbed/", "experiments/", "scenarios/"];
    let quoted = text.split('`').skip(1).step_by(2);
    // Created by fuzzing.
    let made = |word: &str| word.starts_with("testbed/fuzz/artifacts");
    let is_path =
        |word: &&str| ROOTS.iter().any(|root| word.starts_with(root)) && !word.contains([' ', '*', '{']) && !made(word);
    let quoted = quoted.filter(is_path).map(|word| {
        // Relative to the document's directory if it exists there, otherwise to the project root.
        let here = from.join(word);
        (word, if here.exists() { here } else { root().join(word) })
    });
    let links = text.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(link, _)| link);
    let local = |link: &&str| !link.starts_with(['#', '<']) && !link.contains("://");
    let links = links.filter(local).map(|link| (link, from.join(link.split('#').next().unwrap())));
    quoted.chain(links).collect()
}

#[test]
fn every_file_that_a_document_names_exists() {
    let docs = files(&root().join("docs")).into_iter().filter(|path| path.ends_with(".md"));
    let mut seen = 0;
    for document in docs.chain(["README.md", "testbed/README.md", "outputs/summary.md"].map(str::to_owned)) {
        // Skip code blocks, which hold shell or program output.
        let text: String = read(&document).split("```").step_by(2).collect();
        let folder = root().join(&document).parent().unwrap().to_owned();
        for (name, path) in named_files(&text, &folder) {
            assert!(path.exists(), "{document} names {name}, which does not exist");
            seen += 1;
        }
    }
    assert!(seen > 100, "{seen}");
}
