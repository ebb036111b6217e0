//! Checks `docs/reference/replay.md` against the command's output and the limits in the code.

use super::*;

const DOCUMENT: &str = include_str!("../../../docs/reference/replay.md");

#[test]
fn the_documented_output_matches_the_command() {
    let blocks: Vec<&str> = DOCUMENT.split("```\n$ seamctl replay ").skip(1).collect();
    assert_eq!(blocks.len(), 2, "the document has one example for a trace and one for a journal");
    for block in blocks {
        let (args, shown) = block.split("```").next().unwrap().split_once('\n').unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_seamctl"));
        command.arg("replay").args(args.split(' ')).current_dir(env!("CARGO_MANIFEST_DIR"));
        let printed = out(&command.env_remove("COLUMNS").stdin(Stdio::null()).output().unwrap());
        let mut printed = printed.lines();
        let shown: Vec<&str> = shown.lines().filter(|line| *line != " …").collect();
        assert!(shown.len() > 10, "{block}");
        for line in shown {
            // The documented lines must appear in the order printed; lines in between may be left out.
            assert!(
                printed.any(|found| found == line),
                "docs/reference/replay.md shows {line:?}, which the command does not print at that position"
            );
        }
    }
}

#[test]
fn the_bounds_in_the_document_are_those_of_the_code() {
    let digits = |text: &str| text.replace(',', "");
    for (what, most) in [
        ("bytes of a line", MAX_LINE_BYTES),
        ("rows of a request", MAX_CANDIDATES as u64),
        ("different pools", MAX_POOLS as u64),
    ] {
        let row = DOCUMENT.lines().find(|line| line.starts_with(&format!("| {what} |"))).unwrap();
        assert_eq!(digits(row), format!("| {what} | {most} |"));
    }
    assert!(digits(DOCUMENT).contains(&format!("at least the last {REMEMBERED_REQUESTS} requests")));
}
