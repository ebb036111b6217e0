//! Tests of the candidates and results that a replay passes to baseline policies.

use std::io::Cursor;
use std::sync::{Arc, Mutex};

use seam_sim::baselines::{Ask, Finished, Rival, Sight};

use super::*;

/// A log of the calls that a baseline received.
type CallLog = Arc<Mutex<Vec<String>>>;

/// A test baseline that logs its calls and always picks the first pool.
struct First(CallLog);

impl Rival for First {
    fn choose(&mut self, ask: &Ask<'_>, pools: &[Sight<'_>]) -> Option<usize> {
        let names: Vec<&str> = pools.iter().map(|sight| sight.name).collect();
        self.0.lock().unwrap().push(format!("{} asked {}", ask.at_ms, names.join(" ")));
        Some(0)
    }

    fn finished(&mut self, outcome: &Finished<'_>) {
        let Finished { at_ms, name, elapsed_ms, ideal_ms, ok } = outcome;
        self.0.lock().unwrap().push(format!("{at_ms} {name} took {elapsed_ms} of {ideal_ms} {ok}"));
    }
}

/// Replays `rows` and returns the calls that the baseline receives. Each row holds the time in seconds, the request,
/// the pool, the latency, the drop rate, and the number of the pool's 8 sessions that are in use.
fn calls(rivals_see: Choosable, rows: &[(&str, &str, &str, &str, &str, &str)]) -> Vec<String> {
    let mut trace = Vec::from_iter(columns::Column::ALL.iter().map(|column| column.as_str())).join(",") + "\n";
    for (seconds, request, pool, latency_ms, drop_rate, occupancy) in rows {
        trace.push_str(&format!(
            "{seconds},{request},batch,{pool},{latency_ms},0,{drop_rate},{occupancy},8,0.75,0.2,200,0.9,false,false,0\n"
        ));
    }
    let calls = CallLog::default();
    let mut replay = Replay::new(Settings { rivals_see, ..Settings::of(Profile::Reference) }).unwrap();
    replay.selected.push(Policy::LowestLatency);
    replay.policies = Policies::new([Policy::LowestLatency], rivals_see, replay.settings.seed);
    replay.policies.baselines[0].rival = Box::new(First(Arc::clone(&calls)));
    replay.feed("t", Cursor::new(trace), &mut ()).unwrap();
    let calls = calls.lock().unwrap();
    calls.clone()
}

#[test]
fn results_arrive_when_choices_finish_and_time_never_goes_back() {
    let rows = [
        ("100", "r1", "a", "30", "0.004", "0"),
        ("100.010", "r2", "a", "10", "0.005", "0"),
        ("100.025", "r3", "b", "2", "0", "0"),
        // This timestamp is earlier than the previous request's, so it is clamped to that request's time.
        ("99", "r4", "b", "1", "0", "0"),
        ("100.1", "r5", "b", "4", "0", "0"),
    ];
    let expected = [
        "0 asked a",
        "10 asked a",
        "20 a took 10 of 10 true",
        "25 asked b",
        "25 asked b",
        "26 b took 1 of 1 true",
        "27 b took 2 of 2 true",
        "30 a took 30 of 30 true",
        "100 asked b",
    ];
    // Timestamps are in seconds, so their milliseconds are inexact.
    let rounded = |line: &String| {
        let (ms, rest) = line.split_once(' ').unwrap();
        format!("{:.0} {rest}", ms.parse::<f64>().unwrap())
    };
    let found = calls(Choosable::AdmissibleOnly, &rows);
    assert_eq!(found.iter().map(rounded).collect::<Vec<_>>(), expected);
}

#[test]
fn the_ideal_is_the_lowest_latency_so_far_and_lossy_pools_are_not_offered() {
    let rows = [
        ("0", "r1", "a", "3", "0", "0"),
        ("1", "r2", "a", "0", "0", "0"),
        ("2", "r3", "a", "5", "0.049", "0"),
        ("3", "r4", "a", "5", "0.05", "0"),
        ("4", "r5", "a", "5", "0", "0"),
    ];
    let results: Vec<String> =
        calls(Choosable::UpAndNotFull, &rows).into_iter().filter(|line| line.contains("took")).collect();
    // A 5 % drop rate quarantines the pool, so r4 is not placed and has no result.
    assert_eq!(results, ["3 a took 3 of 3 true", "1000 a took 0 of 0.001 true", "2005 a took 5 of 0.001 true"]);
}

#[test]
fn choices_fail_at_the_drop_rate_of_their_pool() {
    let ids: Vec<String> = (0..2_000).map(|request| request.to_string()).collect();
    let rows: Vec<_> = ids.iter().map(|id| (id.as_str(), id.as_str(), "a", "5", "0.04", "0")).collect();
    let results = calls(Choosable::UpAndNotFull, &rows);
    let failed = results.iter().filter(|line| line.ends_with(" false")).count();
    // The mean is 80, the standard deviation below 9.
    assert!((45..115).contains(&failed), "{failed}");
}

#[test]
fn baselines_see_admissible_pools_or_those_up_and_not_full() {
    let rows = [
        ("0", "r1", "quarantined", "50", "0", "0"),
        ("0", "r1", "full", "1", "0", "8"),
        ("0", "r1", "restricted", "20", "0", "0"),
        ("0", "r1", "sound", "1", "0", "0"),
    ];
    assert_eq!(calls(Choosable::UpAndNotFull, &rows), ["0 asked restricted sound"]);
    assert_eq!(calls(Choosable::AdmissibleOnly, &rows), ["0 asked restricted sound"]);
    // The only pool is quarantined and above the SLA of 200 ms, so the baseline is not called.
    assert!(calls(Choosable::UpAndNotFull, &[("0", "r1", "a", "300", "0", "0")]).is_empty());
}
