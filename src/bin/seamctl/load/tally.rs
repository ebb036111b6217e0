//! Counts request outcomes and formats the summary of `seamctl load`.

use std::collections::{BTreeMap, VecDeque};

use seam_types::model::Outcome;
use seam_types::stats::quantile;
use serde::{Serialize, Serializer};

use crate::table::{bytes, count, numbers};

/// Maximum latency samples per class; the newest are kept.
const MAX_TIMES: usize = 16_384;
/// Maximum error messages to keep; later errors are only counted.
const MAX_ERRORS: usize = 16;

/// The outcome of one request.
#[derive(Debug)]
pub(super) enum RequestResult {
    /// Not sent, because the limit on requests in flight was reached.
    Shed,
    /// The agent did not respond, or returned an error.
    Unanswered(String),
    /// The decision granted no lease.
    Refused(Outcome),
    /// A lease was granted, but the transfer failed.
    Failed(Outcome, String),
    /// The transfer completed.
    Delivered(Outcome, Delivery),
}

/// A completed transfer.
#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) bytes: u64,
    /// Time from the route request to delivery.
    pub(super) elapsed_ms: f64,
    pub(super) attempts: usize,
    /// The result of releasing the session.
    pub(super) released: Result<(), String>,
}

/// The summary of a run. `requests` is the sum of `shed`, `unanswered`, `refused`, `failed`, `delivered` and `left`.
/// The per-class counts exclude `left`, because a request's class is reported only when it ends.
#[derive(Debug, Default, Serialize)]
pub(super) struct Tally {
    requests: u64,
    shed: u64,
    unanswered: u64,
    refused: u64,
    failed: u64,
    delivered: u64,
    /// Requests with an unknown outcome: still in flight at the final timeout, or their task panicked.
    left: u64,
    /// Delivered requests that took more than one attempt.
    retried: u64,
    released: u64,
    bytes: u64,
    elapsed_s: f64,
    decisions: BTreeMap<&'static str, u64>,
    classes: BTreeMap<String, Class>,
    errors: Vec<String>,
}

#[derive(Debug, Default, Serialize)]
struct Class {
    requests: u64,
    delivered: u64,
    #[serde(flatten, serialize_with = "percentiles")]
    times_ms: VecDeque<f64>,
}

impl Tally {
    pub(super) fn count(&mut self, class: &str, result: RequestResult) {
        self.requests += 1;
        let of_class = self.classes.entry(class.to_owned()).or_default();
        of_class.requests += 1;
        let (outcome, error) = match result {
            RequestResult::Shed => return self.shed += 1,
            RequestResult::Unanswered(error) => {
                self.unanswered += 1;
                (None, Some(error))
            }
            RequestResult::Refused(outcome) => {
                self.refused += 1;
                (Some(outcome), None)
            }
            RequestResult::Failed(outcome, error) => {
                self.failed += 1;
                (Some(outcome), Some(error))
            }
            RequestResult::Delivered(outcome, delivery) => {
                self.delivered += 1;
                self.retried += u64::from(delivery.attempts > 1);
                self.bytes += delivery.bytes;
                self.released += u64::from(delivery.released.is_ok());
                of_class.delivered += 1;
                of_class.times_ms.truncate(MAX_TIMES - 1);
                of_class.times_ms.push_front(delivery.elapsed_ms);
                (Some(outcome), delivery.released.err())
            }
        };
        if let Some(outcome) = outcome {
            *self.decisions.entry(outcome.as_str()).or_default() += 1;
        }
        if let Some(error) = error
            && self.errors.len() < MAX_ERRORS
        {
            self.errors.push(error);
        }
    }

    /// Counts requests whose outcome is unknown.
    pub(super) fn count_abandoned(&mut self, requests: usize) {
        let requests = u64::try_from(requests).unwrap_or(u64::MAX);
        self.requests += requests;
        self.left += requests;
    }

    pub(super) fn set_elapsed(&mut self, elapsed: std::time::Duration) {
        self.elapsed_s = elapsed.as_secs_f64();
    }

    /// Whether any request got a decision. Also true if none was sent.
    pub(super) fn any_got_decision(&self) -> bool {
        self.requests == self.shed || self.requests > self.shed + self.unanswered + self.left
    }

    pub(super) fn to_text(&self) -> String {
        let rows = self.classes.iter().map(|(name, class)| {
            let [p50, p99] = p50_and_p99(&class.times_ms).map(|ms| ms.map_or("-".to_owned(), |ms| format!("{ms:.1}")));
            [name.clone(), class.requests.to_string(), class.delivered.to_string(), p50, p99]
        });
        let table = numbers(["class", "requests", "delivered", "p50 ms", "p99 ms"], rows);
        let mut text = format!(
            "{table}\n{} in {:.1} s: {} delivered ({}), {} after a retry, {} released; {} refused, {} failed, \
             {} unanswered, {} not sent, {} left in flight\n",
            count(usize::try_from(self.requests).unwrap_or(usize::MAX), "request"),
            self.elapsed_s,
            self.delivered,
            bytes(self.bytes),
            self.retried,
            self.released,
            self.refused,
            self.failed,
            self.unanswered,
            self.shed,
            self.left
        );
        for error in &self.errors {
            text.push_str(&format!("  {error}\n"));
        }
        text
    }
}

fn p50_and_p99(times: &VecDeque<f64>) -> [Option<f64>; 2] {
    let mut times: Vec<f64> = times.iter().copied().collect();
    [0.5, 0.99].map(|share| quantile(&mut times, share))
}

fn percentiles<S: Serializer>(times: &VecDeque<f64>, serializer: S) -> Result<S::Ok, S::Error> {
    let [p50, p99] = p50_and_p99(times);
    BTreeMap::from([("p50_ms", p50), ("p99_ms", p99)]).serialize(serializer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_request_is_counted_once_and_the_newest_latencies_are_kept() {
        let mut tally = Tally::default();
        assert!(tally.any_got_decision());
        tally.count("batch", RequestResult::Unanswered("gone".to_owned()));
        assert!(!tally.any_got_decision());
        tally.count_abandoned(2);
        assert!(!tally.any_got_decision());
        tally.count("batch", RequestResult::Shed);
        tally.count("batch", RequestResult::Refused(Outcome::NoAdmissiblePool));
        tally.count("release", RequestResult::Failed(Outcome::Admitted, "lost".to_owned()));
        for time in 0..MAX_TIMES + 100 {
            let delivery = Delivery { bytes: 2, elapsed_ms: time as f64, attempts: 2, released: Ok(()) };
            tally.count("release", RequestResult::Delivered(Outcome::Admitted, delivery));
        }
        assert!(tally.any_got_decision());
        let sum = tally.shed + tally.unanswered + tally.refused + tally.failed + tally.delivered + tally.left;
        assert_eq!((tally.requests, tally.retried), (sum, tally.delivered));
        let times = &tally.classes["release"].times_ms;
        assert_eq!((times.len(), times.back(), times.front()), (MAX_TIMES, Some(&100.0), Some(&16_483.0)));
        let json = serde_json::to_value(&tally).unwrap();
        assert_eq!(json["classes"]["release"]["p50_ms"], 8_291.0);
        assert_eq!(json["classes"]["batch"]["p99_ms"], serde_json::Value::Null);
        assert_eq!(json["decisions"]["no_admissible_pool"], 1);
        assert_eq!(json["left"], 2);
        assert_eq!(json["errors"].as_array().unwrap().len(), 2);
        assert!(tally.to_text().lines().all(|line| line.chars().count() <= 200), "{}", tally.to_text());
    }
}
