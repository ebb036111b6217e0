//! A bounded record of the requests that an engine received.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::http::request::Parts;
use seam_engines::copy_prompt::REQUEST_ID_PREFIX;
use serde_json::Value;

use super::Leg;

const MAX_REQUESTS: usize = 64;
const MAX_BODY_BYTES: usize = 1 << 20;
const MAX_PATHS: usize = 64;

/// A generation request as it arrived.
#[derive(Clone, Debug)]
pub struct Seen {
    /// The URL's path.
    pub path: String,
    /// All request headers.
    pub headers: HeaderMap,
    /// The first MiB of the body.
    pub body: Bytes,
    /// The requested leg.
    pub leg: Leg,
    /// The local index of the rank that received the request; `None` if the request named a rank that does not exist.
    pub rank: Option<usize>,
}

impl Seen {
    /// The body as JSON; null if it is invalid or was truncated.
    #[must_use]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }
}

/// Whether Seam generated this request itself, as an output check or a trial.
pub(super) fn is_trial(head: &Parts) -> bool {
    head.headers.get("x-request-id").is_some_and(|id| id.as_bytes().starts_with(REQUEST_ID_PREFIX.as_bytes()))
}

#[derive(Default)]
pub(super) struct RequestLog {
    by_path: BTreeMap<String, u64>,
    by_leg: [u64; 3],
    pub(super) trials: u64,
    newest: VecDeque<Seen>,
}

impl RequestLog {
    pub(super) fn count(&mut self, head: &Parts) {
        let path = head.uri.path();
        if is_trial(head) {
            self.trials += 1;
        } else if let Some(count) = self.by_path.get_mut(path) {
            *count += 1;
        } else if self.by_path.len() < MAX_PATHS {
            self.by_path.insert(path.to_owned(), 1);
        }
    }

    pub(super) fn record(&mut self, head: &Parts, body: &Bytes, leg: Leg, rank: Option<usize>) {
        if is_trial(head) {
            return;
        }
        if let Some(count) = self.by_leg.get_mut(leg as usize) {
            *count += 1;
        }
        if self.newest.len() == MAX_REQUESTS {
            self.newest.pop_front();
        }
        // Copy the truncated body, because a slice would keep the whole allocation alive.
        let body = body.get(..MAX_BODY_BYTES).map_or_else(|| body.clone(), Bytes::copy_from_slice);
        self.newest.push_back(Seen {
            path: head.uri.path().to_owned(),
            headers: head.headers.clone(),
            body,
            leg,
            rank,
        });
    }

    pub(super) fn requests(&self, path: &str) -> u64 {
        self.by_path.get(path).copied().unwrap_or_default()
    }

    pub(super) fn legs(&self, leg: Leg) -> u64 {
        self.by_leg.get(leg as usize).copied().unwrap_or_default()
    }

    pub(super) fn newest(&self) -> Vec<Seen> {
        self.newest.iter().cloned().collect()
    }
}
