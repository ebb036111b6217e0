//! `seamctl replay` and `timeline` on Dynamo's request trace, from a small model of a fleet.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::json;
use tempfile::TempDir;

use super::*;

const START_MS: f64 = 1_780_000_000_000.0;
/// Ids that a 64-bit float cannot tell apart.
const PREFILL_ID: u64 = u64::MAX - 10;
const DECODE_ID: u64 = u64::MAX - 20;

/// Two prefill and three decode workers, which admit their requests in order.
struct Fleet {
    /// The factor on a transfer's time, by the request's number and its workers. Infinity makes it fail.
    slowdown: fn(usize, u64, usize) -> f64,
    slots: [usize; 3],
    output_tokens: u64,
    /// The transfer is part of the prefill, as with SGLang.
    is_pushed: bool,
    /// Every other request reaches its decode worker this much later, so that the next one may overtake it.
    dispatch_lag_ms: f64,
}

const HEALTHY: Fleet =
    Fleet { slowdown: |_, _, _| 1.0, slots: [256; 3], output_tokens: 20, is_pushed: false, dispatch_lag_ms: 0.0 };

impl Fleet {
    /// The events of 900 requests, in the order of their ends.
    fn events(&self) -> Vec<Value> {
        let mut random = ChaCha8Rng::seed_from_u64(1);
        let mut free_at = self.slots.map(|slots| vec![0.0_f64; slots]);
        let mut dispatched = START_MS;
        let mut events = Vec::new();
        for number in 0..900 {
            dispatched += random.random_range(0.0..160.0);
            let began = dispatched - self.dispatch_lag_ms * (number % 2) as f64;
            let prefill = random.random_range(0..2_u64);
            let decode = random.random_range(0..3_usize);
            let tokens = random.random_range(200..2_000_u64) * random.random_range(1..5_u64);
            let transfer_ms =
                0.02 * tokens as f64 * random.random_range(0.8..1.3) * (self.slowdown)(number, prefill, decode);
            let is_failed = transfer_ms.is_infinite();
            let [pushed_ms, pulled_ms] = if self.is_pushed { [transfer_ms, 0.0] } else { [0.0, transfer_ms] };
            let prefill_ms = 0.04 * tokens as f64 + pushed_ms;
            let slot = free_at[decode].iter_mut().min_by(|a, b| a.total_cmp(b)).unwrap();
            let first_token = slot.max(dispatched) + 15.0 + if is_failed { 0.0 } else { pulled_ms };
            let output_tokens =
                if is_failed { 0 } else { random.random_range(self.output_tokens / 2..self.output_tokens) };
            *slot = first_token + 10.0 * output_tokens as f64;
            let received = (began - prefill_ms - 2.0).round();
            let mut request = json!({
                "request_id": format!("r{number}"), "input_tokens": tokens, "output_tokens": output_tokens,
                "request_received_ms": received as u64, "prefill_wait_time_ms": 2.0, "prefill_time_ms": prefill_ms,
                "ttft_ms": prefill_ms + 2.0, "total_time_ms": *slot - received,
                "worker": {"prefill_worker_id": PREFILL_ID + prefill, "decode_worker_id": DECODE_ID + decode as u64},
            });
            if !is_failed {
                request["kv_transfer_estimated_latency_ms"] = json!(first_token - began);
            }
            events.push(json!({"timestamp": 0, "event": {
                "schema": "dynamo.request.trace.v1", "event_type": "request_end",
                "event_time_unix_ms": *slot as u64, "request": request,
            }}));
        }
        events.sort_by_key(|line| line["event"]["event_time_unix_ms"].as_u64());
        events
    }
}

fn text_of<'a>(events: impl IntoIterator<Item = &'a Value>) -> String {
    events.into_iter().map(|event| format!("{event}\n")).collect()
}

#[test]
fn events_without_the_file_sinks_wrapper_give_the_same_report() {
    let wrapped = HEALTHY.events();
    let bare = Vec::from_iter(wrapped.iter().map(|line| line["event"].clone()));
    assert_eq!(Recording::of(&bare).report(), Recording::of(&wrapped).report());
}

/// A directory with the workers' names, and with a trace in segments.
struct Recording(TempDir);

impl Recording {
    fn of_segments(segments: &[Vec<u8>]) -> Self {
        let folder = TempDir::new().unwrap();
        let prefill = (0..2).map(|number| ((PREFILL_ID + number).to_string(), format!("p{number}")));
        let decode = (0..3).map(|number| ((DECODE_ID + number).to_string(), format!("d{number}")));
        let names = BTreeMap::from_iter(prefill.chain(decode));
        std::fs::write(folder.path().join("workers.json"), json!(names).to_string()).unwrap();
        for (number, segment) in segments.iter().enumerate() {
            std::fs::write(folder.path().join(format!("trace.{number:06}.jsonl.gz")), segment).unwrap();
        }
        Self(folder)
    }

