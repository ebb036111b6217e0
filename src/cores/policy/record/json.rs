//! Serialises a record to the same bytes as serde_json, in half the time. It skips the escape scan of each
//! candidate's fifty field names, and of values that never need escaping.

use serde::Serialize;

use super::{CandidateRecord, CapacityRecord, DecisionRecord, HealthRecord, TopologyRecord};
use crate::cores::policy::decide::Target;
use crate::cores::policy::round::round4;

/// Approximate size of a record without its candidates.
const RECORD_BYTES: usize = 1_024;
/// Approximate size of each candidate.
const CANDIDATE_BYTES: usize = 896;

impl DecisionRecord {
    /// Returns the same bytes as `serde_json::to_vec`.
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        let mut json = Json(Vec::with_capacity(RECORD_BYTES + CANDIDATE_BYTES * self.candidates.len()));
        json.any("", &self.without_candidates());
        // The candidates come last.
        json.0.truncate(json.0.len().saturating_sub("]}".len()));
        for (index, candidate) in self.candidates.iter().enumerate() {
            json.put(if index == 0 { "" } else { "," }).candidate(candidate);
        }
        json.put("]}");
        json.0
    }

    /// Returns a copy with an empty list of candidates.
    #[must_use]
    pub fn without_candidates(&self) -> Self {
        Self {
            id: self.id.clone(),
            node: self.node.clone(),
            request_id: self.request_id.clone(),
            parent: self.parent.clone(),
            traceparent: self.traceparent.clone(),
            workload: self.workload.clone(),
            policy: self.policy.clone(),
            config_hash: self.config_hash.clone(),
            chosen: self.chosen.clone(),
            lease: self.lease.clone(),
            candidates: Vec::new(),
            ..*self
        }
    }
}

/// A JSON buffer. Each method writes the literal text `before`, and then a value.
struct Json(Vec<u8>);

impl Json {
    fn candidate(&mut self, it: &CandidateRecord) {
        let Target { pool, node, path } = &*it.target;
        self.word(r#"{"pool":"#, Some(pool.as_str())).word(r#","node":"#, node.as_ref().map(|node| node.as_str()));
        match path {
            Some(path) => {
                self.put(r#","path":""#).put(path.source.as_str()).put(">").put(path.destination.as_str()).put("/");
                self.put(path.rail.as_str()).put("/").put(path.backend.as_str()).put("\"")
            }
            None => self.put(r#","path":null"#),
        };
        self.word(r#","backend":"#, path.as_ref().map(|path| path.backend.as_str()))
            .word(r#","path_state":"#, Some(it.path_state.as_str()))
            .number(r#","gfs":"#, round4(it.gfs))
            .number(r#","prs":"#, round4(it.prs))
            .number(r#","fae":"#, round4(it.fae))
            .any(r#","admissible":"#, &it.admissible)
            .word(r#","code":"#, Some(it.code.as_str()))
            .any(r#","observed":"#, &it.observed)
            .any(r#","limit":"#, &it.limit)
            .any(r#","predicted_ms":"#, &it.predicted_ms)
            .any(r#","blame":"#, &it.blame)
            .capacity(&it.capacity)
            .topology(&it.topology)
            .health(&it.health)
            .word(r#","selection_policy":"#, it.selection_policy.map(|policy| policy.as_str()))
            .put(r#","selection_vector":["#);
        for (index, number) in it.selection_vector.as_slice().iter().enumerate() {
            self.number(if index == 0 { "" } else { "," }, *number);
        }
        self.any(r#"],"chosen":"#, &it.chosen)
            .any(r#","detail":"#, &it.detail)
            .word(r#","skipped_reason":"#, it.skipped_reason.map(|reason| reason.as_str()));
        if let Some(ms) = super::cost_text::cost_ms(it) {
            self.any(r#","gateway_cost_ms":"#, &ms);
        }
        self.put("}");
    }

    fn capacity(&mut self, it: &CapacityRecord) -> &mut Self {
        self.any(r#","capacity":{"active_sessions":"#, &it.active_sessions)
            .any(r#","max_capacity":"#, &it.max_capacity)
            .any(r#","soft_limit":"#, &it.soft_limit)
            .number(r#","utilization":"#, it.utilization)
            .any(r#","remaining":"#, &it.remaining)
            .any(r#","soft_saturated":"#, &it.soft_saturated)
            .any(r#","hard_saturated":"#, &it.hard_saturated)
            .any(r#","token_time_ratio":"#, &it.token_time_ratio)
            .any(r#","age_ms":"#, &it.age_ms)
            .put("}")
    }

    fn topology(&mut self, it: &TopologyRecord) -> &mut Self {
        self.any(r#","topology":{"alternates":"#, &it.alternates)
            .any(r#","available_alternates":"#, &it.available_alternates)
            .any(r#","sole_route":"#, &it.sole_route)
            .word(r#","risk_group":"#, it.risk_group.as_ref().map(|group| group.as_str()))
            .put("}")
    }

    fn health(&mut self, it: &HealthRecord) -> &mut Self {
        self.number(r#","health":{"p99_latency_ms":"#, it.p99_latency_ms)
            .number(r#","jitter_ms":"#, it.jitter_ms)
            .number(r#","mean_drop_rate":"#, it.mean_drop_rate)
            .any(r#","sample_count":"#, &it.sample_count)
            .any(r#","bandwidth_ratio":"#, &it.bandwidth_ratio)
            .any(r#","failed_bytes":"#, &it.failed_bytes)
            .any(r#","age_ms":"#, &it.age_ms)
            .any(r#","evidence":"#, &it.evidence)
            .put("}")
    }

    /// Writes a code or name that needs no escaping.
    #[inline]
    fn word(&mut self, before: &str, word: Option<&str>) -> &mut Self {
        match word {
            Some(word) => self.put(before).put("\"").put(word).put("\""),
            None => self.put(before).put("null"),
        }
    }

    /// Writes a number, with a fast path for 0.
    #[inline]
    fn number(&mut self, before: &str, number: f64) -> &mut Self {
        if number.to_bits() == 0 { self.put(before).put("0.0") } else { self.any(before, &number) }
    }

    #[inline]
    fn any(&mut self, before: &str, value: &impl Serialize) -> &mut Self {
        // Cannot fail: the writer is a `Vec`, and a record has no map keys that JSON would reject.
        let _ = serde_json::to_writer(&mut self.put(before).0, value);
        self
    }

    #[inline]
    fn put(&mut self, text: &str) -> &mut Self {
        self.0.extend_from_slice(text.as_bytes());
        self
    }
}
