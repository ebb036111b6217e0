//! The CSV formats. Columns are found by name, and extra ones are ignored.

use std::time::UNIX_EPOCH;

use seam_types::codec::parse_integer;

use super::fields::{Fields, is_alike, number};
use super::lines::Lines;
use super::{TraceError, TraceFormat, TraceRequest};

/// The columns that identify each format: arrival time, input tokens and output tokens.
const FORMATS: [(TraceFormat, [&str; 3]); 6] = [
    (TraceFormat::Azure, ["TIMESTAMP", "ContextTokens", "GeneratedTokens"]),
    (TraceFormat::BurstGpt, ["Timestamp", "Request tokens", "Response tokens"]),
    (TraceFormat::ServeGen, ["timestamp", "input_tokens", "output_tokens"]),
    (TraceFormat::ServeGen, ["timestamp", "text_tokens", "output_tokens"]),
    (TraceFormat::ServeGen, ["arrival_s", "input_tokens", "output_tokens"]),
    (TraceFormat::ServeGen, ["timestamp", "prompt_tokens", "completion_tokens"]),
];
/// The columns that list a token count for each image, audio clip and video in the prompt. These counts are added to
/// `text_tokens` to give the prompt's length.
const MEDIA: [&str; 3] = ["image_tokens", "audio_tokens", "video_tokens"];

/// The upper limit on an arrival time in seconds. It catches Unix timestamps that are in milliseconds.
const SECONDS_BELOW: f64 = 1e11;
const ARRIVAL: &str = "a number of seconds, 0 to below 100000000000, or a date like 2023-11-16 18:15:46.68";

