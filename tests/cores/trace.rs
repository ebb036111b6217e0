//! Trace parsing: the format is detected from the content, and errors give their location.

use std::io::{Cursor, Read, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use seam_io::trace::{MAX_LINE_BYTES, TraceError, TraceFormat, TraceReader, TraceRequest};

const MOONCAKE: &str = r#"{"timestamp": 500, "input_length": 6758, "output_length": 500, "hash_ids": [0, 1]}
{"timestamp": 3500, "input_length": 10, "output_length": 0, "hash_ids": []}
"#;
const AZURE: &str = "TIMESTAMP,ContextTokens,GeneratedTokens\n\
                     2023-11-16 23:59:59.5000000,374,44\n\
                     2023-11-17 00:00:01.2500000,396,109\n";
const SERVEGEN: &str = "arrival_s,input_tokens,output_tokens,client_id\n0.005,954,3,69\n0.031,77,471,61\n";

fn read(bytes: impl AsRef<[u8]> + Send + 'static) -> Result<Vec<TraceRequest>, TraceError> {
    TraceReader::from_reader("t", Cursor::new(bytes))?.collect()
}

fn format(bytes: &'static str) -> TraceFormat {
    TraceReader::from_reader("t", Cursor::new(bytes)).unwrap().format()
}

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

fn request(arrival_ms: f64, input_tokens: u64, output_tokens: u64, hashes: Option<&[u64]>) -> TraceRequest {
    TraceRequest { arrival_ms, input_tokens, output_tokens, prefix_hashes: hashes.map(<[u64]>::to_vec) }
}

#[test]
fn formats_are_detected_by_content_and_arrivals_are_relative_to_the_first() {
    assert_eq!(format(MOONCAKE), TraceFormat::Mooncake);
    assert_eq!(read(MOONCAKE).unwrap(), [request(0.0, 6758, 500, Some(&[0, 1])), request(3_000.0, 10, 0, Some(&[]))]);
    assert_eq!(format(AZURE), TraceFormat::Azure);
    assert_eq!(read(AZURE).unwrap(), [request(0.0, 374, 44, None), request(1_750.0, 396, 109, None)]);
    assert_eq!(format(SERVEGEN), TraceFormat::ServeGen);
    assert_eq!(read(SERVEGEN).unwrap(), [request(0.0, 954, 3, None), request(26.0, 77, 471, None)]);
}

#[test]
fn burstgpt_counts_in_seconds() {
    let older = "Timestamp,Model,Request tokens,Response tokens,Total tokens,Log Type\n\
                 3,ChatGPT,500,20,520,API log\n131,GPT-4,1300,0,1300,API log\n";
    let newer = "Timestamp,Session ID,Elapsed time,Model,Request tokens,Response tokens,Total tokens,Log Type\n\
                 3.0,a,1.5,ChatGPT,500.0,20.0,520.0,API log\n131.0,,,GPT-4,1300.0,0.0,1300.0,API log\n";
    for text in [older, newer] {
        assert_eq!(format(text), TraceFormat::BurstGpt);
        assert_eq!(read(text).unwrap(), [request(0.0, 500, 20, None), request(128_000.0, 1_300, 0, None)]);
    }
}

#[test]
fn native_servegen_output_is_read() {
    let text = "request_id,timestamp,input_tokens,output_tokens,reason_ratio\n0,0.5,10,20,0.5\n1,1.25,15,25,0.0\n";
    assert_eq!(format(text), TraceFormat::ServeGen);
    assert_eq!(read(text).unwrap(), [request(0.0, 10, 20, None), request(750.0, 15, 25, None)]);
    let media = "request_id,timestamp,text_tokens,output_tokens,image_tokens,audio_tokens,video_tokens\n\
                 0,0.5,10,20,\"[384, 512]\",[],[]\n1,1.5,10,20,[np.int64(7)],[],[3]\n";
    assert_eq!(format(media), TraceFormat::ServeGen);
    assert_eq!(read(media).unwrap(), [request(0.0, 906, 20, None), request(1_000.0, 20, 20, None)]);
    let error = read(media.replace("[3]", "many")).unwrap_err().to_string();
    assert_eq!(error, "t, line 3, video_tokens: found many, allowed a list of whole numbers like [384, 512]");
}

#[test]
fn qwen_bailian_looks_like_mooncake_and_counts_in_seconds() {
    let row = |timestamp: f64| {
        format!(
            "{{\"chat_id\": 159, \"parent_chat_id\": -1, \"timestamp\": {timestamp:?}, \"input_length\": 521, \
             \"output_length\": 132, \"type\": \"text\", \"turn\": 1, \"hash_ids\": [1089, 1090]}}\n"
        )
    };
    let text = [row(61.0), row(61.25)].concat();
    let reader = TraceReader::from_reader("t", Cursor::new(text.clone())).unwrap();
    assert_eq!(reader.format(), TraceFormat::QwenBailian);
    let ids = Some([1089, 1090].as_slice());
    assert_eq!(read(text).unwrap(), [request(0.0, 521, 132, ids), request(250.0, 521, 132, ids)]);
}

#[test]
fn a_turns_delay_counts_from_the_previous_turn_of_its_session() {
    let text = r#"{"session_id": "a", "timestamp": 0, "input_length": 1, "output_length": 1}
        {"session_id": "a", "delay": 500.0, "input_length": 2, "output_length": 1}
        {"session_id": "a", "delay": 1000, "input_length": 3, "output_length": 1}
        {"session_id": "b", "timestamp": 1000, "input_length": 4, "output_length": 1}
        {"session_id": "b", "timestamp": 1200, "input_length": 5, "output_length": 1}
        {"timestamp": 1100, "input_length": 6, "output_length": 1}"#;
    let arrivals: Vec<_> = read(text).unwrap().iter().map(|turn| (turn.arrival_ms, turn.input_tokens)).collect();
    assert_eq!(arrivals, [(0.0, 1), (500.0, 2), (1_000.0, 4), (1_100.0, 6), (1_200.0, 5), (1_500.0, 3)]);
    for lonely in [r#"{"session_id": "c", "delay": 5, "input_length": 1}"#, r#"{"delay": 5, "input_length": 1}"#] {
        let error = read(lonely).unwrap_err().to_string();
        let expected =
            "timestamp: found nothing, allowed a time, or a delay after an earlier turn of the same session_id";
        assert!(error.ends_with(expected), "{error}");
    }
}

#[test]
fn whole_numbers_may_have_a_decimal_point() {
    assert_eq!(read(MOONCAKE.replace("6758", "6758.0").replace("1]", "1.0]")).unwrap(), read(MOONCAKE).unwrap());
    assert_eq!(read(SERVEGEN.replace("954", "954.0")).unwrap(), read(SERVEGEN).unwrap());
    let error = read(MOONCAKE.replace("6758", "6758.5")).unwrap_err().to_string();
    assert!(error.contains("input_length: found 6758.5, allowed a whole number"), "{error}");
}

#[test]
fn tables_may_have_semicolons_or_tabs_and_decimal_commas() {
    assert_eq!(read(SERVEGEN.replace(',', "\t")).unwrap(), read(SERVEGEN).unwrap());
    assert_eq!(
        read(AZURE.replace("ContextTokens", "Context tokens").replace("GeneratedTokens", "generated_tokens")).unwrap(),
        read(AZURE).unwrap()
    );
    assert_eq!(read(SERVEGEN.replace(',', ";").replace('.', ",")).unwrap(), read(SERVEGEN).unwrap());
}

#[test]
fn gzip_crlf_byte_order_mark_blank_lines_and_quotes_change_nothing() {
    for text in [MOONCAKE, AZURE, SERVEGEN] {
        let plain = read(text).unwrap();
        assert_eq!(read(gzip(text)).unwrap(), plain);
        let windows = format!("\u{feff}{}\r\n\r\n", text.replace('\n', "\r\n"));
        assert_eq!(read(windows.clone()).unwrap(), plain);
        assert_eq!(read(gzip(&windows)).unwrap(), plain);
    }
    let quoted = "\"arrival_s\",\"input_tokens\",output_tokens\n\"0.5\", 3 ,\"4\"\n";
    assert_eq!(read(quoted).unwrap(), [request(0.0, 3, 4, None)]);
    let reordered = "extra,GeneratedTokens,TIMESTAMP,ContextTokens\nx,2,2024-05-10 00:00:00.009930+00:00,1\n";
    assert_eq!(read(reordered).unwrap(), [request(0.0, 1, 2, None)]);
}

#[test]
fn a_bad_line_reports_its_field_the_value_found_and_the_values_allowed() {
    let azure = |row: &str| format!("TIMESTAMP,ContextTokens,GeneratedTokens\n{row}\n");
    let servegen = |row: &str| format!("arrival_s,input_tokens,output_tokens\n0,1,1\n{row}\n");
    for (text, parts) in [
        (String::new(), ["line 1", "the file", "found no line"]),
        ("\n \r\n".into(), ["line 3", "the file", "found no line"]),
        ("a,b\n1,2\n".into(), ["line 1", "the first line", "found a,b"]),
        ("{\"timestamp\": 1}\n".into(), ["line 1", "input_length", "found nothing"]),
        ("{\"timestamp\": \"x\"}\n".into(), ["line 1", "timestamp", "found \"x\""]),
        ("{\"timestamp\": -1}".into(), ["line 1", "timestamp", "found -1"]),
        (format!("{MOONCAKE}{{\n"), ["line 3", "the line", "allowed one JSON object"]),
        (
            "{\"timestamp\":1,\"input_length\":1,\"output_length\":1,\"hash_ids\":[-1]}".into(),
            ["line 1", "hash_ids", "found [-1]"],
        ),
        (
            "{\"timestamp\":1,\"input_length\":0,\"output_length\":1}".into(),
            ["line 1", "input_length", "found 0, allowed a whole number of tokens from 1"],
        ),
        (azure("2023-13-16 18:15:46,1,1"), ["line 2", "TIMESTAMP", "found 2023-13-16"]),
        (azure("2023-11-16 18:15:46,1"), ["line 2", "GeneratedTokens", "found nothing"]),
        (azure("2023-11-16 18:15:46,1.5,1"), ["line 2", "ContextTokens", "found 1.5"]),
        (azure("").trim().into(), ["line 2", "the file", "found no request"]),
        (
            servegen("1777723200000,1,1"),
            ["line 3", "arrival_s", "allowed a number of seconds, 0 to below 100000000000"],
        ),
        ("[{\"timestamp\": 1}]".into(), ["line 1", "the line", "allowed one JSON object"]),
        (servegen("inf,1,1"), ["line 3", "arrival_s", "found inf"]),
        (servegen("1,1,99999999999"), ["line 3", "output_tokens", "allowed a whole number"]),
        (servegen("2,1,1\n1.5,1,1"), ["line 4", "arrival", "never decrease"]),
    ] {
        let error = read(text.clone()).unwrap_err().to_string();
        for part in parts {
            assert!(error.contains(part), "{text:?}: {error:?} lacks {part:?}");
        }
    }
}

#[test]
fn a_reader_ends_after_its_first_error() {
    let text = "arrival_s,input_tokens,output_tokens\n0,1,1\nx,1,1\n1,1,1\n";
    let mut reader = TraceReader::from_reader("t", Cursor::new(text)).unwrap();
    assert!(reader.next().unwrap().is_ok());
    assert!(reader.next().unwrap().is_err());
    assert!(reader.next().is_none());
}

#[test]
fn an_endless_line_is_refused_at_its_limit() {
    let endless = std::io::repeat(b'{');
    let error = TraceReader::from_reader("t", endless).err().unwrap().to_string();
    assert!(error.contains(&MAX_LINE_BYTES.to_string()), "{error}");
}

#[test]
fn broken_compression_is_an_error_of_the_file() {
    let mut bytes = gzip(&AZURE.repeat(100));
    bytes.truncate(bytes.len() / 2);
    assert!(matches!(read(bytes), Err(TraceError::Gzip { .. })));
}

#[test]
fn a_long_trace_is_read_line_by_line() {
    // The input after the rows is endless, so a reader with unbounded lookahead would never return.
    let header = Cursor::new("arrival_s,input_tokens,output_tokens\n");
    let rows = Cursor::new("1,1,1\n".repeat(10_000)).chain(std::io::repeat(b'x'));
    let reader = TraceReader::from_reader("t", header.chain(rows)).unwrap();
    assert_eq!(reader.take(10_000).filter(Result::is_ok).count(), 10_000);
}

/// Runs only if `SEAM_TRACE_DIR` names the directory of the recorded traces.
#[test]
fn recorded_traces_are_read_to_their_last_request() {
    let Some(folder) = std::env::var_os("SEAM_TRACE_DIR").map(std::path::PathBuf::from) else {
        println!("skipped: SEAM_TRACE_DIR is not set");
        return;
    };
    for (file, requests, format) in [
        ("mooncake_conversation.jsonl.gz", Some(12_031), TraceFormat::Mooncake),
        ("azure_conv_2023.csv.gz", Some(19_366), TraceFormat::Azure),
        ("servegen_m-large_1h_6rps.csv.gz", None, TraceFormat::ServeGen),
    ] {
        let reader = TraceReader::open(&folder.join(file)).unwrap();
        assert_eq!(reader.format(), format);
        let mut last_ms = 0.0;
        let mut count = 0;
        for request in reader {
            let request = request.unwrap();
            assert!(request.arrival_ms >= last_ms, "{file}: request {count} arrives earlier than the previous one");
            last_ms = request.arrival_ms;
            count += 1;
        }
        assert!(requests.is_none_or(|requests| requests == count), "{file}: {count}");
        assert!(count > 1000, "{file}: {count}");
    }
}

#[test]
fn dynamos_trace_gives_its_requests_in_order_of_arrival_with_or_without_its_wrapper() {
    let events =
        [(1_700_000_000_250_u64, 30), (1_700_000_000_000, 20), (1_700_000_000_300, 0)].map(|(at_ms, tokens)| {
            serde_json::json!({"schema": "dynamo.request.trace.v1", "event_type": "request_end",
            "request": {"request_received_ms": at_ms, "input_tokens": tokens, "output_tokens": 5}})
        });
    let wrapped = events.each_ref().map(|event| serde_json::json!({"timestamp": 1, "event": event}));
    for lines in [events, wrapped] {
        let text = lines.map(|line| line.to_string()).join("\n");
        let reader = TraceReader::from_reader("trace", std::io::Cursor::new(text)).unwrap();
        assert_eq!(reader.format(), TraceFormat::Dynamo);
        let requests = reader.map(Result::unwrap).map(|it| (it.arrival_ms, it.input_tokens, it.output_tokens));
        assert_eq!(Vec::from_iter(requests), [(0.0, 20, 5), (250.0, 30, 5)]);
    }
}