    fn of(events: &[Value]) -> Self {
        Self::of_segments(&[gzip(&text_of(events))])
    }

    fn run(&self, command: &str, flags: &[&str]) -> Output {
        let mut seamctl = Command::new(env!("CARGO_BIN_EXE_seamctl"));
        seamctl.current_dir(self.0.path()).args([command, ".", "--workers", "workers.json"]).args(flags);
        seamctl.output().unwrap()
    }

    fn report(&self) -> Value {
        let output = self.run("replay", &["--json"]);
        assert!(output.status.success(), "{}", err(&output));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// The text without its line breaks.
    fn text(&self) -> String {
        Vec::from_iter(out(&self.run("replay", &[])).split_whitespace()).join(" ")
    }

    fn findings(&self) -> Vec<String> {
        self.report()["findings"].as_array().unwrap().iter().map(|it| it["line"].as_str().unwrap().to_owned()).collect()
    }
}

fn slow_if(is_slow: bool) -> f64 {
    if is_slow { 10.0 } else { 1.0 }
}

fn slow_sender() -> Fleet {
    Fleet { slowdown: |_, prefill, _| slow_if(prefill == 1), ..HEALTHY }
}

#[test]
fn a_stall_of_a_few_steps_is_found_in_a_quiet_fleet() {
    let mut events = HEALTHY.events();
    for event in &mut events[300..] {
        let request = &mut event["event"]["request"];
        if request["worker"]["decode_worker_id"] == DECODE_ID + 2 {
            for field in ["kv_transfer_estimated_latency_ms", "total_time_ms"] {
                request[field] = json!(request[field].as_f64().unwrap() + 90.0);
            }
        }
    }
    let findings = Recording::of(&events).findings();
    assert!(matches!(&findings[..], [only] if only.starts_with("KV transfers to d2")), "{findings:?}");
}

#[test]
fn a_fault_is_one_finding_that_names_its_sender_its_receiver_or_its_pair() {
    let cases = [
        (HEALTHY, None),
        (slow_sender(), Some("from p1 are slow")),
        (Fleet { slowdown: |_, _, decode| slow_if(decode == 2), ..HEALTHY }, Some("to d2 are slow")),
        (Fleet { slowdown: |_, p, d| slow_if((p, d) == (0, 1)), ..HEALTHY }, Some("from p0 to d1 are slow")),
        (Fleet { slowdown: |_, _, d| if d == 0 { f64::INFINITY } else { 1.0 }, ..HEALTHY }, Some("to d0 are failing")),
    ];
    for (fleet, expected) in cases {
        // Long answers keep many requests on each worker, which must not hide a fault.
        for output_tokens in [20, 1_000] {
            let recording = Recording::of(&Fleet { output_tokens, ..fleet }.events());
            let expected = Vec::from_iter(expected.map(|it| format!("KV transfers {it}")));
            assert_eq!(recording.findings(), expected, "{output_tokens}: {}", recording.text());
        }
    }
}

#[test]
fn a_fault_that_has_ended_is_listed_with_its_time() {
    let fleet =
        Fleet { slowdown: |number, prefill, _| slow_if(prefill == 1 && (300..500).contains(&number)), ..HEALTHY };
    let report = Recording::of(&fleet.events()).report();
    let [finding] = &report["findings"].as_array().unwrap()[..] else { panic!("{report}") };
    let seconds = |key: &str| (finding[key].as_f64().unwrap() - START_MS) / 1e3;
    assert!((22.0..28.0).contains(&seconds("from_ms")) && (38.0..46.0).contains(&seconds("cleared_ms")), "{finding}");
    assert_eq!((&finding["prefill"], &finding["decode"], &finding["times"]), (&json!("p1"), &Value::Null, &json!(1)));
}

#[test]
fn a_full_decode_worker_is_no_gray_path() {
    for (slots, output_tokens) in [(1, 24), (1, 200), (4, 120), (16, 600)] {
        let recording = Recording::of(
            &Fleet { slots: [256, 256, slots], output_tokens, dispatch_lag_ms: 60.0, ..HEALTHY }.events(),
        );
        let text = recording.text();
        assert!(text.starts_with("No gray KV path was found in 900 handovers."), "{slots}: {text}");
        assert!(text.contains("d2 seems to have been full"), "{slots}: {text}");
    }
}

#[test]
fn a_trace_that_cannot_show_the_transfers_says_so() {
    let text = Recording::of(&Fleet { is_pushed: true, ..slow_sender() }.events()).text();
    assert!(text.starts_with("This trace cannot show") && text.contains("The prefills of p1 took"), "{text}");
    let mut old = HEALTHY.events();
    for line in &mut old {
        line["event"]["request"].as_object_mut().unwrap().retain(|key, _| key == "request_id");
    }
    let recording = Recording::of(&old);
    let text = recording.text();
    assert!(text.starts_with("This trace cannot show") && text.contains("without times or workers: 900."), "{text}");
    assert_eq!(recording.run("timeline", &["--out", "t.svg"]).status.code(), Some(2));
}

#[test]
fn rolled_segments_and_several_frontends_give_the_result_of_one_file() {
    let events = slow_sender().events();
    let without_files = |recording: Recording| {
        let mut report = recording.report();
        report["files"].take();
        report
    };
    let whole = without_files(Recording::of(&events));
    let rolled = events.chunks(200).rev().map(|chunk| gzip(&text_of(chunk))).chain([gzip("")]);
    let frontends = (0..3).map(|first| text_of(events.iter().skip(first).step_by(3)).into_bytes());
    for segments in [Vec::from_iter(rolled), Vec::from_iter(frontends)] {
        assert_eq!(without_files(Recording::of_segments(&segments)), whole);
    }
    let means = Vec::from_iter(whole["stages"].as_array().unwrap().iter().map(|it| it["mean_ms"].as_f64().unwrap()));
    assert!((means[..3].iter().sum::<f64>() - means[3]).abs() < 1e-6, "{means:?}");
    assert_eq!(whole["pairs"].as_array().unwrap().iter().map(|it| it["handovers"].as_u64().unwrap()).sum::<u64>(), 900);
}

#[test]
fn an_unfinished_file_is_read_and_a_damaged_one_is_an_error() {
    let events = HEALTHY.events();
    let first = text_of(&events[..100]);
    let second = text_of(&events[100..101]);
    let cut_gzip = [gzip(&first), gzip(&second)[..30].to_vec()].concat();
    for segment in [cut_gzip, format!("{first}{}", &second[..50]).into_bytes()] {
        let text = Recording::of_segments(&[segment]).text();
        assert!(text.contains("100 requests in 1 file") && text.contains("ends in the middle of a record"), "{text}");
    }
    let other = r#"{"event": {"schema": "dynamo.request.trace.v2", "request": 7}}"#;
    assert_eq!(Recording::of_segments(&[gzip(&format!("{first}{other}\n"))]).report()["other_events"], 1);
    let negative = second.replace(r#""prefill_wait_time_ms":2.0"#, r#""prefill_wait_time_ms":-2.0"#);
    for (line, expected) in
        [(&second[..50], "line 101, the line: found"), (&negative, "line 101, prefill_wait_time_ms: found -2")]
    {
        let output = Recording::of_segments(&[gzip(&format!("{first}{line}\n{second}"))]).run("replay", &[]);
        assert!(output.status.code() == Some(2) && err(&output).contains(expected), "{}", err(&output));
    }
}

#[test]
fn workers_are_named_by_id_or_by_address_and_other_flags_are_refused() {
    let recording = Recording::of(&slow_sender().events());
    let unnamed = out(&seamctl(&[recording.0.path().to_str().unwrap()]));
    assert!(unnamed.contains(&format!("KV transfers from {} are slow", PREFILL_ID + 1)), "{unnamed}");
    let health =
        json!({"instances": [{"instance_id": PREFILL_ID + 1, "transport": {"tcp": "10.0.0.7:4100/a/generate"}}]});
    std::fs::write(recording.0.path().join("workers.json"), health.to_string()).unwrap();
    assert_eq!(recording.findings(), ["KV transfers from 10.0.0.7:4100 are slow"]);
    assert!(err(&recording.run("replay", &["--verify"])).contains("--verify does not apply"));
    std::fs::write(recording.0.path().join("workers.json"), r#"{"p0": "1"}"#).unwrap();
    assert!(err(&recording.run("replay", &[])).contains(r#"found the key "p0""#));
    assert!(err(&seamctl(&[PUBLISHED, "--workers", "w.json"])).contains("--workers applies only"));
}

#[test]
fn a_responses_id_finds_its_request_and_the_timeline_has_the_same_finding() {
    let recording =
        Recording::of(&Fleet { slowdown: |number, _, _| 1.0 + 99.0 * f64::from(number == 400), ..HEALTHY }.events());
    let text = out(&recording.run("replay", &["--explain", "chatcmpl-r400"]));
    assert!(text.contains("= queue 2 + prefill") && text.contains("the handover was late, although"), "{text}");
    assert!(text.contains("No gray KV path"), "one late handover is no finding: {text}");
    assert_eq!(recording.run("replay", &["--explain", "r900"]).status.code(), Some(1));

    let recording = Recording::of(&slow_sender().events());
    let text = out(&recording.run("timeline", &["--out", "t.svg"]));
    let picture = std::fs::read_to_string(recording.0.path().join("t.svg")).unwrap();
    assert!([&text, &picture].iter().all(|it| it.contains("KV transfers from p1 are slow")), "{text}");
    assert!(picture.contains("3 of 6 paths with trouble") && picture.contains("900 transfers"), "{text}");
}