pub(super) struct Table {
    lines: Lines,
    fields: Fields,
    names: [&'static str; 3],
    columns: [usize; 3],
    media: Vec<(usize, &'static str)>,
}

impl Table {
    /// Counts the columns that `line` lacks, compared with the header of the closest format.
    pub(super) fn missing_columns(line: &Fields) -> usize {
        FORMATS.iter().map(|(_, names)| line.missing_columns(names)).min().unwrap_or(usize::MAX)
    }

    /// Creates a table from the header in `fields`.
    pub(super) fn new(lines: Lines, mut fields: Fields) -> Result<(TraceFormat, Self), TraceError> {
        fields.split(&lines)?;
        let column = |name: &str| (0..fields.count()).find(|at| is_alike(fields.get(*at), name));
        for (format, names) in FORMATS {
            if let [Some(arrival), Some(input), Some(output)] = names.map(column) {
                let includes_media = !names.contains(&"text_tokens");
                let media = if includes_media {
                    Vec::new()
                } else {
                    MEDIA.into_iter().filter_map(|name| Some((column(name)?, name))).collect()
                };
                let columns = [arrival, input, output];
                return Ok((format, Self { lines, fields, names, columns, media }));
            }
        }
        let header: Vec<&str> = (0..fields.count()).map(|at| fields.get(at)).collect();
        for (_, names) in FORMATS {
            if let [missing] = Vec::from_iter(names.into_iter().filter(|name| column(name).is_none()))[..] {
                let allowed = format!("a header that also has the column {missing}");
                return Err(lines.malformed("the first line", &header.join(","), &allowed));
            }
        }
        let mut allowed = "JSON lines (Mooncake, Qwen-Bailian), or a CSV header with".to_owned();
        for (at, (format, names)) in FORMATS.iter().enumerate() {
            let or = if at == 0 { "" } else { ", or" };
            allowed += &format!("{or} {} ({})", names.join(", "), format.as_str());
        }
        Err(lines.malformed("the first line", &header.join(","), &allowed))
    }

    pub(super) fn line(&self) -> u64 {
        self.lines.line()
    }

    pub(super) fn next_row(&mut self) -> Result<Option<TraceRequest>, TraceError> {
        if !self.fields.read(&mut self.lines)? {
            return Ok(None);
        }
        let shown = |at: usize| Some(self.fields.get(at)).filter(|text| !text.is_empty()).unwrap_or("nothing");
        let [arrival, input, output] = self.columns;
        let [arrival_name, input_name, output_name] = self.names;
        let arrival_ms = arrival_ms(&self.fields.decimal(arrival))
            .ok_or_else(|| self.lines.malformed(arrival_name, shown(arrival), ARRIVAL))?;
        let mut input_tokens = parse_integer(&self.fields.decimal(input));
        for (at, name) in &self.media {
            let media = sum_of(self.fields.get(*at))
                .ok_or_else(|| self.lines.malformed(name, shown(*at), "a list of whole numbers like [384, 512]"))?;
            input_tokens = input_tokens.and_then(|tokens| tokens.checked_add(media));
        }
        let output_tokens = parse_integer(&self.fields.decimal(output));
        Ok(Some(TraceRequest {
            arrival_ms,
            input_tokens: self.lines.tokens(input_name, shown(input), input_tokens, 1)?,
            output_tokens: self.lines.tokens(output_name, shown(output), output_tokens, 0)?,
            prefix_hashes: None,
        }))
    }
}

/// Parses an arrival time into milliseconds. A number counts from the trace's own origin. A date is read as UTC, and
/// counts from the Unix epoch.
fn arrival_ms(text: &str) -> Option<f64> {
    if let Some(seconds) = number(text) {
        return if seconds < SECONDS_BELOW { Some(seconds * 1_000.0) } else { None };
    }
    let text = text.strip_suffix("+00:00").unwrap_or(text);
    let date = humantime::parse_rfc3339_weak(text).ok()?;
    let since = date.duration_since(UNIX_EPOCH).ok()?;
    Some(since.as_secs_f64() * 1_000.0)
}

/// Sums a list of integers as Python prints it, including numpy's `np.int64(…)` form.
fn sum_of(list: &str) -> Option<u64> {
    let items = list.strip_prefix('[')?.strip_suffix(']')?.split(',').map(str::trim).filter(|item| !item.is_empty());
    items.into_iter().try_fold(0_u64, |sum, item| {
        let number = item.strip_prefix("np.int64(").and_then(|rest| rest.strip_suffix(')'));
        sum.checked_add(parse_integer(number.unwrap_or(item))?)
    })
}

#[cfg(test)]
mod tests {
    use crate::trace::TraceReader;

    #[test]
    fn a_title_above_the_header_and_cr_line_ends_are_accepted() {
        let text =
            "[Requests, by minute]\r# percentiles,50,90,99\rtimestamp;input_tokens;output_tokens\r0;7;3\r1;8;2\r";
        let requests = TraceReader::from_reader("t.csv", text.as_bytes()).unwrap();
        assert_eq!(Vec::from_iter(requests.map(|request| request.unwrap().input_tokens)), [7, 8]);
    }

    #[test]
    fn an_error_shows_no_control_characters() {
        let text = "arrival_s,input_tokens,output_tokens\n\u{1b}[2J,1,1\n";
        let error = TraceReader::from_reader("t.csv", text.as_bytes()).unwrap().next().unwrap().unwrap_err();
        assert!(error.to_string().contains("arrival_s: found \u{fffd}[2J, allowed"), "{error}");
    }

    #[test]
    fn openai_column_names_are_read_and_a_missing_column_is_named() {
        let open = |text: &'static str| TraceReader::from_reader("t.csv", text.as_bytes());
        let request = open("timestamp,prompt_tokens,completion_tokens\n0,7,3\n").unwrap().next().unwrap().unwrap();
        assert_eq!((request.input_tokens, request.output_tokens), (7, 3));
        let error = open("timestamp,prompt_tokens\n0,7\n").err().unwrap().to_string();
        assert!(error.ends_with("also has the column completion_tokens"), "{error}");
    }
}
